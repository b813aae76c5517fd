"""Killed daemons and trainers resume from their checkpoints while the other peers keep training.

`kill_many.py` repeats this at random moments.
"""

import os
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import suppress

import psutil
import pytest

from lab.daemon.helpers import Home, StallMonitor, until
from tests.daemon.conftest import MakeHome, homes_in
from tests.systems import IS_WINDOWS

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers", "slow_steps")

PAUSE_MAX_S = 2.0
STOP_MAX_S = 20.0
STEPS = 480
"""12 s of training, long enough to kill and restart a daemon."""


def swarm(*homes: Home, steps: int) -> None:
    """Let homes train together until each has a checkpoint and all are connected."""
    first, *others = homes
    first.found("--steps", str(steps), "--parts", str(len(homes)), "--strategy-set", "exchange_steps=20")
    first.start()
    invite = first.invite()
    for home in others:
        assert home.join(invite).code == 0
        home.start()
    for home in homes:
        home.until(lambda status: status.node.saved_step, "no checkpoint")
        home.until(lambda status: sum(peer.connected for peer in status.node.peers) == len(others), "alone")


def test_peers_outlast_a_killed_daemon_and_it_resumes_from_its_checkpoint(homes: MakeHome) -> None:
    survivors, victim = [homes("first"), homes("second")], homes("victim")
    swarm(*survivors, victim, steps=STEPS)
    saved = victim.now().node.saved_step
    with StallMonitor(*survivors) as monitor:
        victim.kill()
        until(lambda: not victim.processes, "its trainer outlives it")
        assert victim.control.exists()
        for home in survivors:
            home.until(lambda status: sum(peer.connected for peer in status.node.peers) == 1, "not noticed")
        assert victim.call("status").code == 3
        assert "not running (it was killed)" in victim.call("status").err
        victim.trains()
        assert victim.now().node.step >= saved
        assert resumed_at(victim) >= saved > 0
        for home in survivors:
            home.until(lambda status: all(peer.connected for peer in status.node.peers), "not back")
    for home in survivors:
        assert monitor.longest_s(home) < PAUSE_MAX_S
    for home in (*survivors, victim):
        done = home.until(lambda status: status.node.test_loss is not None, "it does not finish")
        assert done.node.step == STEPS


def resumed_at(home: Home) -> int:
    """Return the step at which the latest trainer started, according to the log."""
    return int(home.log.rpartition("trainer_ready step=")[2].split()[0])


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Home, Home]]:
    """Two daemons that train indefinitely. A test that stops one must restart it."""
    with homes_in(tmp_path_factory.mktemp("pair")) as make:
        pair = make("one"), make("other")
        swarm(*pair, steps=0)
        yield pair


def test_a_killed_trainer_restarts_without_affecting_peers(pair: tuple[Home, Home]) -> None:
    victim, other = pair
    downs = other.log.count("peer_down")
    before = victim.now()
    with StallMonitor(other) as monitor:
        victim.kill_trainer()
        lost = victim.until(lambda status: status.node.state == "recovering", "the crash went unnoticed")
        outcome = victim.call("status")
        if victim.now().node.state == "recovering":
            assert outcome.code == 5
        assert ("code 15" if IS_WINDOWS else "signal 9") in lost.node.reason
        assert "1 s" in lost.node.until
        back = victim.until(lambda status: status.node.state == "training", "it does not come back")
        step = resumed_at(victim)
        victim.until(lambda status: status.node.step > step, "training does not resume")
    assert back.pid == before.pid
    assert back.trainer_pid != before.trainer_pid
    assert step >= before.node.saved_step > 0
    assert monitor.longest_s(other) < PAUSE_MAX_S
    assert other.log.count("peer_down") == downs
    assert not other.now().notes.get("peer_charged")


def test_sigterm_saves_notifies_peers_and_cleans_up(pair: tuple[Home, Home]) -> None:
    leaver, other = pair
    step = leaver.now().node.step
    started = time.monotonic()
    assert leaver.terminate() == 0
    assert time.monotonic() - started < STOP_MAX_S
    assert not leaver.control.exists()
    assert leaver.processes == []
    other.until(lambda status: not status.node.peers[0].connected, "it is still connected")
    assert "left: stopped" in other.log
    assert leaver.call("status").code == 3
    leaver.trains()
    assert resumed_at(leaver) >= step


def test_stop_interrupts_the_compiler_and_loses_no_step(home: Home) -> None:
    assert home.call("config", "set", "training.compile", "true").code == 0
    home.found(task="never_compiled:task")
    home.start()
    until(lambda: "the compiler runs" in home.log, "it does not compile")
    assert home.now().node.saved_step == 0
    assert home.call("stop").code == 0
    assert home.wait() == 0
    until(lambda: not home.processes, "the compiler outlives it")
    home.trains()
    assert resumed_at(home) > 0


@pytest.mark.parametrize("cause", ["could not be written", "did not answer"])
def test_stop_names_the_cause_of_a_lost_checkpoint(home: Home, cause: str, shorten) -> None:
    if cause == "did not answer":
        shorten("daemon.daemon.SAVE_S", 1.0)
        shorten("daemon.training.trainer.QUIT_S", 1.0)
    home.found()
    home.trains()
    trainer = psutil.Process(home.now().trainer_pid)
    if cause == "did not answer":
        trainer.suspend()
    else:
        shutil.move(home.folder.checkpoint, home.home / "elsewhere")
    outcome = home.call("stop")
    with suppress(psutil.NoSuchProcess):
        trainer.kill()  # a forked one is not the daemon's child
    assert (outcome.code, cause in outcome.err, "may be full" in outcome.err) == (1, True, False)


def test_ctrl_c_while_loading_does_not_wait_for_a_checkpoint(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("TEST_FORK_SERVER", raising=False)  # a forked trainer could be ready too soon
    home.found()
    home.start()
    assert home.now().node.state == "starting"
    home.signal(signal.SIGINT)
    assert home.wait() == 0
    assert "could not be saved" not in home.log
    assert home.processes == []


@pytest.fixture
def default_sighup() -> Iterator[None]:
    """Let child processes receive SIGHUP even under `nohup`."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


@pytest.mark.skipif(not hasattr(signal, "SIGHUP"), reason="this system has no SIGHUP")
def test_closing_the_terminal_stops_the_daemon_gracefully(home: Home, default_sighup: None) -> None:
    home.found()
    home.trains()
    group = home.now().pid
    for _ in ("the kernel", "the shell"):
        os.killpg(group, signal.SIGHUP)
    assert home.wait() == 0
    assert not home.control.exists()
    assert home.folder.checkpoint.joinpath("checkpoint.safetensors").exists()


def test_stop_now_does_not_wait_for_a_checkpoint(home: Home) -> None:
    home.found()
    home.trains()
    assert home.call("stop", "--now").code == 0
    assert home.processes == []
    assert not home.control.exists()
    assert not home.folder.checkpoint.joinpath("checkpoint.safetensors").exists()
