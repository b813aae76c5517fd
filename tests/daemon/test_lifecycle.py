"""Starting, stopping and leaving: one daemon per home, and exit codes that scripts can rely on."""

import asyncio
import gc
import os
import shutil
import signal
import subprocess
import warnings
from pathlib import Path

import pytest

from lab.daemon.helpers import PATIENCE_S, Home, until
from p2ptrain.cli.common.starting import background
from p2ptrain.daemon.daemon import Daemon, StartMode
from p2ptrain.home import history
from p2ptrain.home.config import load_config
from p2ptrain.home.home import Home as HomeFolder
from p2ptrain.home.home import lock_home
from p2ptrain.home.swarms import free_port
from p2ptrain.protocol.types import PeerId
from p2ptrain.trainer.weights import checkpoint
from tests.systems import windows_lacks

pytestmark = pytest.mark.usefixtures("forked_trainers", "slow_steps")

DAILY = ("stop", "pause", "resume", "status", "peers")


@pytest.mark.parametrize("command", DAILY)
def test_a_command_to_a_daemon_that_does_not_run(command: str, home: Home) -> None:
    outcome = home.call(command)
    assert (outcome.code, outcome.out, "p2ptrain start" in outcome.err) == (3, "", True)


@pytest.mark.parametrize("command", DAILY)
def test_a_command_to_a_daemon_that_was_killed(command: str, home: Home) -> None:
    """Its control.json remains, but the port is closed."""
    home.control.write_text(
        f'{{"pid":1,"port":{free_port()},"token":"t","version":"0","started_at":"","started_by":"terminal"}}'
    )
    outcome = home.call(command)
    assert outcome.code == 3
    assert "killed" in outcome.err


def test_a_daemon_starts_after_the_previous_one_was_killed(home: Home) -> None:
    home.found()
    home.start()
    home.kill()
    assert home.control.exists()
    home.command("start", "-d")
    assert home.call("status").code == 0
    assert home.call("stop").code == 0
    until(lambda: home.processes == [], "a process is still running")  # the orphaned trainer exits last


def test_a_locked_home_is_left_alone(home: Home) -> None:
    home.found()
    with lock_home(HomeFolder(home.home)):
        outcome = home.call("start")
        assert (outcome.code, "already running" in outcome.err) == (0, True)
        outcome = home.call("start", "-d")
        assert (outcome.code, "already running" in outcome.err) == (0, True)


