"""The owner's rules in a real daemon: a game starts, and ends; a pause outlives a restart."""

import hashlib
import subprocess
from pathlib import Path

import pytest

from p2ptrain.cli.local_swarm import CONFIG
from p2ptrain.daemon.history import read
from tests.daemon.helpers import Home


def digest(folder: Path) -> str:
    """Of all files of a folder."""
    return hashlib.sha256(b"".join(path.read_bytes() for path in sorted(folder.iterdir()))).hexdigest()


@pytest.mark.skipif(not Path("/proc").exists(), reason="a script is called like its interpreter here")
def test_a_game_gets_the_computer_and_no_step_is_lost(home: Home, tmp_path: Path) -> None:
    game = tmp_path / "some-game"
    game.write_text("#!/bin/sh\nread answer\n")
    game.chmod(0o700)
    (home.home / "config.toml").write_text(CONFIG.replace("[when]", '[when]\nnot_while = ["Some-Game.exe"]'))
    home.found()
    home.trains()
    home.until(lambda status: status.node.step > 100, "it does not train")
    with subprocess.Popen([game], stdin=subprocess.PIPE) as playing:
        paused = home.until(lambda status: status.node.state == "paused", "it goes on beside the game")
        assert (paused.manners.reason, paused.node.reason) == ("app_running", "Some-Game.exe runs")
        rests = home.until(lambda status: status.trainer_pid is None, "it keeps its memory")
        step, kept = rests.node.step, digest(home.folder.checkpoint)
        assert step == rests.node.saved_step >= paused.node.saved_step
        assert home.now().node.step == step
        assert digest(home.folder.checkpoint) == kept
        playing.communicate(b"\n")
    home.until(lambda status: status.node.step > step, "it does not go on")
    assert f"trainer_ready step={step} " in home.log
    assert home.call("stop").code == 0


def test_a_daemon_that_starts_paused_loads_nothing_and_knows_how_far_it_was(home: Home) -> None:
    home.found()
    home.trains()
    home.until(lambda status: status.node.step > 100, "it does not train")
    assert home.call("pause").code == 0
    assert home.terminate() == 0
    boot = read(home.folder.path)[-1].boot
    home.start()
    again = home.now()
    assert (again.node.state, again.trainer_pid) == ("paused", None)
    assert again.node.step > 100
    home.until(lambda _: read(home.folder.path)[-1].boot > boot, "it measures nothing")
    assert read(home.folder.path)[-1].step > 100, "the curve begins again"
    assert home.call("resume").code == 0
    home.until(lambda status: status.node.step > again.node.step, "it does not go on")
    assert f"trainer_ready step={again.node.step} " in home.log
