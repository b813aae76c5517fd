"""Every rule of the owner's in virtual time: what is seen, what is said, and who obeys."""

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
from p2ptrain.protocol import inputs
from p2ptrain.protocol.inputs import Input
from p2ptrain.trainer.process import messages
from tests.net.virtual import run

FREE = Readings(screen_idle_s=3600.0, terminal_idle_s=inf, on_battery=False, charge=1.0, metered=False)
CARD = messages.DeviceInfo("cuda:0", "RTX 3060", "GPU-1")
GPU = GpuReading("cuda:0", "RTX 3060", busy=0.9, temperature_c=60.0, other="", other_busy=0.0)
GB = 10**9


class House:
    """A governor, its clock, and those who obey."""

    pid = 7
    devices: tuple[messages.DeviceInfo, ...] = ()
    rests = is_loading = is_done = False
    thinned = 0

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
        self.governor = ResourceEnforcer(config, self.file, self, feed, self, self, done, thin)  # type: ignore[arg-type]
        self.governor.rule()

    def make_room(self) -> None:
        self.thinned += 1

    def read(self, *_: object) -> Readings:
        return FREE

    def send(self, command: messages.Command) -> None:
        self.told.append(command)

    def rest(self) -> None:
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
            self.governor.see(readings, self.at)

    @property
    def works(self) -> bool:
        """Whether the node was told so last."""
        told = [one for one in self.inputs if not isinstance(one, inputs.Budgeted)]
        return not told or isinstance(told[-1], inputs.Resumed)

    @property
    def reason(self) -> str:
        """Why it does not, or does less."""
        return self.governor.manners.reason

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
        ("", {"metered": True}, "metered", "byte"),
        ('[when]\nidle = "10m"', {"screen_idle_s": 5.0}, "in_use", "when nobody has for 10 m"),
        ('[when]\nidle = "10m"', {"terminal_idle_s": 60.0}, "in_use", "somebody uses"),
        ('[when]\nnot_while = ["game.exe"]', {"running": ("game.exe",)}, "app_running", "game.exe runs"),
        ("", {"disk_free": 10**8}, "disk_full", "100 MB free"),
    ],
)
def test_a_rule_stops_the_work_at_once_says_why_and_lets_it_go_on(
    house: Build, settings: str, change: dict[str, Any], reason: str, words: str
) -> None:
    home = house(settings)
    home.wait(5)
    assert home.works
    home.wait(1, replace(FREE, **change))
    assert not home.works
    assert home.reason == reason
    assert words in home.governor.manners.sentence
    stop = home.inputs[-1]
    assert isinstance(stop, inputs.Paused)
    assert stop.reason == home.governor.manners.sentence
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
def test_what_the_owner_allows_holds_nothing_back(
    house: Build, settings: str, change: dict[str, Any]
) -> None:
    home = house(settings)
    home.wait(5, replace(FREE, **change))
    assert home.works
    assert (home.reason, home.duty) == ("", 1.0)


def test_what_a_computer_does_not_say_stops_nothing_and_is_said(house: Build) -> None:
    home = house('[when]\nidle = "10m"\n[limits]\ncpu_temperature = 80')
    home.devices = (CARD,)
    unknown = Readings(running=None, gpus=(GpuReading("cuda:0", "RTX 3060"),))
    home.wait(600, unknown)
    assert home.works
    rules = home.governor.manners.rules
    assert {rule.reason for rule in rules} == {"battery", "metered", "in_use", "gpu_busy", "thermal"}
    assert {rule.verdict for rule in rules} == {"unknown"}


def test_it_works_less_while_somebody_sits_there(house: Build) -> None:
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
        home.governor.rule()
        local = home.time.astimezone()
        night = local.hour >= 23 and local.weekday() < 5
        morning = local.hour < 7 and 1 <= local.weekday() <= 5
        assert home.works == (night or morning or local.weekday() >= 5), local


def test_hours_say_when_they_change(house: Build) -> None:
    home = house('[when]\nhours = ["23:00-07:00"]')
    manners = home.governor.manners
    assert (manners.reason, manners.next) == ("schedule", "goes on at 23:00")
    assert datetime.fromisoformat(manners.until).astimezone().hour == 23
    home.time += timedelta(hours=12)
    home.governor.rule()
    assert (home.governor.manners.reason, home.governor.manners.next) == ("", "pauses at 07:00")


