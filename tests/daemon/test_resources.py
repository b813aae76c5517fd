"""Every resource rule and its enforcement, in virtual time."""

import asyncio
import threading
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from math import inf
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.control.api import PauseCommand
from p2ptrain.daemon.config import read_config
from p2ptrain.daemon.resources import enforcer as module
from p2ptrain.daemon.resources.enforcer import ResourceEnforcer
from p2ptrain.daemon.resources.readings import CpuReading, GpuReading, Readings
from p2ptrain.daemon.resources.sensors import SensorQuery
from p2ptrain.protocol import inputs
from p2ptrain.protocol.inputs import Input
from p2ptrain.trainer.process import messages
from tests.net.virtual import run

FREE = Readings(screen_idle_s=3600.0, terminal_idle_s=inf, on_battery=False, charge=1.0, metered=False)
CARD = messages.DeviceInfo("cuda:0", "RTX 3060", "GPU-1")
GPU = GpuReading("cuda:0", "RTX 3060", busy=0.9, temperature_c=60.0, other="", other_busy=0.0)
GB = 10**9


class House:
    """An enforcer with a fake clock, sensors, trainer and transport."""

    pid = 7
    devices: tuple[messages.DeviceInfo, ...] = ()
    rests = is_loading = is_done = False
    thinned = 0
    readings = FREE

    def __init__(self, folder: Path, settings: str, time: datetime) -> None:
        self.time, self.at = time, 0.0
        self.file, self.settings = folder / "manners.json", settings
        self.inputs: list[Input] = []
        self.told: list[messages.Command] = []
        self.moved = (0, 0)
        self.caps: tuple[float, float, bool] = (0.0, 0.0, False)
        self.start()

    def start(self) -> None:
        """Start the daemon, again perhaps."""
        config, feed = read_config(self.settings.encode(), "here"), self.inputs.append
        done, thin = lambda: self.is_done, self.make_room
        self.enforcer = ResourceEnforcer(config, self.file, self, feed, self, self, done, thin)  # type: ignore[arg-type]
        self.enforcer.enforce()

    def make_room(self) -> None:
        self.thinned += 1

    def read(self, query: SensorQuery, now: float) -> Readings:
        self.query = query
        return self.readings

    def send(self, command: messages.Command) -> None:
        self.told.append(command)

    def unload(self) -> None:
        self.rests = True

    def wake(self) -> None:
        self.rests = False

    def bound(self, up: float, down: float, *, is_blocked: bool) -> None:
        self.caps = up, down, is_blocked

    def wait(self, seconds: float, readings: Readings = FREE) -> None:
        """Let time pass."""
        for _ in range(max(1, round(seconds))):
            self.time += timedelta(seconds=1)
            self.at += 1
            self.enforcer.update(readings, self.at)

    @property
    def works(self) -> bool:
        """Whether the node was told so last."""
        told = [one for one in self.inputs if not isinstance(one, inputs.Budgeted)]
        return not told or isinstance(told[-1], inputs.Resumed)

    @property
    def reason(self) -> str:
        """Why it does not, or does less."""
        return self.enforcer.manners.reason

    @property
    def duty(self) -> float:
        """What the trainer was told last."""
        return next(told.duty for told in reversed(self.told) if isinstance(told, messages.SetLimits))


Build = Callable[..., House]


@pytest.fixture
def house(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Build:
    """Build a house; it begins on a Monday, at that hour of local time."""

    def build(settings: str = "", hour: int = 12) -> House:
        local = datetime(2026, 12, 14, hour)
        made = House.__new__(House)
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
    house: Build, settings: str, change: dict[str, Any], reason: str, words: str
) -> None:
    home = house(settings)
    home.wait(5)
    assert home.works
    home.wait(1, replace(FREE, **change))
    assert not home.works
    assert home.reason == reason
    assert words in home.enforcer.manners.sentence
    stop = home.inputs[-1]
    assert isinstance(stop, inputs.Paused)
    assert stop.reason == home.enforcer.manners.sentence
    home.wait(30, replace(FREE, **change))
    assert len(home.inputs) == 1, "it is said once"
    home.wait(1)
    assert home.works
    assert home.reason == ""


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
    house: Build, settings: str, change: dict[str, Any]
) -> None:
    home = house(settings)
    home.wait(5, replace(FREE, **change))
    assert home.works
    assert (home.reason, home.duty) == ("", 1.0)


def test_unknown_readings_are_reported_and_restrict_nothing(house: Build) -> None:
    home = house('[when]\nidle = "10m"\n[limits]\ncpu_temperature = 80')
    home.devices = (CARD,)
    unknown = Readings(running=None, gpus=(GpuReading("cuda:0", "RTX 3060"),))
    home.wait(600, unknown)
    assert home.works
    rules = home.enforcer.manners.rules
    assert {rule.reason for rule in rules} == {"battery", "metered", "in_use", "gpu_busy", "thermal"}
    assert {rule.verdict for rule in rules} == {"unknown"}


