"""Shared rules: unit tests and simulations use no sockets or clocks, and torch uses one core."""

import gc
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Generator, Iterator
from itertools import groupby
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
from filelock import FileLock
from hypothesis import HealthCheck, settings

from p2ptrain.trainer import swarm_files
from tests.parts import part_of

pytest_plugins = ["tests.dearest"]

# The first draw reads all imported source for constants, which takes a minute on Wine or a busy computer.
settings.register_profile(
    "house", deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True, max_examples=50
)
settings.load_profile("house")

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("P2PTRAIN_OFFLINE", "1")

os.environ.setdefault("REAL_SSL_CERT_FILE", os.environ.get("SSL_CERT_FILE", ""))  # for tests that download
os.environ["SSL_CERT_FILE"] = os.devnull  # aiohttp parses the system's roots twice in every process
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # as in a background job; commands would inherit that
    signal.signal(signal.SIGINT, signal.default_int_handler)
gc.set_threshold(200_000)  # the default wastes a quarter of the time that imports take

HERE = Path(__file__).parent
LAB = HERE.parent / "lab"
sys.path.append(str(HERE.parent))  # for `lab`; at the end, so that the installed p2ptrain is tested
os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, [str(LAB / "daemon" / "startup"), os.environ.get("PYTHONPATH")])
)

OURS = tuple(f"{folder}{os.sep}" for folder in (HERE, LAB, HERE.parent / "p2ptrain"))
SEALED = (HERE / "unit", HERE / "sim", HERE / "regressions", HERE / "golden")
"""Tests in these folders may not use the network or a clock."""

TURNS = {
    "sim": (0.3, 0.9),
    "whole": (0.0, 0.5),
    "released": (0.5, 0.6),
    "trainer": (0.6, 0.9),
    "tasks": (0.7, 0.9),
    "unit": (0.9, 1.0),
}
WAITING_TURN = (0.0, 0.7)
"""The part of a run over which each folder's files are spread. The folders not named spend time waiting."""

LONG_FILES = {"sim/test_conformance.py": 0.05, "tasks/test_text_gossip.py": 0.25, "sim/test_diloco.py": 0.3}
"""These start early. At the end of a run, one of them would leave the other core idle for a minute."""

CLOCKS = ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "sleep")


def _no_network(*_: Any, **__: Any) -> None:
    raise AssertionError("a unit test or a simulation may not use the network")


def _no_clock(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a clock so that it fails in this project's code, but works for pytest and its plugins."""

    def guarded(*arguments: Any) -> Any:
        caller = sys._getframe(1).f_code.co_filename
        if caller.startswith(OURS):
            raise AssertionError(f"a unit test or a simulation may not use time.{name} ({caller})")
        return real(*arguments)

    return guarded


@pytest.fixture(autouse=True)
def sealed(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Forbid network and wall clock in unit tests and simulations. An audit hook would slow all tests."""
    if not any(request.path.is_relative_to(folder) for folder in SEALED):
        return
    for name in CLOCKS:
        monkeypatch.setattr(time, name, _no_clock(name, getattr(time, name)))
    monkeypatch.setattr(socket.socket, "__init__", _no_network)
    monkeypatch.setattr(socket, "getaddrinfo", _no_network)


@pytest.fixture(autouse=True, scope="session")
def stand_in_failures(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The file in which child processes report a stand-in that could not be installed."""
    from lab.daemon.startup.stand_in import FAILURES  # `lab` is on the path only now

    path = tmp_path_factory.mktemp("stand-ins") / "failures"
    os.environ[FAILURES] = str(path)
    return path


@pytest.fixture(autouse=True)
def stand_ins_in_force(stand_in_failures: Path) -> Iterator[None]:
    """Fail a test if a stand-in died, even in a process that the test ignores or expects to fail."""
    yield
    if stand_in_failures.exists():
        report = stand_in_failures.read_text()
        stand_in_failures.unlink()
        pytest.fail(report, pytrace=False)


@pytest.fixture(autouse=True, scope="module")
def no_swarm_files_left() -> Iterator[None]:
    """In-process commands name their swarm's folder in the environment. Keep it from the next test file."""
    yield
    os.environ.pop(swarm_files.VARIABLE, None)


@pytest.fixture(autouse=True)
def one_core() -> None:
    """Limit torch to one core, because tests run in parallel."""
    torch = sys.modules.get("torch")
    if torch is not None and torch.get_num_threads() != 1:
        torch.set_num_threads(1)


@pytest.fixture(autouse=True, scope="module")
def quick_garbage_collection() -> None:
    """Let collections skip long-lived objects, such as torch and whatever earlier test files imported."""
    gc.collect()
    gc.freeze()


def pytest_addoption(parser: pytest.Parser) -> None:
    usual = "default: quick, or all if paths, -k, -m or --lf choose the tests"
    parser.addoption("--part", choices=("quick", "slow", "all"), help=f"see tests/parts.py; {usual}")


def _part(config: pytest.Config) -> str:
    options = config.option
    has_chosen = options.file_or_dir or options.keyword or options.markexpr != "not thorough"
    return options.part or ("all" if has_chosen or config.getoption("lf", False) else "quick")


def pytest_report_header(config: pytest.Config) -> str:
    return f"part of the suite: {_part(config)}"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if collection_path.match("test_*.py") and _part(config) not in ("all", part_of(collection_path)):
        return True
    return None


def pytest_unconfigure() -> None:
    if "triton" in sys.modules:  # it would report all its frozen objects as leaks
        gc.unfreeze()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    """Let one worker import each test file first, so that the others need not compile it or its imports."""
    if isinstance(collector, pytest.Module) and hasattr(collector.config, "workerinput"):
        shared = Path(collector.config.option.basetemp).parent
        compiled = shared / f"{crc32(bytes(collector.path))}.compiled"
        with FileLock(compiled.with_suffix(".lock")):
            if not compiled.exists():
                compiled.touch()
                return (yield)
    return (yield)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mix tests that wait with tests that compute, and end with short ones, so that no core is idle."""
    turns = {}
    for folder, group in groupby(sorted({item.path for item in items}), _top_folder):
        files, (start, end) = list(group), TURNS.get(folder, WAITING_TURN)
        turns |= {file: start + (end - start) * at / len(files) for at, file in enumerate(files)}
    turns |= {HERE / name: turn for name, turn in LONG_FILES.items()}
    items.sort(key=lambda item: turns[item.path])


def _top_folder(file: Path) -> str:
    return file.relative_to(HERE).parts[0]
