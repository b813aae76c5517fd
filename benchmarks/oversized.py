"""Checks that each reader refuses a file ten times past each limit, quickly and in little memory.

    python -m benchmarks.oversized [NAME ...]

The refusal has 2 GB of address space beside torch's libraries, and may take twice the CPU time of a file at
the limit. That one is stopped once it has taken as long, which `>` marks. Imports are not timed. It needs
Linux, and 5 GB of disk.
"""

import math
import re
import resource
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor
from functools import partial
from importlib import import_module
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory

from lab.tasks import oversized
from p2ptrain.data.sources import limits
from p2ptrain.data.sources.encoding import detect
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.table import reading  # noqa: F401 - it prepares Arrow's allocator

CASES = {one.name: one for one in oversized.CASES}
CAP_BYTES = 2 * 10**9
AT_LIMIT = 0.99
LEAST_S = 2
JITTER_S = 0.02


def _mapped_bytes() -> int:
    return int(Path("/proc/self/statm").read_text("ascii").split()[0]) * resource.getpagesize()


def _say(*cells: object) -> None:
    sys.stdout.write(" | ".join(map(str, cells)) + "\n")
    sys.stdout.flush()


class _StoppedError(Exception):
    pass


def _stop(*_: object) -> None:
    raise _StoppedError("stopped")


def read(name: str, file: Path, cap_bytes: int, stop_s: float) -> tuple[float, int, str]:
    """Return the CPU time, the peak memory in MB and the outcome."""
    resource.setrlimit(resource.RLIMIT_AS, (cap_bytes, cap_bytes))
    signal.signal(signal.SIGPROF, _stop)
    signal.setitimer(signal.ITIMER_PROF, stop_s)
    start, outcome = time.process_time(), "read"
    try:
        CASES[name].read(file)
    except (ConfigError, ValueError, MemoryError, _StoppedError) as error:
        outcome = (str(error) or repr(error)).splitlines()[0].removeprefix(f"{file} cannot be read: ")
    signal.setitimer(signal.ITIMER_PROF, 0)
    return time.process_time() - start, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10, outcome


def _apart[T](work: Callable[[], T]) -> T:
    with ProcessPoolExecutor(1, get_context("fork")) as process:
        return process.submit(work).result()


def measure(name: str, share: float, cap_bytes: int, stop_s: float) -> tuple[float, int, str]:
    case = CASES[name]
    with TemporaryDirectory() as folder:
        file = Path(folder, name)
        _apart(partial(write, name, file, int(share * getattr(limits, case.limit))))
        try:
            return _apart(partial(read, name, file, cap_bytes, stop_s))
        except BrokenExecutor:
            return math.nan, 0, "crashed"


def write(name: str, file: Path, amount: int) -> None:
    CASES[name].write(file, amount)


def _import_all() -> int:
    """Return the address space that torch has taken: its libraries alone map up to 3 GB."""
    for module in ("pandas", "p2ptrain.data.sources.parquet"):
        import_module(module)
    detect("naïve".encode())
    before = _mapped_bytes()
    import_module("torch")
    taken = _mapped_bytes() - before
    import_module("p2ptrain.data.records.collection")
    return taken


def main(names: list[str]) -> int:
    _say("file", "limit", "at the limit, s", "ten times past, s", "its peak, MB", "holds", "refusal")
    failures, cap_bytes = 0, _import_all() + CAP_BYTES
    for name in names or CASES:
        past_s, peak, refusal = measure(name, 10, cap_bytes, 0)
        at_s, _, outcome = measure(name, AT_LIMIT, resource.RLIM_INFINITY, max(LEAST_S, past_s))
        is_right = outcome in ("read", "stopped") and re.search(CASES[name].cause, refusal)
        holds = bool(is_right) and past_s <= 2 * at_s + JITTER_S
        failures += not holds
        at = {"read": f"{at_s:.2f}", "stopped": f"> {at_s:.2f}"}.get(outcome, outcome)
        _say(name, CASES[name].limit, at, f"{past_s:.2f}", peak, "yes" if holds else "NO", refusal[:90])
    return failures


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
