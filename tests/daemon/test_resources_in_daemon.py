"""Resource rules in a real daemon: a game starts and exits, and a pause survives a restart."""

import hashlib
import subprocess
from pathlib import Path

import pytest

from lab.daemon.helpers import Home
from p2ptrain.bench.local_swarm import CONFIG
from p2ptrain.home.history import read
from tests.systems import only_linux_has

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers")


def digest(folder: Path) -> str:
    """Hash all files in a folder."""
    return hashlib.sha256(b"".join(path.read_bytes() for path in sorted(folder.iterdir()))).hexdigest()


@only_linux_has("shell scripts with names of their own")
def test_a_game_gets_the_computer_and_no_step_is_lost(home: Home, tmp_path: Path) -> None:
    game = tmp_path / "some-game"
    game.write_text("#!/bin/sh\nread answer\n")
    game.chmod(0o700)
    (home.home / "config.toml").write_text(CONFIG.replace("[when]", '[when]\nnot_while = ["Some-Game.exe"]'))
    home.found()
    home.trains()
    home.until(lambda status: status.node.step > 100, "it does not train")
    with subprocess.Popen([game], stdin=subprocess.PIPE) as playing:
        paused = home.until(lambda status: status.node.state == "paused", "it does not pause")
        assert (paused.manners.reason, paused.node.reason) == ("app_running", "Some-Game.exe is running")
        unloaded = home.until(lambda status: status.trainer_pid is None, "it keeps its memory")
        step, kept = unloaded.node.step, digest(home.folder.checkpoint)
        assert step == unloaded.node.saved_step >= paused.node.saved_step
        assert home.now().node.step == step
        assert digest(home.folder.checkpoint) == kept
        playing.communicate(b"\n")
    home.until(lambda status: status.node.step > step, "training does not resume")
    assert f"trainer_ready step={step} " in home.log
    assert home.call("stop").code == 0


def test_a_pause_and_the_history_survive_a_restart(home: Home) -> None:
    home.found()
    assert home.call("history").code == 2
    home.trains()
    home.until(lambda status: status.node.step > 100, "it does not train")
    home.until(lambda _: home.call("history").code == 0, "no history while running")
    assert home.call("pause").code == 0
    assert home.terminate() == 0
    steps = [one["step"] for one in home.call("history", "--json").json["points"]]
    assert steps == sorted(steps)
    assert steps[-1] > 0
    assert home.call("history", "--csv").out.startswith("time,boot,state,step")
    assert "STEP" in home.call("history").out
    boot = read(home.folder.path)[-1].boot
    home.start()
    again = home.now()
    assert (again.node.state, again.trainer_pid) == ("paused", None)
    assert again.node.step > 100
    home.until(lambda _: read(home.folder.path)[-1].boot > boot, "it measures nothing")
    assert read(home.folder.path)[-1].step > 100, "the curve restarted"
    assert len({point.boot for point in read(home.folder.path)}) == 2
    assert home.call("resume").code == 0
    home.until(lambda status: status.node.step > again.node.step, "training does not resume")
    assert f"trainer_ready step={again.node.step} " in home.log
