"""Every resource rule and its enforcement, in virtual time."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.control.api import PauseCommand
from p2ptrain.daemon.resources import enforcer as module
from p2ptrain.daemon.resources.readings import CpuReading, GpuReading, Readings
from p2ptrain.home.config import read_config
from p2ptrain.protocol import inputs
from p2ptrain.trainer.process import messages
from tests.daemon.enforcer import CARD, FREE, GB, GPU, Build, Harness
from tests.net.virtual import run


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Build:
    """Build a harness whose clock starts on a Monday, at the given local hour."""

    def build(settings: str = "", hour: int = 12) -> Harness:
        local = datetime(2026, 12, 14, hour)
        made = Harness.__new__(Harness)
        monkeypatch.setattr(module, "wall_clock", lambda: made.time)
        made.__init__(tmp_path, settings, local.astimezone(UTC))  # type: ignore[misc]
        return made

    return build


@pytest.mark.parametrize(
    ("settings", "change", "reason", "words"),
    [
        ("", {"on_battery": True, "charge": 0.4}, "battery", "battery"),
        ("", {"metered": True}, "metered", "metered"),
        ('[when]\nidle = "10m"', {"screen_idle_s": 5.0}, "in_use", "10 m"),
        ('[when]\nidle = "10m"', {"terminal_idle_s": 60.0}, "in_use", "in use"),
        ('[when]\nnot_while = ["game.exe"]', {"running": ("game.exe",)}, "app_running", "game.exe"),
        ("", {"disk_free": 10**8}, "disk_full", "100 MB free"),
    ],
)
def test_a_rule_pauses_at_once_gives_its_reason_and_resumes(
    harness: Build, settings: str, change: dict[str, Any], reason: str, words: str
) -> None:
    node = harness(settings)
    node.wait(5)
    assert node.trains
    node.wait(1, replace(FREE, **change))
    assert not node.trains
    assert node.reason == reason
    assert words in node.enforcer.manners.sentence
    stop = node.inputs[-1]
    assert isinstance(stop, inputs.Paused)
    assert stop.reason == node.enforcer.manners.sentence
    node.wait(30, replace(FREE, **change))
    assert len(node.inputs) == 1, "the pause is sent only once"
    node.wait(1)
    assert node.trains
    assert node.reason == ""


@pytest.mark.parametrize(
    ("settings", "change"),
    [
        ("[when]\non_battery = true", {"on_battery": True}),
        ("[when]\non_metered = true", {"metered": True}),
        ("", {"running": ("game.exe",)}),
        ("", {"disk_used": 999 * GB}),
        ("[limits.in_use]\nduty = 1.0", {"screen_idle_s": 0.0}),
        ("", {"terminal_idle_s": 0.0}),
    ],
)
def test_allowed_conditions_do_not_restrict_training(
    harness: Build, settings: str, change: dict[str, Any]
) -> None:
    node = harness(settings)
    node.wait(5, replace(FREE, **change))
    assert node.trains
    assert (node.reason, node.duty) == ("", 1.0)


def test_unknown_readings_are_reported_and_restrict_nothing(harness: Build) -> None:
    node = harness('[when]\nidle = "10m"\n[limits]\ncpu_temperature = 80')
    node.devices = (CARD,)
    unknown = Readings(running=None, gpus=(GpuReading("cuda:0", "RTX 3060"),))
    node.wait(600, unknown)
    assert node.trains
    rules = node.enforcer.manners.rules
    assert {rule.reason for rule in rules} == {"battery", "metered", "in_use", "gpu_busy", "thermal"}
    assert {rule.verdict for rule in rules} == {"unknown"}


def test_training_is_throttled_while_the_computer_is_in_use(harness: Build) -> None:
    node = harness(
        '[limits]\nduty = 0.8\nupload = "2MB/s"\n[limits.in_use]\nduty = 0.3\nupload = "500kB/s"\nthreads = 2'
    )
    node.wait(1)
    assert (node.duty, node.caps) == (0.8, (2e6, 0.0, False))
    node.wait(1, replace(FREE, screen_idle_s=3.0))
    assert node.sent[-1] == messages.SetLimits(duty=0.3, threads=2)
    assert node.caps == (5e5, 0.0, False)
    assert (node.trains, node.reason) == (True, "in_use")
    node.wait(1, replace(FREE, screen_idle_s=61.0))
    assert (node.duty, node.caps) == (0.8, (2e6, 0.0, False))


def test_hours(harness: Build) -> None:
    """The first, middle and last minute of every hour of a week."""
    node = harness('[when]\nhours = ["mon-fri 23:00-07:00", "sat-sun"]', hour=0)
    for minutes in 7 * 24 * (30, 29, 1):
        node.time += timedelta(minutes=minutes)
        node.enforcer.enforce()
        local = node.time.astimezone()
        night = local.hour >= 23 and local.weekday() < 5
        morning = local.hour < 7 and 1 <= local.weekday() <= 5
        assert node.trains == (night or morning or local.weekday() >= 5), local


def test_the_schedule_reports_its_next_change(harness: Build) -> None:
    node = harness('[when]\nhours = ["23:00-07:00"]')
    manners = node.enforcer.manners
    assert (manners.reason, manners.next) == ("schedule", "resumes at 23:00")
    assert datetime.fromisoformat(manners.until).astimezone().hour == 23
    node.time += timedelta(hours=12)
    node.enforcer.enforce()
    assert (node.enforcer.manners.reason, node.enforcer.manners.next) == ("", "pauses at 07:00")


def test_a_pause_past_the_schedule_resumes_in_the_next_period(harness: Build) -> None:
    node = harness('[when]\nhours = ["08:00-14:00"]')
    node.enforcer.pause(PauseCommand(seconds=3 * 3600))
    assert node.enforcer.manners.next == "resumes at 08:00"
    node.enforcer.pause(PauseCommand(seconds=3 * 86400))
    assert node.enforcer.manners.next == "resumes at 12:00 on Thursday"


def test_a_timed_pause_returns_to_the_rules(harness: Build) -> None:
    node = harness()
    until = node.enforcer.pause(PauseCommand(seconds=900))
    assert until == node.time + timedelta(minutes=15)
    node.wait(600)
    node.start()  # a restart does not end it
    assert (node.trains, node.reason) == (False, "user")
    node.wait(290, replace(FREE, on_battery=True))
    assert node.reason == "user"
    node.wait(20, replace(FREE, on_battery=True))
    assert (node.trains, node.reason) == (False, "battery")
    node.wait(1)
    assert node.trains


def test_an_indefinite_pause_lasts_until_resume(harness: Build) -> None:
    node = harness()
    node.enforcer.pause(PauseCommand())
    node.time += timedelta(days=400)
    node.start()
    node.wait(5)
    assert (node.trains, node.enforcer.manners.until) == (False, "")
    assert "p2ptrain resume" in node.enforcer.manners.next
    assert node.enforcer.resume()
    assert node.trains
    assert not node.enforcer.resume()


def test_a_long_pause_unloads_the_trainer(harness: Build) -> None:
    node = harness()
    node.wait(60)
    node.enforcer.pause(PauseCommand())
    node.wait(9)
    assert not node.is_unloaded
    node.wait(2)
    assert node.is_unloaded
    node.enforcer.resume()
    assert not node.is_unloaded
    node.enforcer.pause(PauseCommand(stays_loaded=True))
    node.wait(60)
    assert not node.is_unloaded


def test_a_finished_trainer_stays_unloaded(harness: Build) -> None:
    node = harness()
    node.wait(60)
    node.is_done = True
    node.wait(11)
    assert node.is_unloaded
    node.enforcer.pause(PauseCommand())
    node.enforcer.resume()
    assert node.is_unloaded, "there is nothing to wake for"


def test_a_loading_trainer_is_unloaded_at_once(harness: Build) -> None:
    """It is autotuning on a GPU that a game may need."""
    node = harness()
    node.is_loading = True
    node.wait(5)
    assert not node.is_unloaded
    node.wait(1, replace(FREE, on_battery=True))
    assert node.is_unloaded


def test_another_program_on_the_gpu(harness: Build) -> None:
    """Training must not resume during a game's loading screens and menus."""
    node = harness()
    node.devices = (CARD,)
    alone, game = (
        replace(FREE, gpus=(replace(GPU, other=program, other_busy=busy),))
        for program, busy in (("", 0.1), ("game", 0.7))
    )
    node.wait(60, alone)
    node.wait(5, game)
    node.wait(60, alone)
    assert node.inputs == [], "brief use is ignored"
    node.wait(12, game)
    assert (node.trains, node.reason) == (False, "gpu_busy")
    assert "game" in node.enforcer.manners.sentence
    for _ in range(5):
        node.wait(60, alone)
        node.wait(10, game)
    assert len(node.inputs) == 1
    node.wait(122, alone)
    assert node.trains