def test_who_pauses_beyond_the_hours_is_told_when_the_next_ones_begin(house: Build) -> None:
    home = house('[when]\nhours = ["08:00-14:00"]')
    home.governor.pause(PauseCommand(seconds=3 * 3600))
    assert home.governor.manners.next == "goes on at 08:00"
    home.governor.pause(PauseCommand(seconds=3 * 86400))
    assert home.governor.manners.next == "goes on at 12:00 on Thursday"


def test_a_timed_pause_returns_to_the_rules(house: Build) -> None:
    home = house()
    until = home.governor.pause(PauseCommand(seconds=900))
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


def test_a_pause_without_an_end_ends_by_its_owner_only(house: Build) -> None:
    home = house()
    home.governor.pause(PauseCommand())
    home.time += timedelta(days=400)
    home.start()
    home.wait(5)
    assert (home.works, home.governor.manners.until) == (False, "")
    assert home.governor.manners.next == "`p2ptrain resume` goes on"
    assert home.governor.resume()
    assert home.works
    assert not home.governor.resume()


def test_a_long_pause_gives_memory_back(house: Build) -> None:
    home = house()
    home.wait(60)
    home.governor.pause(PauseCommand())
    home.wait(9)
    assert not home.rests
    home.wait(2)
    assert home.rests
    home.governor.resume()
    assert not home.rests
    home.governor.pause(PauseCommand(stays_loaded=True))
    home.wait(60)
    assert not home.rests


def test_who_is_done_gives_memory_back_for_good(house: Build) -> None:
    home = house()
    home.wait(60)
    home.is_done = True
    home.wait(11)
    assert home.rests
    home.governor.pause(PauseCommand())
    home.governor.resume()
    assert home.rests, "there is nothing to wake for"


def test_a_trainer_that_still_loads_does_not_finish_that_first(house: Build) -> None:
    """It tries how the net is fastest, on a GPU that a game wants."""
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
    assert "game uses the GPU" in home.governor.manners.sentence
    for _ in range(5):
        home.wait(60, alone)
        home.wait(10, game)
    assert len(home.inputs) == 1
    home.wait(122, alone)
    assert home.works


@pytest.mark.parametrize(
    ("hottest", "least", "most"), [(70.0, 1.0, 1.0), (95.0, 0.6, 0.95), (130.0, 0.3, 0.65)]
)
def test_heat_is_held_by_working_less(house: Build, hottest: float, least: float, most: float) -> None:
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


def test_what_stays_too_hot_rests(house: Build) -> None:
    home = house("[limits]\ncpu_temperature = 70")
    hot, cool = (replace(FREE, cpu=CpuReading(temperature_c=degrees)) for degrees in (100.0, 65.0))
    home.wait(60, hot)
    assert (home.works, home.reason) == (False, "thermal")
    home.wait(5, cool)
    assert not home.works, "it has not cooled down enough to do much"
    home.wait(5, cool)
    assert home.works


def test_the_heat_of_what_does_not_train_holds_nothing_back(house: Build) -> None:
    """While torch is loaded nobody knows yet that it will train on a GPU."""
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


async def test_without_eyes_nothing_works_until_they_are_back(
    house: Build, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "POLL_EVERY_S", 0)
    home = house()
    faulty = home.governor._senses = Faulty(module.MISSES_MAX)
    home.governor.start()
    async with asyncio.timeout(30):
        while faulty.looks <= module.MISSES_MAX + 1:
            await asyncio.sleep(0)
    await home.governor.close()
    assert [type(event) for event in home.inputs] == [inputs.Paused, inputs.Resumed]


def test_a_computer_stays_awake_while_it_has_work_and_is_on_mains(house: Build) -> None:
    assert not house().governor.keeps_awake
    home = house("[when]\nkeep_awake = true\non_battery = true")
    home.wait(1, replace(FREE, asleep=""))
    assert home.governor.keeps_awake
    assert "kept awake" in [rule.seen for rule in home.governor.manners.rules]
    home.wait(1, replace(FREE, asleep="tool: denied"))
    assert home.works
    assert "it may fall asleep: tool: denied" in [rule.seen for rule in home.governor.manners.rules]
    home.wait(1, replace(FREE, on_battery=True))
    assert not home.governor.keeps_awake
    home.wait(1)
    home.governor.pause(PauseCommand())
    assert not home.governor.keeps_awake
    home.governor.resume()
    assert home.governor.keeps_awake
    home.is_done = True
    assert not home.governor.keeps_awake


def test_above_its_quota_it_makes_room_first_and_rests_if_that_does_not_help(house: Build) -> None:
    home = house('[limits]\ndisk = "20GB"')
    much, less = replace(FREE, disk_used=21 * GB), replace(FREE, disk_used=19 * GB)
    home.wait(10, much)
    assert (home.thinned, home.works) == (1, True)
    home.wait(60, less)
    assert home.works
    home.wait(30, much)
    assert (home.thinned, home.works, home.reason) == (2, False, "disk_full")
    assert "21.0 GB of 20.0 GB" in home.governor.manners.sentence
    home.wait(1, less)
    assert home.works