def test_training_is_throttled_while_the_computer_is_in_use(house: Build) -> None:
    home = house(
        '[limits]\nduty = 0.8\nupload = "2MB/s"\n[limits.in_use]\nduty = 0.3\nupload = "500kB/s"\nthreads = 2'
    )
    home.wait(1)
    assert (home.duty, home.caps) == (0.8, (2e6, 0.0, False))
    home.wait(1, replace(FREE, screen_idle_s=3.0))
    assert home.told[-1] == messages.SetLimits(duty=0.3, threads=2)
    assert home.caps == (5e5, 0.0, False)
    assert (home.works, home.reason) == (True, "in_use")
    home.wait(1, replace(FREE, screen_idle_s=61.0))
    assert (home.duty, home.caps) == (0.8, (2e6, 0.0, False))


def test_hours(house: Build) -> None:
    """A whole week, minute by minute."""
    home = house('[when]\nhours = ["mon-fri 23:00-07:00", "sat-sun"]', hour=0)
    for _ in range(7 * 24 * 60):
        home.time += timedelta(minutes=1)
        home.enforcer.enforce()
        local = home.time.astimezone()
        night = local.hour >= 23 and local.weekday() < 5
        morning = local.hour < 7 and 1 <= local.weekday() <= 5
        assert home.works == (night or morning or local.weekday() >= 5), local


def test_hours_say_when_they_change(house: Build) -> None:
    home = house('[when]\nhours = ["23:00-07:00"]')
    manners = home.enforcer.manners
    assert (manners.reason, manners.next) == ("schedule", "resumes at 23:00")
    assert datetime.fromisoformat(manners.until).astimezone().hour == 23
    home.time += timedelta(hours=12)
    home.enforcer.enforce()
    assert (home.enforcer.manners.reason, home.enforcer.manners.next) == ("", "pauses at 07:00")


def test_a_pause_past_the_schedule_resumes_in_the_next_period(house: Build) -> None:
    home = house('[when]\nhours = ["08:00-14:00"]')
    home.enforcer.pause(PauseCommand(seconds=3 * 3600))
    assert home.enforcer.manners.next == "resumes at 08:00"
    home.enforcer.pause(PauseCommand(seconds=3 * 86400))
    assert home.enforcer.manners.next == "resumes at 12:00 on Thursday"


def test_a_timed_pause_returns_to_the_rules(house: Build) -> None:
    home = house()
    until = home.enforcer.pause(PauseCommand(seconds=900))
    assert until == home.time + timedelta(minutes=15)
    home.wait(600)
    home.start()  # a restart does not end it
    assert (home.works, home.reason) == (False, "user")
    home.wait(290, replace(FREE, on_battery=True))
    assert home.reason == "user"
    home.wait(20, replace(FREE, on_battery=True))
    assert (home.works, home.reason) == (False, "battery")
    home.wait(1)
    assert home.works


def test_an_indefinite_pause_lasts_until_resume(house: Build) -> None:
    home = house()
    home.enforcer.pause(PauseCommand())
    home.time += timedelta(days=400)
    home.start()
    home.wait(5)
    assert (home.works, home.enforcer.manners.until) == (False, "")
    assert "p2ptrain resume" in home.enforcer.manners.next
    assert home.enforcer.resume()
    assert home.works
    assert not home.enforcer.resume()


def test_a_long_pause_gives_memory_back(house: Build) -> None:
    home = house()
    home.wait(60)
    home.enforcer.pause(PauseCommand())
    home.wait(9)
    assert not home.rests
    home.wait(2)
    assert home.rests
    home.enforcer.resume()
    assert not home.rests
    home.enforcer.pause(PauseCommand(stays_loaded=True))
    home.wait(60)
    assert not home.rests


def test_a_finished_trainer_stays_unloaded(house: Build) -> None:
    home = house()
    home.wait(60)
    home.is_done = True
    home.wait(11)
    assert home.rests
    home.enforcer.pause(PauseCommand())
    home.enforcer.resume()
    assert home.rests, "there is nothing to wake for"


def test_a_trainer_that_still_loads_does_not_finish_that_first(house: Build) -> None:
    """It is autotuning on a GPU that a game may need."""
    home = house()
    home.is_loading = True
    home.wait(5)
    assert not home.rests
    home.wait(1, replace(FREE, on_battery=True))
    assert home.rests


