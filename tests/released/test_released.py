"""What the releases stored still opens. See `record*.py`."""

import importlib.util
import json
import multiprocessing
import runpy
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2ptrain.daemon.storage import _damage
from p2ptrain.daemon.storage.journal import events
from p2ptrain.daemon.storage.swarms import Swarms
from tests.daemon.forked_attach import forked_attach  # noqa: F401
from tests.daemon.helpers import p2ptrain
from tests.helpers import RELEASED_STRATEGIES
from tests.systems import only_linux_has

HERE = Path(__file__).parent


@pytest.fixture
def released(tmp_path, request):
    shutil.unpack_archive(HERE / f"{getattr(request, 'param', '606ba3a')}.zip", tmp_path)
    for path in tmp_path.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return tmp_path


def assert_within(old, new):
    """Keys may be added; numbers may round otherwise on another processor."""
    if isinstance(old, dict | list):
        assert isinstance(old, dict) or len(old) == len(new)
        for key in old if isinstance(old, dict) else range(len(old)):
            assert_within(old[key], new[key])
    else:
        assert new == (pytest.approx(old, rel=1e-4) if isinstance(old, float) else old)


@pytest.mark.parametrize("name", RELEASED_STRATEGIES)
def test_its_swarms_give_the_same_answers(released, name):
    for command, answer in json.loads((released / "answers.json").read_text())[name].items():
        assert_within(
            answer, p2ptrain("--home", released / "home", *command.split(), name, "--json", "-").json
        )
    assert len(list(events(Swarms(released / "home" / "swarms").find(name).journal))) > 5


@pytest.mark.parametrize(
    "released", ["ce2e060", "880efb69", "14b9c057", "4b1214fa", "d10b9c53", "d62ea2a2"], indirect=True
)
def test_the_homes_and_backups_of_later_releases_open(released):
    swarms = json.loads((released / "answers.json").read_text())
    for name, answers in swarms.items():
        for command, answer in answers.items():
            assert_within(
                answer, p2ptrain("--home", released / "home", *command.split(), name, "--json").json
            )
    assert [found for one in Swarms(released / "home" / "swarms").all() for found in _damage.find(one)] == []
    assert p2ptrain("--home", released / "new", "identity", "restore", released / "backup").code == 0
    assert len(Swarms(released / "new" / "swarms").all()) == len(swarms)


@pytest.mark.parametrize(
    "released",
    [
        f"{one}-best"
        for one in ("606ba3a", "ce2e060", "880efb69", "14b9c057", "4b1214fa", "d10b9c53", "d62ea2a2")
    ],
    indirect=True,
)
def test_the_best_weights_of_every_release_are_exported(released, monkeypatch):
    def exported_loss(name, *words):
        file = released / "out.safetensors"
        assert p2ptrain("--home", released / "home", "export", name, "-o", file, *words).code == 0
        words = name, "--weights", file, "--split=validation", "--json"
        return p2ptrain("--home", released / "home", "evaluate", *words).json["loss"]

    monkeypatch.syspath_prepend(HERE)
    for name, shown in json.loads((released / "answers.json").read_text()).items():
        assert exported_loss(name) == pytest.approx(shown["lowest"], rel=0.01)
        assert exported_loss(name, "--last") > 1.5 * shown["lowest"]


def test_its_backup_is_restored(released):
    assert p2ptrain("--home", released / "new", "identity", "restore", released / "backup").code == 0
    assert len(p2ptrain("--home", released / "new", "swarm", "list", "--json", "-").json["swarms"]) == 8


def test_its_task_trains_under_its_strategy(released, monkeypatch):
    for name in ("task", "strategy"):  # today's examples have the same names
        (released / "examples" / f"own_{name}.py").rename(released / f"released_{name}.py")
    monkeypatch.syspath_prepend(released)
    words = "released_task:task --strategy released_strategy:Strategy --peers 2 --steps 300 --seed 1"
    summary = p2ptrain("simulate", *words.split(), "--no-alone", "--json", "-").json
    assert summary["notes"]["averaged"] > 0
    assert summary["notes"]["finished"] == 2


@only_linux_has("a safe `fork`, by which these processes start")
def test_its_loop_trains_with_a_partner(released, monkeypatch, capfd):
    """The partner that the script starts is a fork, which saves importing torch and its compiler."""
    for name in ("LAN", "MAP_PORT"):
        monkeypatch.setenv(f"P2PTRAIN_NETWORK_{name}", "false")
    main = runpy.run_path(str(released / "examples" / "own_loop.py"))["main"]
    importlib.import_module("torch._dynamo")
    context = multiprocessing.get_context("fork")
    invites = context.SimpleQueue()
    partner = context.Process(target=lambda: main(invites.get(), released / "partner"), daemon=True)
    partner.start()
    main.__globals__["subprocess"] = SimpleNamespace(
        Popen=lambda words: invites.put(words[-1]) or SimpleNamespace(wait=partner.join)
    )
    main(home=released / "founder")
    assert capfd.readouterr().out.count("agreed True") == 2