def test_ctrl_c_during_a_background_start_stops_the_daemon(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.found()
    started = []

    def interrupted(_: object, process: subprocess.Popen[bytes]) -> None:
        started.append(process)
        raise KeyboardInterrupt

    monkeypatch.setattr(background, "_first_answer", interrupted)
    assert home.call("start", "-d").code == 130
    assert started[0].wait(PATIENCE_S) is not None


def test_a_background_start_that_fails_says_why(home: Home) -> None:
    home.found()
    (home.home / "config.toml").write_text("[network]\nport = 'seven'\n")
    outcome = home.call("start", "-d")
    assert outcome.code == 2
    assert "network.port" in outcome.err


def test_a_daemon_started_paused_trains_after_resume(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TEST_FORK_SERVER", raising=False)  # the daemon and its trainer start as usual
    home.found()
    home.command("start", "-d", "--paused")
    ready = home.until(lambda status: status.node.state == "paused", "it is not paused")
    assert ready.manners.reason == "user"
    saved = home.call("status")
    assert saved.code == 0
    assert "◌ paused" in saved.out
    assert home.now().node.step == 0
    assert home.call("resume").code == 0
    home.until(lambda status: status.node.step, "it does not train")
    assert home.call("stop").code == 0


def test_a_node_that_cannot_pause_saves_no_pause(home: Home) -> None:
    home.found()
    home.start("bootstrap")
    assert "nothing to pause" in home.call("pause").err
    assert not (home.home / "manners.json").exists()


def test_start_creates_a_swarm_if_there_is_none(home: Home) -> None:
    home.command("start", "-d", "--task", "digits")
    made = home.call("swarm", "list", "--json").json["swarms"]
    assert [(swarm["name"], swarm["task"], swarm["role"]) for swarm in made] == [
        ("my-digits", "digits", "issuer")
    ]
    words = (home.home / "start.log").read_text()
    assert "`my-digits`" in words
    assert "`p2ptrain invite`" in words
    assert home.call("stop").code == 0


@windows_lacks("SIGSTOP")
def test_a_hung_daemon_can_be_stopped(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2ptrain.control.client.TIMEOUT_S", 0.5)
    home.found()
    home.start()
    home.signal(signal.SIGSTOP)
    outcome = home.call("stop")
    assert (outcome.code, "`p2ptrain stop --now`" in outcome.err) == (1, True)
    assert home.call("stop", "--now").code == 0
    until(lambda: home.processes == [], "a process is still running")


@windows_lacks("SIGTERM")
async def test_a_signal_during_the_restart_for_a_new_goal_stops_cleanly(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a second request to stop may cut the last checkpoint short, and the user made none yet."""
    home.found()
    exits: list[int] = []
    monkeypatch.setattr(os, "_exit", exits.append)
    paths = HomeFolder(home.home)
    daemon = Daemon(paths, home.folder, load_config(paths.config), StartMode.SERVE)
    running = asyncio.create_task(daemon.run())
    await asyncio.sleep(0)  # it has installed its signal handlers
    daemon.stop(now=False)
    daemon.has_new_goal = True
    signal.raise_signal(signal.SIGTERM)
    await running
    assert (exits, daemon.has_new_goal) == ([], False)


def test_a_timed_start_stops_by_itself(home: Home) -> None:
    home.found()
    assert home.call("start", "--for", "1s", "--device", "cpu", "--upload", "1MB/s").code == 0
    assert home.call("status").code == 3
    assert "--upload" in home.call("start", "--upload", "1kB/s").err


@windows_lacks("`sleep`")
def test_stopping_closes_pipes_that_a_child_of_the_trainer_holds(home: Home, monkeypatch) -> None:
    trainer = "import os, time; os.system('sleep 4 &'); time.sleep(60)"
    monkeypatch.setattr("p2ptrain.daemon.training.trainer._ARGUMENTS", ("-c", trainer))
    home.found()
    with warnings.catch_warnings(record=True, action="always", category=ResourceWarning) as unclosed:
        assert home.call("start", "--for", "1s").code == 0
        gc.collect()
    assert unclosed == []


# -- changing, forgetting --------------------------------------------------------------------------


def test_a_swarm_can_be_changed_until_a_member_joins(home: Home) -> None:
    home.found(task="digits")
    assert home.call("swarm", "set", "steps=70", "name=friends").code == 0
    shown = home.call("swarm", "show", "friends", "--json").json
    assert (shown["steps"], shown["task"]) == (70, "digits")
    for wrong in ("task=fashion", "steps=-1", "steps"):
        assert home.call("swarm", "set", wrong).code == 2
    home.folder.save_contacts({PeerId(bytes(32)): b"somebody"})
    outcome = home.call("swarm", "set", "steps=80", "codec=bf16")
    assert (outcome.code, "have joined" in outcome.err) == (2, True)
    assert home.call("swarm", "show", "--json").json == shown
    assert home.call("swarm", "set", "steps=80").code == 0
    assert home.call("swarm", "show", "--json").json["steps"] == 80


def test_forgetting_deletes_progress_and_keeps_the_identity(home: Home) -> None:
    home.found(task="digits")
    folder = home.folder
    for path in (folder.checkpoint / "weights", folder.blobs / "blob", folder.journal):
        path.write_bytes(b"learned")
    before = home.call("identity", "show").out
    assert home.call("swarm", "reset", "test", stdin="n\n").code == 130
    assert folder.journal.exists()
    assert home.call("swarm", "reset", "test", "--yes").code == 0
    assert [*folder.checkpoint.iterdir(), *folder.blobs.iterdir()] == []
    assert not folder.journal.exists()
    assert home.call("identity", "show").out == before


# -- leaving ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("answer", ["n\n", "\n"])
def test_leaving_asks_first(answer: str, home: Home) -> None:
    home.found(task="digits")
    outcome = home.call("swarm", "leave", "test", stdin=answer)
    assert outcome.code != 0
    assert "admitted" in outcome.err
    assert "Leave `test" in outcome.err
    assert len(home.call("swarm", "list", "--json").json["swarms"]) == 1


def test_a_script_must_say_yes(home: Home) -> None:
    home.found(task="digits")
    outcome = home.call("swarm", "leave", "test")
    assert (outcome.code, outcome.out) == (2, "")
    assert "--yes" in outcome.err
    assert len(home.call("swarm", "list", "--json").json["swarms"]) == 1


def test_thinning_deletes_only_dispensable_files(home: Home) -> None:
    home.found(task="digits")
    folder = home.folder
    for name in (checkpoint.LATEST, checkpoint.PREVIOUS, checkpoint.REFUSED):
        (folder.checkpoint / name).touch()
    for name in (history.FILE, history.DAMAGED, "journal", "journal.1"):
        (folder.path / name).touch()
    assert folder.thin(inactive=False) == 3
    assert {path.name for path in folder.checkpoint.iterdir()} == {checkpoint.LATEST, checkpoint.PREVIOUS}
    assert folder.thin(inactive=True) == 1
    assert [path.name for path in folder.checkpoint.iterdir()] == [checkpoint.LATEST]
    assert (folder.path / history.FILE).exists()
    assert folder.journal.exists()


def test_leaving_deletes_the_swarm_folder(home: Home) -> None:
    home.found(task="digits")
    folder = home.folder.path
    outcome = home.call("swarm", "leave", "test", stdin="y\n")
    assert outcome.code == 0
    assert "left `test" in outcome.err
    assert not folder.exists()
    assert (home.home / "identity.pem").exists()


def test_an_interrupted_leave_keeps_no_weights(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    home.found(task="digits")
    folder, rmtree = home.folder, shutil.rmtree
    (folder.blobs / "blob").write_bytes(b"large")

    def killed(path: Path, **how: bool) -> None:
        if path != folder.path:
            return rmtree(path, **how)
        (path / "swarm.msgpack").unlink()
        raise KeyboardInterrupt

    monkeypatch.setattr(shutil, "rmtree", killed)
    with pytest.raises(KeyboardInterrupt):
        folder.delete()
    assert home.call("swarm", "list", "--json").json["swarms"] == []
    assert not [*folder.blobs.iterdir()], "no command could delete them later"


# -- logs ------------------------------------------------------------------------------------------


def test_there_is_no_log_before_the_first_start(home: Home) -> None:
    outcome = home.call("logs")
    assert outcome.code == 1
    assert "no log" in outcome.err
    assert "p2ptrain start" in outcome.err
