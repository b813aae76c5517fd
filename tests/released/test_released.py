"""What the releases stored still opens, and what they offered is still there. See `record*.py`."""

import importlib.util
import json
import lzma
import multiprocessing
import pkgutil
import re
import runpy
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.msgpack import decode

from p2ptrain import api, compat
from p2ptrain.coordination.contract import Context
from p2ptrain.daemon.storage import _damage
from p2ptrain.daemon.storage.journal import events
from p2ptrain.daemon.storage.swarms import Swarms
from p2ptrain.swarm.reputation import Reputation
from tests.daemon.forked_attach import forked_attach  # noqa: F401
from tests.daemon.helpers import p2ptrain
from tests.helpers import RELEASED_STRATEGIES
from tests.released.surface import control_fields, missing_names
from tests.strategy_helpers import FakeContext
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


def test_a_compatible_swarm_has_a_manifest_that_it_can_read(released):
    home = released / "home"
    assert p2ptrain("--home", home, "swarm", "create", "--name", "new", "--compatible").code == 0
    old, new = (decode(Swarms(home / "swarms").find(name).record().manifest) for name in ("gossip", "new"))
    assert (list(new), new["codec"]) == (list(old), "f32")


def test_its_backup_is_restored(released):
    assert p2ptrain("--home", released / "new", "identity", "restore", released / "backup").code == 0
    assert len(p2ptrain("--home", released / "new", "swarm", "list", "--json", "-").json["swarms"]) == 8


def options(file):
    found, command = set(), ""
    for line in file.read_text(encoding="utf-8").splitlines():
        command = command if line.startswith(" ") else line
        found |= {(command, line.split()[0], word) for word in re.findall(r"[\w-]+", line)}
    return found


def test_its_commands_options_routes_and_fields_are_there(released):
    assert options(released / "commands.txt") - options(HERE.parent / "cli" / "commands.txt") == set()
    assert set(json.loads((released / "control.json").read_text())) - control_fields() == set()


def test_its_classes_functions_and_arguments_are_there(released):
    missing = set()
    for name, parts in json.loads((released / "python.json").read_text()).items():
        missing |= missing_names(name, pkgutil.resolve_name(name), parts)
    assert sorted(missing) == []


def names_of(commit):
    return json.loads(lzma.decompress((HERE / f"{commit}.json.xz").read_bytes()))


def test_every_name_for_users_is_in_the_manual():
    page = (HERE.parents[1] / "docs" / "reference" / "API.md").read_text("utf-8")
    assert [name for name in api.__all__ if f"`{name}`" not in page] == []


@pytest.mark.filterwarnings("ignore")  # Lightning's, on import
@pytest.mark.parametrize("commit", ["ce2e060", "880efb69", "14b9c057", "4b1214fa", "d10b9c53", "d62ea2a2"])
def test_all_those_of_later_releases_are_there_too(commit):
    """The file has its constants, and `python_names` of its functions and classes, except torch's."""
    missing = []
    for name, parts in names_of(commit).items():
        try:
            value = pkgutil.resolve_name(name)
        except AttributeError:
            missing.append(name)
            continue
        missing += [name + part for part in parts and missing_names("", value, parts)]
    assert [one for one in missing if sys.platform == "linux" or not one.endswith("sendmsg_afalg")] == []


def test_a_former_name_can_be_overridden_and_patched(monkeypatch):
    from p2ptrain.strategy import finalisation, progress

    from p2ptrain.coordination import stragglers

    class Own(progress.Progress):
        def tell(self):
            return ["own", *super().tell()]

    assert Own().report() == Own().tell() == ["own"]
    monkeypatch.setattr(finalisation, "GAPS", 7)
    assert stragglers.GAPS == 7
    monkeypatch.undo()
    assert stragglers.GAPS == finalisation.GAPS == 3


@pytest.mark.parametrize("names", [("ledger", "conduct"), ("reports", "reputation")])
def test_a_context_takes_the_former_names_of_its_arguments(names):
    given = FakeContext(1)
    parts = dict(zip(names, (given.reports, Reputation()), strict=True))
    made = Context(given.me, given.manifest, given.rng, membership=given.membership, blobs=None, **parts)
    assert made.reports is given.reports
    assert made.trusts(given.me)


@pytest.mark.parametrize(
    ("module", "name"), [("strategy.finalisation", "BaseStrategy"), ("net.addresses", "AddressBook")]
)
def test_a_star_imports_names_that_have_moved(module, name, tmp_path):
    (tmp_path / "program.py").write_text(f"from p2ptrain.{module} import *")
    assert name in runpy.run_path(str(tmp_path / "program.py"))


@pytest.mark.parametrize(("module", "name"), [("timer", "ExchangeTimer"), ("exchange", "Meeting")])
def test_a_former_submodule_needs_no_import_of_its_own(module, name, monkeypatch):
    from p2ptrain.strategies import gossip

    monkeypatch.delitem(vars(gossip), module, raising=False)
    assert getattr(getattr(gossip, module), name) is getattr(gossip, name)


def test_every_old_import_path_leads_to_the_module_of_today():
    for old, new in compat.moved()["modules"].items():
        assert importlib.import_module(f"p2ptrain.{old}").__spec__.origin is None, f"{old} is a real module"
        assert importlib.util.find_spec(f"p2ptrain.{new}").origin
    for old, new in compat.moved()["names"].items():
        assert pkgutil.resolve_name(f"p2ptrain.{old}") is pkgutil.resolve_name(f"p2ptrain.{new}")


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


def test_names_stay_in_modules_that_were_split(tmp_path, monkeypatch):
    from p2ptrain.tasks.own_files.table import ParsedColumn, read

    from p2ptrain.cli._tasks.simulate import ATTACKS
    from p2ptrain.tasks import text
    from p2ptrain.tasks.models import pretrained
    from p2ptrain.trainer.training.optimizer import ITERATIONS

    (tmp_path / "a.csv").write_text("x,y\n1,b\n2,a\n3,b\n")
    column = read(tmp_path, "y")[0]["y"]
    assert (column.texts, list(column.codes)) == ({"b": 0, "a": 1}, [0, 1, 0])
    assert ParsedColumn(column, "").texts == ["b", "a"]
    monkeypatch.setattr(text, "F32_BYTES_MAX", 7)
    assert (pretrained.F32_BYTES_MAX, ITERATIONS, ATTACKS[0]) == (7, 5, "mixed")
    monkeypatch.undo()
    assert pretrained.F32_BYTES_MAX == 10**9