@pytest.mark.parametrize(
    ("hottest", "least", "most"), [(70.0, 1.0, 1.0), (95.0, 0.6, 0.95), (130.0, 0.3, 0.65)]
)
def test_throttling_holds_the_temperature(harness: Build, hottest: float, least: float, most: float) -> None:
    """The GPU tends to `hottest` at full load, with a time constant of 30 s, in a room at 25 °C."""
    node = harness()
    node.devices = (CARD,)
    degrees, hottest_yet, late = 40.0, 0.0, []
    for second in range(1800):
        node.wait(1, replace(FREE, gpus=(replace(GPU, temperature_c=round(degrees)),)))
        degrees += (25 + (hottest - 25) * node.duty * node.trains - degrees) / 30
        hottest_yet = max(hottest_yet, degrees)
        if second > 900:
            late.append((degrees, node.duty))
    assert hottest_yet < 97
    assert max(heat for heat, _ in late) < 87
    assert least <= min(duty for _, duty in late) <= max(duty for _, duty in late) <= most


def test_a_device_that_stays_too_hot_pauses(harness: Build) -> None:
    node = harness("[limits]\ncpu_temperature = 70")
    hot, cool = (replace(FREE, cpu=CpuReading(temperature_c=degrees)) for degrees in (100.0, 65.0))
    node.wait(60, hot)
    assert (node.trains, node.reason) == (False, "thermal")
    node.wait(5, cool)
    assert not node.trains, "it has not cooled down enough to do much"
    node.wait(5, cool)
    assert node.trains