def test_another_program_on_the_gpu(house: Build) -> None:
    """A game loads for a minute, and shows a menu: that is no reason to begin in between."""
    home = house()
    home.devices = (CARD,)
    alone, game = (
        replace(FREE, gpus=(replace(GPU, other=who, other_busy=busy),))
        for who, busy in (("", 0.1), ("game", 0.7))
    )
    home.wait(60, alone)
    home.wait(5, game)
    home.wait(60, alone)
    assert home.inputs == [], "a moment is nothing"
    home.wait(12, game)
    assert (home.works, home.reason) == (False, "gpu_busy")
    assert "game" in home.enforcer.manners.sentence
    for _ in range(5):
        home.wait(60, alone)
        home.wait(10, game)
    assert len(home.inputs) == 1
    home.wait(122, alone)
    assert home.works


@pytest.mark.parametrize(
    ("hottest", "least", "most"), [(70.0, 1.0, 1.0), (95.0, 0.6, 0.95), (130.0, 0.3, 0.65)]
)
def test_throttling_holds_the_temperature(house: Build, hottest: float, least: float, most: float) -> None:
    """A card that would get so hot at full work, with a time constant of 30 s, in a room of 25 °C."""
    home = house()
    home.devices = (CARD,)
    degrees, hottest_yet, late = 40.0, 0.0, []
    for second in range(1800):
        home.wait(1, replace(FREE, gpus=(replace(GPU, temperature_c=round(degrees)),)))
        degrees += (25 + (hottest - 25) * home.duty * home.works - degrees) / 30
        hottest_yet = max(hottest_yet, degrees)
        if second > 900:
            late.append((degrees, home.duty))
    assert hottest_yet < 97
    assert max(heat for heat, _ in late) < 87
    assert least <= min(duty for _, duty in late) <= max(duty for _, duty in late) <= most


def test_a_device_that_stays_too_hot_pauses(house: Build) -> None:
    home = house("[limits]\ncpu_temperature = 70")
    hot, cool = (replace(FREE, cpu=CpuReading(temperature_c=degrees)) for degrees in (100.0, 65.0))
    home.wait(60, hot)
    assert (home.works, home.reason) == (False, "thermal")
    home.wait(5, cool)
    assert not home.works, "it has not cooled down enough to do much"
    home.wait(5, cool)
    assert home.works


def test_the_temperature_of_an_unused_device_is_ignored(house: Build) -> None:
    """While torch loads, it is not yet known that training will use a GPU."""
    home = house("[limits]\ncpu_temperature = 70")
    hot = replace(FREE, cpu=CpuReading(temperature_c=90.0))
    home.wait(5, hot)
    assert home.duty < 1
    home.devices = (CARD,)
    home.wait(1, replace(hot, gpus=(GPU,)))
    assert (home.duty, home.reason) == (1.0, "")


class Faulty:
    """A driver that fails for some time."""

    def __init__(self, times: int) -> None:
        self.left, self.looks = times, 0

    def read(self, *_: object) -> Readings:
        self.looks += 1
        if self.looks <= self.left:
            raise OSError("no such device")
        return FREE


async def test_training_pauses_while_the_sensors_fail(house: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "POLL_EVERY_S", 0)
    home = house()
    faulty = Faulty(module.MISSES_MAX)
    monkeypatch.setattr(home, "read", faulty.read)
    home.enforcer.start()
    async with asyncio.timeout(30):
        while faulty.looks <= module.MISSES_MAX + 1:
            await asyncio.sleep(0)
    await home.enforcer.close()
    assert [type(event) for event in home.inputs] == [inputs.Paused, inputs.Resumed]


def test_a_computer_stays_awake_while_it_has_work_and_is_on_mains(house: Build) -> None:
    assert not house().enforcer.keeps_awake
    home = house("[when]\nkeep_awake = true\non_battery = true")
    home.wait(1, replace(FREE, asleep=""))
    assert home.enforcer.keeps_awake
    assert "kept awake" in [rule.seen for rule in home.enforcer.manners.rules]
    home.wait(1, replace(FREE, asleep="tool: denied"))
    assert home.works
    assert "may fall asleep: tool: denied" in [rule.seen for rule in home.enforcer.manners.rules]
    home.wait(1, replace(FREE, on_battery=True))
    assert not home.enforcer.keeps_awake
    home.wait(1)
    home.enforcer.pause(PauseCommand())
    assert not home.enforcer.keeps_awake
    home.enforcer.resume()
    assert home.enforcer.keeps_awake
    home.is_done = True
    assert not home.enforcer.keeps_awake