def test_a_disk_may_rest_while_nothing_travels(house: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    home, written = house(), list[object]()
    monkeypatch.setattr(module, "save", lambda _, kept: written.append(kept))

    async def live() -> None:
        home.governor.start()
        await asyncio.sleep(600)

    run(live())
    assert len(written) <= 1, "the day, once"


def test_a_driver_that_hangs_stops_the_work_but_not_the_daemon(
    house: Build, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without eyes no rule can be kept; and a thread that never comes back may hold up nobody at the end."""
    home, hangs = house(), threading.Event()
    monkeypatch.setattr(home, "read", lambda *_: hangs.wait(30.0), raising=False)
    for name in ("LATE_S", "LOOK_EVERY_S"):
        monkeypatch.setattr(module, name, 0.01)

    async def live() -> None:
        home.governor.start()
        async with asyncio.timeout(5.0):
            while home.works:
                await asyncio.sleep(0.01)

    asyncio.run(live())
    assert home.inputs[-1] == inputs.Paused("the rules cannot be watched", "`p2ptrain logs` says why")
    assert [thread.name for thread in threading.enumerate() if thread.name.startswith("asyncio")] == []


def test_traffic_of_a_day_is_counted_over_restarts(house: Build) -> None:
    home = house('[limits]\nper_day = "20GB"', hour=22)
    home.moved = (9 * GB, 4 * GB)

    async def live() -> None:
        home.governor.start()
        await asyncio.sleep(61)  # then it is on disk

    run(live())
    home.moved = (0, 0)
    home.start()
    home.wait(1)
    assert home.works
    home.moved = (7 * GB, 0)
    home.wait(1)
    assert (home.works, home.reason, home.caps[2]) == (False, "quota", True)
    assert home.governor.line.today == home.governor.line.month == 20 * GB
    assert home.governor.manners.next == "goes on at 00:00"
    home.time += timedelta(hours=2)
    home.wait(1)
    assert (home.works, home.caps[2]) == (True, False)
    assert (home.governor.line.today, home.governor.line.month) == (0, 20 * GB)


def test_peers_are_served_unless_the_network_forbids_it(house: Build) -> None:
    home = house()
    home.wait(1, replace(FREE, on_battery=True))
    assert (home.works, home.caps[2]) == (False, False)
    home.wait(1, replace(FREE, metered=True))
    assert (home.works, home.caps[2]) == (False, True)


def test_the_line_is_measured(house: Build) -> None:
    home = house()
    for second in range(20):
        home.moved = (second * 1000, second * 3000)
        home.wait(1)
    assert (home.governor.line.up, home.governor.line.down) == (1000, 3000)


def test_a_new_trainer_is_told_too_and_new_settings_count_at_once(house: Build) -> None:
    home = house("[limits]\nduty = 0.5")
    home.wait(3)
    assert home.told == [messages.SetLimits(duty=0.5)]
    home.pid = 8
    home.wait(3)
    assert home.told == 2 * [messages.SetLimits(duty=0.5)]
    home.governor.configure(read_config(b'[limits]\nduty = 0.9\ngpu_memory = "1GB"', "here"))
    assert home.told[-1] == messages.SetLimits(duty=0.9, gpu_memory=GB)


def test_the_strictest_reason_is_given(house: Build) -> None:
    home = house('[when]\nhours = ["23:00-07:00"]')
    both = replace(FREE, on_battery=True, screen_idle_s=0.0)
    home.wait(1, both)
    assert home.reason == "schedule"
    assert home.governor.manners.next == "", "nobody knows when the battery rests"
    home.governor.pause(PauseCommand())
    assert home.reason == "user"


def test_a_damaged_file_is_none(house: Build, tmp_path: Path) -> None:
    (tmp_path / "manners.json").write_bytes(b'{"pause": \xff')
    assert house().works


def test_a_gpu_is_not_asked_while_the_laptop_rests_on_its_battery(house: Build) -> None:
    home = house()
    home.devices, home.pid = (CARD,), None
    home.wait(20, replace(FREE, gpus=(replace(GPU, other="game", other_busy=0.9),)))
    assert home.governor._gpus() == (CARD,), "else the end of the game would not be seen"
    home.wait(1, replace(FREE, on_battery=True))
    assert home.governor._gpus() == ()