def test_the_temperature_of_an_unused_device_is_ignored(harness: Build) -> None:
    """While torch loads, it is not yet known that training will use a GPU."""
    node = harness("[limits]\ncpu_temperature = 70")
    hot = replace(FREE, cpu=CpuReading(temperature_c=90.0))
    node.wait(5, hot)
    assert node.duty < 1
    node.devices = (CARD,)
    node.wait(1, replace(hot, gpus=(GPU,)))
    assert (node.duty, node.reason) == (1.0, "")


class Faulty:
    """A driver that fails for some time."""

    def __init__(self, times: int) -> None:
        self.left, self.reads = times, 0

    def read(self, *_: object) -> Readings:
        self.reads += 1
        if self.reads <= self.left:
            raise OSError("no such device")
        return FREE


async def test_training_pauses_while_the_sensors_fail(
    harness: Build, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "POLL_EVERY_S", 0)
    node = harness()
    faulty = Faulty(module.MISSES_MAX)
    monkeypatch.setattr(node, "read", faulty.read)
    node.enforcer.start()
    async with asyncio.timeout(30):
        while faulty.reads <= module.MISSES_MAX + 1:
            await asyncio.sleep(0)
    await node.enforcer.close()
    assert [type(event) for event in node.inputs] == [inputs.Paused, inputs.Resumed]


def test_a_computer_stays_awake_while_it_has_work_and_is_on_mains(harness: Build) -> None:
    assert not harness().enforcer.keeps_awake
    node = harness("[when]\nkeep_awake = true\non_battery = true")
    node.wait(1, replace(FREE, asleep=""))
    assert node.enforcer.keeps_awake
    assert "kept awake" in [rule.seen for rule in node.enforcer.manners.rules]
    node.wait(1, replace(FREE, asleep="tool: denied"))
    assert node.trains
    assert "may fall asleep: tool: denied" in [rule.seen for rule in node.enforcer.manners.rules]
    node.wait(1, replace(FREE, on_battery=True))
    assert not node.enforcer.keeps_awake
    node.wait(1)
    node.enforcer.pause(PauseCommand())
    assert not node.enforcer.keeps_awake
    node.enforcer.resume()
    assert node.enforcer.keeps_awake
    node.is_done = True
    assert not node.enforcer.keeps_awake


def test_over_the_disk_limit_it_deletes_files_before_pausing(harness: Build) -> None:
    node = harness('[limits]\ndisk = "20GB"')
    much, less = replace(FREE, disk_used=21 * GB), replace(FREE, disk_used=19 * GB)
    node.wait(10, much)
    assert (node.thinned, node.trains) == (1, True)
    node.wait(60, less)
    assert node.trains
    node.wait(30, much)
    assert (node.thinned, node.trains, node.reason) == (2, False, "disk_full")
    assert "21.0 GB of 20.0 GB" in node.enforcer.manners.sentence
    node.wait(1, less)
    assert node.trains


