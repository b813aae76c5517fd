"""A trainer that freezes is restarted, and one that is only slow, asleep or waiting is not."""

import signal

import psutil
import pytest

from lab.daemon.helpers import Home
from p2ptrain.control.client import Client
from p2ptrain.daemon.training.watchdog import TICK_S, Watchdog
from p2ptrain.trainer.process.duty import WorkClock
from p2ptrain.trainer.process.messages import TrainerActivity
from tests.systems import only_linux_has


def killed_after(
    watchdog: Watchdog, limit_s: float, text: str | None = "", *, is_loading: bool = False
) -> float:
    """Spend up to `limit_s` on one piece of work, in silence if `text` is None. Return 0 if it was ended."""
    for tick in range(1, round(limit_s / TICK_S) + 1):
        if text is not None:
            watchdog.on_report(TrainerActivity(text, busy_s=tick * TICK_S))
        if watchdog.tick(is_loading=is_loading):
            watchdog.on_start()
            return tick * TICK_S
    watchdog.on_report(TrainerActivity(""))
    return 0.0


def test_a_step_that_never_ends_is_cut_short_and_a_slow_one_gets_through() -> None:
    watchdog = Watchdog()
    assert [killed_after(watchdog, 1000) for _ in range(3)] == [300, 600, 0]
    assert "was restarted" in watchdog.trouble.seen
    assert [killed_after(watchdog, 1000) for _ in range(20)] == [0] * 20
    assert watchdog.trouble is None


def test_compiling_and_loading_may_take_long_but_not_for_ever() -> None:
    assert killed_after(Watchdog(), 9000, "compiling") == 3600
    assert killed_after(Watchdog(), 9000, is_loading=True) == 3600
    assert killed_after(Watchdog(), 9000, None, is_loading=True) == 600


def test_a_process_that_cannot_be_killed_is_reported() -> None:
    watchdog = Watchdog()
    watchdog.on_report(TrainerActivity(""))
    verdicts = [watchdog.tick(is_loading=False) for _ in range(30)]
    assert (verdicts.index(verdicts[-1]) + 1) * TICK_S == 60
    assert (watchdog.trouble.state, watchdog.trouble.repair) == ("failure", "restart the computer")


def test_neither_rest_nor_sleep_lengthens_a_piece_of_work() -> None:
    now = 0.0
    clock = WorkClock(lambda: now)
    now += 7
    with clock.stopped():
        now += 5
    now += 2
    assert clock.burst_s == 2
    now += 8 * 3600
    assert clock.burst_s == 2


@only_linux_has("SIGSTOP")
@pytest.mark.usefixtures("forked_trainers", "slow_steps")
@pytest.mark.parametrize("frozen", ["process", "step"])
def test_a_daemon_replaces_its_frozen_trainer_and_says_so(
    home: Home, shorten, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest, frozen: str
) -> None:
    hang = home.home / "hang"
    monkeypatch.setenv("TEST_HANG_FILE", str(hang))
    shorten("daemon.training.trainer.TICK_S", 1.0)  # a fifth of the time that it counts
    if frozen == "step":
        shorten("daemon.training.watchdog.STUCK_S", 3.0)
    home.found("--steps", "1000000")
    home.trains()
    before = home.until(lambda status: status.node.step > 5, "it takes no steps")
    if frozen == "process":
        trainer = psutil.Process(before.trainer_pid)
        trainer.send_signal(signal.SIGSTOP)
        # A forked trainer ends when its launcher is killed, but only if it runs.
        request.addfinalizer(lambda: trainer.is_running() and trainer.kill())
    else:
        hang.touch()
    home.until(lambda status: status.trainer_pid not in (None, before.trainer_pid), "it is not replaced")
    after = home.until(lambda status: status.node.state == "training", "it does not train again")
    home.until(lambda status: status.node.step > after.node.step, "it takes no more steps")
    assert "the trainer froze" in home.log
    assert "the trainer froze, and was restarted" in home.call("status").out
    (finding,) = (one for one in Client(home.control).checkup().findings if one.name == "trainer")
    assert "driver" in finding.repair