def test_over_the_disk_limit_it_deletes_files_before_pausing(house: Build) -> None:
    home = house('[limits]\ndisk = "20GB"')
    much, less = replace(FREE, disk_used=21 * GB), replace(FREE, disk_used=19 * GB)
    home.wait(10, much)
    assert (home.thinned, home.works) == (1, True)
    home.wait(60, less)
    assert home.works
    home.wait(30, much)
    assert (home.thinned, home.works, home.reason) == (2, False, "disk_full")
    assert "21.0 GB of 20.0 GB" in home.enforcer.manners.sentence
    home.wait(1, less)
    assert home.works


def test_unchanged_state_is_not_written_again(house: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    home, written = house(), list[object]()
    monkeypatch.setattr(module, "write_private", lambda _, kept: written.append(kept))

    async def live() -> None:
        home.enforcer.start()
        await asyncio.sleep(600)

    run(live())
    assert len(written) <= 1, "the day, once"


def test_a_driver_that_hangs_stops_the_work_but_not_the_daemon(
    house: Build, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hung thread must not block shutdown either."""
    home, hangs = house(), threading.Event()
    monkeypatch.setattr(home, "read", lambda *_: hangs.wait(30.0), raising=False)
    for name in ("LATE_S", "POLL_EVERY_S"):
        monkeypatch.setattr(module, name, 0.01)

    async def live() -> None:
        home.enforcer.start()
        async with asyncio.timeout(5.0):
            while home.works:
                await asyncio.sleep(0.01)

    asyncio.run(live())
    assert isinstance(home.inputs[-1], inputs.Paused)
    assert [thread.name for thread in threading.enumerate() if thread.name.startswith("asyncio")] == []


def test_traffic_of_a_day_is_counted_over_restarts(house: Build) -> None:
    home = house('[limits]\nper_day = "20GB"', hour=22)
    home.moved = (9 * GB, 4 * GB)

    async def live() -> None:
        home.enforcer.start()
        await asyncio.sleep(61)  # then it is on disk

    run(live())
    home.moved = (0, 0)
    home.start()
    home.wait(1)
    assert home.works
    home.moved = (7 * GB, 0)
    home.wait(1)
    assert (home.works, home.reason, home.caps[2]) == (False, "quota", True)
    assert home.enforcer.line.today == home.enforcer.line.month == 20 * GB
    assert home.enforcer.manners.next == "resumes at 00:00"
    home.time += timedelta(hours=2)
    home.wait(1)
    assert (home.works, home.caps[2]) == (True, False)
    assert (home.enforcer.line.today, home.enforcer.line.month) == (0, 20 * GB)


def test_peers_are_served_unless_the_network_forbids_it(house: Build) -> None:
    home = house()
    home.wait(1, replace(FREE, on_battery=True))
    assert (home.works, home.caps[2]) == (False, False)
    home.wait(1, replace(FREE, metered=True))
    assert (home.works, home.caps[2]) == (False, True)


def test_transfer_rates_are_measured(house: Build) -> None:
    home = house()
    for second in range(20):
        home.moved = (second * 1000, second * 3000)
        home.wait(1)
    assert (home.enforcer.line.up, home.enforcer.line.down) == (1000, 3000)


def test_limits_reach_a_new_trainer_and_changes_apply_at_once(house: Build) -> None:
    home = house("[limits]\nduty = 0.5")
    home.wait(3)
    assert home.told == [messages.SetLimits(duty=0.5)]
    home.pid = 8
    home.wait(3)
    assert home.told == 2 * [messages.SetLimits(duty=0.5)]
    home.enforcer.configure(read_config(b'[limits]\nduty = 0.9\ngpu_memory = "1GB"', "here"))
    assert home.told[-1] == messages.SetLimits(duty=0.9, gpu_memory=GB)


def test_the_strictest_reason_is_given(house: Build) -> None:
    home = house('[when]\nhours = ["23:00-07:00"]')
    both = replace(FREE, on_battery=True, screen_idle_s=0.0)
    home.wait(1, both)
    assert home.reason == "schedule"
    assert home.enforcer.manners.next == "", "nobody knows when the battery rests"
    home.enforcer.pause(PauseCommand())
    assert home.reason == "user"


def test_a_damaged_state_file_is_ignored(house: Build, tmp_path: Path) -> None:
    (tmp_path / "manners.json").write_bytes(b'{"pause": \xff')
    assert house().works


def test_the_gpu_is_not_polled_while_paused_on_battery(house: Build) -> None:
    home = house()
    home.devices, home.pid = (CARD,), None

    async def live() -> None:
        home.readings = replace(FREE, gpus=(replace(GPU, other="game", other_busy=0.9),))
        home.enforcer.start()
        await asyncio.sleep(20)
        assert (home.reason, home.query.gpus) == ("gpu_busy", (CARD,)), "to see the game end"
        home.readings = replace(FREE, on_battery=True)
        await asyncio.sleep(3)
        assert home.query.gpus == ()

    run(live())