def test_unchanged_state_is_not_written_again(harness: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    node, written = harness(), list[object]()
    monkeypatch.setattr("p2ptrain.system.durable.write", lambda _, kept: written.append(kept))

    async def scenario() -> None:
        node.enforcer.start()
        await asyncio.sleep(600)

    run(scenario())
    assert len(written) <= 1, "only the date is saved"


def test_a_hung_sensor_pauses_training_without_blocking_the_daemon(
    harness: Build, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hung thread must not block shutdown either."""
    node, hangs = harness(), threading.Event()
    monkeypatch.setattr(node, "read", lambda *_: hangs.wait(30.0), raising=False)
    for name in ("LATE_S", "POLL_EVERY_S"):
        monkeypatch.setattr(module, name, 0.01)

    async def scenario() -> None:
        node.enforcer.start()
        async with asyncio.timeout(5.0):
            while node.trains:
                await asyncio.sleep(0.01)

    asyncio.run(scenario())
    assert isinstance(node.inputs[-1], inputs.Paused)
    assert [thread.name for thread in threading.enumerate() if thread.name.startswith("asyncio")] == []


def test_daily_traffic_is_counted_across_restarts(harness: Build) -> None:
    node = harness('[limits]\nper_day = "20GB"', hour=22)
    node.moved = (9 * GB, 4 * GB)

    async def scenario() -> None:
        node.enforcer.start()
        await asyncio.sleep(61)  # then it is on disk

    run(scenario())
    node.moved = (0, 0)
    node.start()
    node.wait(1)
    assert node.trains
    node.moved = (7 * GB, 0)
    node.wait(1)
    assert (node.trains, node.reason, node.caps[2]) == (False, "quota", True)
    assert node.enforcer.line.today == node.enforcer.line.month == 20 * GB
    assert node.enforcer.manners.next == "resumes at 00:00"
    node.time += timedelta(hours=2)
    node.wait(1)
    assert (node.trains, node.caps[2]) == (True, False)
    assert (node.enforcer.line.today, node.enforcer.line.month) == (0, 20 * GB)


def test_peers_are_served_unless_the_network_forbids_it(harness: Build) -> None:
    node = harness()
    node.wait(1, replace(FREE, on_battery=True))
    assert (node.trains, node.caps[2]) == (False, False)
    node.wait(1, replace(FREE, metered=True))
    assert (node.trains, node.caps[2]) == (False, True)


def test_transfer_rates_are_measured(harness: Build) -> None:
    node = harness()
    for second in range(20):
        node.moved = (second * 1000, second * 3000)
        node.wait(1)
    assert (node.enforcer.line.up, node.enforcer.line.down) == (1000, 3000)


def test_limits_reach_a_new_trainer_and_changes_apply_at_once(harness: Build) -> None:
    node = harness("[limits]\nduty = 0.5")
    node.wait(3)
    assert node.sent == [messages.SetLimits(duty=0.5)]
    node.pid = 8
    node.wait(3)
    assert node.sent == 2 * [messages.SetLimits(duty=0.5)]
    node.enforcer.configure(read_config(b'[limits]\nduty = 0.9\ngpu_memory = "1GB"', "here"))
    assert node.sent[-1] == messages.SetLimits(duty=0.9, gpu_memory=GB)


def test_the_strictest_reason_is_given(harness: Build) -> None:
    node = harness('[when]\nhours = ["23:00-07:00"]')
    both = replace(FREE, on_battery=True, screen_idle_s=0.0)
    node.wait(1, both)
    assert node.reason == "schedule"
    assert node.enforcer.manners.next == "", "the end of battery use is unknown"
    node.enforcer.pause(PauseCommand())
    assert node.reason == "user"


def test_a_damaged_state_file_is_ignored(harness: Build, tmp_path: Path) -> None:
    (tmp_path / "manners.json").write_bytes(b'{"pause": \xff')
    assert harness().trains


def test_the_gpu_is_not_polled_while_paused_on_battery(harness: Build) -> None:
    node = harness()
    node.devices, node.pid = (CARD,), None

    async def scenario() -> None:
        node.readings = replace(FREE, gpus=(replace(GPU, other="game", other_busy=0.9),))
        node.enforcer.start()
        await asyncio.sleep(20)
        assert (node.reason, node.query.gpus) == ("gpu_busy", (CARD,)), "to see the game end"
        node.readings = replace(FREE, on_battery=True)
        await asyncio.sleep(3)
        assert node.query.gpus == ()

    run(scenario())


def test_a_months_traffic_pauses_until_the_next_month(harness: Build) -> None:
    node = harness('[limits]\nper_month = "20GB"', hour=22)
    for day, trains in ((1, True), (2, False)):
        node.moved = (6 * GB * day, 5 * GB * day)
        node.wait(1)
        assert (node.trains, node.caps[2]) == (trains, not trains)
        node.time += timedelta(days=1)
    assert "-01" in node.enforcer.manners.next
    node.time += timedelta(days=31)
    node.wait(1)
    assert node.trains


@pytest.mark.parametrize("limit", ['budget = "4GB"', 'per_day = "8GB"', 'per_month = "8GB"'])
def test_the_rounds_learn_what_is_left_to_send_also_after_a_restart(harness: Build, limit: str) -> None:
    node, left = harness(f"[limits]\n{limit}", hour=12), []
    for moved in (3 * GB, GB):
        node.enforcer.meters_traffic = True
        node.moved = (moved, moved)
        node.wait(1)
        meter = [one for one in node.inputs if isinstance(one, inputs.Metered)][-1]
        left.append((meter.day_bytes, meter.left_bytes, node.caps[2]))
        run(node.enforcer.close())
        node.start()
    assert left == [(4 * GB, GB, False), (4 * GB, 0, True)]
