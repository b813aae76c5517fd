"""The releases' answers, backups and best weights, from archives that hold several plain swarms each."""

import json
import shutil
from pathlib import Path

import pytest

from lab.daemon.helpers import p2ptrain
from p2ptrain.home import damage
from p2ptrain.home.journal import events
from p2ptrain.home.swarms import Swarms
from tests.helpers import RELEASED_STRATEGIES
from tests.released.archives import assert_within, still_shown

HERE = Path(__file__).parent


@pytest.fixture
def released(tmp_path, request):
    shutil.unpack_archive(HERE / f"{getattr(request, 'param', '606ba3a')}.zip", tmp_path)
    for path in tmp_path.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return tmp_path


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
        answers["swarm show"] = still_shown(answers["swarm show"])
        for command, answer in answers.items():
            assert_within(
                answer, p2ptrain("--home", released / "home", *command.split(), name, "--json").json
            )
    assert [found for one in Swarms(released / "home" / "swarms").all() for found in damage.find(one)] == []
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
        file = released / f"{name}.safetensors"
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
