"""Starting, stopping and leaving: one daemon per home, and exit codes that scripts can rely on."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from p2ptrain.cli import start
from p2ptrain.daemon import history
from p2ptrain.daemon.daemon import lock_home
from p2ptrain.daemon.home import Home as Place
from p2ptrain.protocol.types import PeerId
from p2ptrain.trainer.weights import checkpoint
from tests.daemon.helpers import PATIENCE_S, Home, free_port, until

DAILY = ("stop", "pause", "resume", "status", "peers")


@pytest.mark.parametrize("command", DAILY)
def test_a_command_to_a_daemon_that_does_not_run(command: str, home: Home) -> None:
    said = home.call(command)
    assert (said.code, said.out, "p2ptrain start" in said.err) == (3, "", True)


@pytest.mark.parametrize("command", DAILY)
def test_a_command_to_a_daemon_that_was_killed(command: str, home: Home) -> None:
    """Its control.json remains, but the port is closed."""
    home.control.write_text(
        f'{{"pid":1,"port":{free_port()},"token":"t","version":"0","started_at":"","started_by":"terminal"}}'
    )
    said = home.call(command)
    assert said.code == 3
    assert said.err.startswith("error: p2ptrain is not running (it was killed)\n")


def test_a_daemon_starts_after_the_previous_one_was_killed(home: Home) -> None:
    home.found()
    home.start()
    home.kill()
    assert home.control.exists()
    home.command("start", "-d")
    assert home.call("status").code == 0
    assert home.call("stop").code == 0
    until(lambda: home.processes == [], "something lives on")  # the trainer of the killed one, at last


def test_a_locked_home_is_left_alone(home: Home) -> None:
    home.found()
    with lock_home(Place(home.home)):
        said = home.call("start")
        assert (said.code, said.err.endswith("already running; nothing to do\n")) == (0, True)
        said = home.call("start", "-d")
        assert (said.code, "already running; nothing to do\n" in said.err) == (0, True)


def test_ctrl_c_while_one_starts_in_the_background_ends_it(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.found()
    begun = []

    def interrupted(_: object, process: subprocess.Popen[bytes]) -> None:
        begun.append(process)
        raise KeyboardInterrupt

    monkeypatch.setattr(start, "_first_answer", interrupted)
    assert home.call("start", "-d").code == 130
    assert begun[0].wait(PATIENCE_S) is not None


def test_a_background_start_that_fails_says_why(home: Home) -> None:
    home.found()
    (home.home / "config.toml").write_text("[network]\nport = 'seven'\n")
    said = home.call("start", "-d")
    assert said.code == 2
    assert "network.port" in said.err


def test_a_daemon_started_paused_trains_after_resume(home: Home) -> None:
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


def test_without_a_swarm_start_makes_one_of_its_own(home: Home) -> None:
    home.command("start", "-d", "--task", "digits")
    made = home.call("swarm", "list", "--json").json["swarms"]
    assert [(swarm["name"], swarm["task"], swarm["role"]) for swarm in made] == [
        ("my-digits", "digits", "issuer")
    ]
    words = (home.home / "start.log").read_text()
    assert "`my-digits`" in words
    assert "`p2ptrain invite`" in words
    assert home.call("stop").code == 0


@pytest.mark.skipif(os.name != "posix", reason="a signal stops the daemon")
def test_a_daemon_that_hangs_can_be_ended(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2ptrain.control.client.TIMEOUT_S", 0.5)
    home.found()
    home.start()
    home.signal(signal.SIGSTOP)
    said = home.call("stop")
    assert (said.code, "`p2ptrain stop --now`" in said.err) == (1, True)
    assert home.call("stop", "--now").code == 0
    until(lambda: home.processes == [], "something lives on")


def test_a_timed_start_stops_by_itself(home: Home) -> None:
    home.found()
    assert home.call("start", "--for", "1s", "--device", "cpu", "--upload", "1MB/s").code == 0
    assert home.call("status").code == 3
    assert "--upload" in home.call("start", "--upload", "1kB/s").err


# -- changing, forgetting --------------------------------------------------------------------------


def test_a_swarm_can_be_changed_until_somebody_joins(home: Home) -> None:
    home.found(task="digits")
    assert home.call("swarm", "set", "steps=70", "name=friends").code == 0
    shown = home.call("swarm", "show", "friends", "--json").json
    assert (shown["steps"], shown["task"]) == (70, "digits")
    for wrong in ("task=fashion", "steps=-1", "steps"):
        assert home.call("swarm", "set", wrong).code == 2
    home.folder.save_contacts({PeerId(bytes(32)): b"somebody"})
    said = home.call("swarm", "set", "steps=80", "codec=bf16")
    assert (said.code, "have joined" in said.err) == (2, True)
    assert home.call("swarm", "show", "--json").json == shown
    assert home.call("swarm", "set", "steps=80").code == 0
    assert home.call("swarm", "show", "--json").json["steps"] == 80


def test_forgetting_begins_anew_as_the_same_member(home: Home) -> None:
    home.found(task="digits")
    folder = home.folder
    for path in (folder.checkpoint / "weights", folder.blobs / "blob", folder.journal):
        path.write_bytes(b"learned")
    before = home.call("identity", "show").out
    assert home.call("swarm", "forget", "test", stdin="n\n").code == 130
    assert folder.journal.exists()
    assert home.call("swarm", "forget", "test", "--yes").code == 0
    assert [*folder.checkpoint.iterdir(), *folder.blobs.iterdir()] == []
    assert not folder.journal.exists()
    assert home.call("identity", "show").out == before


# -- leaving ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("answer", ["n\n", "\n"])
def test_leaving_asks_first(answer: str, home: Home) -> None:
    home.found(task="digits")
    said = home.call("swarm", "leave", "test", stdin=answer)
    assert said.code != 0
    assert "admitted" in said.err
    assert "Leave `test" in said.err
    assert len(home.call("swarm", "list", "--json").json["swarms"]) == 1


def test_a_script_must_say_yes(home: Home) -> None:
    home.found(task="digits")
    said = home.call("swarm", "leave", "test")
    assert (said.code, said.out) == (2, "")
    assert "--yes" in said.err
    assert len(home.call("swarm", "list", "--json").json["swarms"]) == 1


def test_thinning_deletes_only_dispensable_files(home: Home) -> None:
    home.found(task="digits")
    folder = home.folder
    for name in (checkpoint.LATEST, checkpoint.PREVIOUS, checkpoint.REFUSED):
        (folder.checkpoint / name).touch()
    for name in (history.FILE, history.DAMAGED, "journal", "journal.1"):
        (folder.path / name).touch()
    assert folder.thin(rests=False) == 3
    assert {path.name for path in folder.checkpoint.iterdir()} == {checkpoint.LATEST, checkpoint.PREVIOUS}
    assert folder.thin(rests=True) == 1
    assert [path.name for path in folder.checkpoint.iterdir()] == [checkpoint.LATEST]
    assert (folder.path / history.FILE).exists()
    assert folder.journal.exists()


def test_leaving_forgets_keys_weights_and_all(home: Home) -> None:
    home.found(task="digits")
    folder = home.folder.path
    said = home.call("swarm", "leave", "test", stdin="y\n")
    assert said.code == 0
    assert "left `test" in said.err
    assert not folder.exists()
    assert (home.home / "identity.pem").exists()


def test_an_interrupted_leave_keeps_no_weights(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    home.found(task="digits")
    folder, really = home.folder, shutil.rmtree
    (folder.blobs / "blob").write_bytes(b"large")

    def killed(path: Path, **how: bool) -> None:
        if path != folder.path:
            return really(path, **how)
        (path / "swarm.msgpack").unlink()
        raise KeyboardInterrupt

    monkeypatch.setattr(shutil, "rmtree", killed)
    with pytest.raises(KeyboardInterrupt):
        folder.delete()
    assert home.call("swarm", "list", "--json").json["swarms"] == []
    assert not [*folder.blobs.iterdir()], "nobody finds them any more"


# -- logs ------------------------------------------------------------------------------------------


def test_there_is_no_log_before_the_first_start(home: Home) -> None:
    said = home.call("logs")
    assert said.code == 1
    assert "no log" in said.err
    assert "p2ptrain start" in said.err
