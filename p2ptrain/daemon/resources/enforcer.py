"""Has the daemon obey its owner's rules: looks at the computer every second, and says what may be done.

What front ends are shown of the computer and its limits.

What the governor remembers over restarts: the owner's pause, and the traffic of the day and the month.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path
from threading import Lock
from typing import Protocol

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.control.api import DeviceView, DiskView, LineView, Manners, PauseCommand
from p2ptrain.daemon.config import Config, Limits
from p2ptrain.daemon.logs import logger
from p2ptrain.daemon.resources.policy import Pause, Ruling, Situation, judge
from p2ptrain.daemon.resources.readings import Readings
from p2ptrain.daemon.resources.sensors import Wanted
from p2ptrain.daemon.resources.state import Lasting
from p2ptrain.daemon.runtime import Loose, now
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import write_private
from p2ptrain.protocol import inputs
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategy.pacing import PER_DAY
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.messages import Device


class Traffic(Struct, frozen=True):
    """Bytes sent and received on that day, and in its month. day: local, `2026-12-18`."""

    day: str = ""
    today: int = 0
    month: int = 0

    def plus(self, count: int, time: datetime) -> "Traffic":
        """Count bytes that travelled until then."""
        day = f"{time:%Y-%m-%d}"
        today = self.today if day == self.day else 0
        month = self.month if day[:7] == self.day[:7] else 0
        return Traffic(day, today + count, month + count)


class Kept(Struct, frozen=True):
    """The content of the file."""

    pause: Pause | None = None
    traffic: Traffic = Traffic()


def load(path: Path) -> Kept:
    """Read it; nothing is remembered if there is none, or none that can be read."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Kept)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return Kept()


def save(path: Path, kept: Kept) -> None:
    """Write it."""
    write_private(path, msgspec.json.encode(kept))


def devices(
    seats: tuple[Device, ...], readings: Readings, ruling: Ruling, limits: Limits
) -> tuple[DeviceView, ...]:
    """Show what the trainer works on; `seats`: as it says itself."""
    duty, cpu = float(ruling.duty) if ruling.works else 0.0, readings.cpu
    gpus = tuple(
        DeviceView(
            name=gpu.name,
            place=gpu.place,
            busy=gpu.busy,
            duty=duty,
            memory_used=gpu.memory_used,
            memory_total=gpu.memory_total,
            memory_max=int(limits.gpu_memory) or None,
            temperature_c=gpu.temperature_c,
            power_w=gpu.power_w,
        )
        for gpu in readings.gpus
    )
    return gpus or tuple(
        DeviceView(
            name=seat.name,
            place=seat.place,
            busy=cpu.busy,
            duty=duty,
            memory_used=cpu.memory_used,
            memory_total=cpu.memory_total,
            memory_max=int(limits.memory) or None,
            temperature_c=cpu.temperature_c,
            own=cpu.own,
        )
        if not seat.place.startswith("cuda")
        else DeviceView(seat.name, seat.place, duty=duty)
        for seat in seats
    )


def disk(readings: Readings, limits: Limits) -> DiskView | None:
    """Show the disk under the home folder; None: not looked at yet."""
    if readings.disk_used is None or readings.disk_free is None:
        return None
    return DiskView(readings.disk_used, readings.disk_free, int(limits.disk) or None)


LOOK_EVERY_S: Seconds = 1.0
"""The work stops within twice that (a step of training comes on top)."""

SAVE_EVERY_S: Seconds = 60.0
"""So much traffic is forgotten at most when the power fails."""

REST_AFTER_S: Seconds = 10.0
"""After so long without work the trainer gives memory back: a game wants it; loading takes as long. Guess."""

LATE_S: Seconds = 30.0
"""A look that takes longer hangs; tools are given 2 s each."""

MISSES_MAX = 5
"""After so many looks in a row that failed, nothing may work (guess)."""

BLIND = "blind"

RATE_S: Seconds = 5.0
"""Bytes a second are a mean over so long."""


class Senses(Protocol):
    """See `senses.ThisComputer`."""

    def read(self, wanted: Wanted, now: Seconds) -> Readings:
        """Look at the computer."""
        ...


class Worker(Protocol):
    """The trainer."""

    @property
    def pid(self) -> int | None: ...

    @property
    def is_loading(self) -> bool: ...

    @property
    def devices(self) -> tuple[messages.Device, ...]: ...

    def send(self, command: messages.Command) -> None:
        """Hand a command over."""
        ...

    def rest(self) -> None:
        """Give memory back until `wake`."""
        ...

    def wake(self) -> None:
        """Be ready for work."""
        ...


class Line(Protocol):
    """The transport."""

    @property
    def moved(self) -> tuple[int, int]: ...

    def bound(self, up: float, down: float, *, is_shut: bool) -> None:
        """Bound the weights that travel."""
        ...


class ResourceEnforcer:
    """The owner's rules, in force.

    Args:
        config: the owner's settings.
        file: keeps a pause and the traffic over restarts.
        senses: look at the computer.
        feed: takes what the node is to know.
        worker, line: obey.
        is_done: says whether the trainer is needed no more.
        make_room: deletes what nobody needs.

    ruling: what is in force.
    """

    def __init__(
        self,
        config: Config,
        file: Path,
        senses: Senses,
        feed: Callable[[Input], None],
        worker: Worker,
        line: Line,
        is_done: Callable[[], bool],
        make_room: Callable[[], None],
    ) -> None:
        self.ruling = Ruling()
        self._config, self._file, self._senses = config, file, senses
        self._feed, self._worker, self._line = feed, worker, line
        self._is_done, self._make_room = is_done, make_room
        self._kept = self._written = load(file)
        self._saving = Lock()
        self._lasting = Lasting()
        self._readings = Readings()
        self._moved = 0
        self._counts: deque[tuple[Seconds, int, int]] = deque()
        self._told: tuple[int | None, messages.Limits] | None = None
        self._budget = inputs.Budgeted(PER_DAY, 0.0)
        self._held = ""
        self._misses = 0
        self._used_at: Seconds | None = None
        self._background = Background()

    # -- life ----------------------------------------------------------------------------------------

    def start(self) -> None:
        """Obey what is known already, before a trainer loads anything, and look from now on."""
        self.rule()
        if not self.ruling.works:
            self._worker.rest()
        self._background.start(self._look())

    async def close(self) -> None:
        """Look no more, and keep what is to be remembered."""
        await self._background.cancel()
        self._add_traffic()
        self._save()

    async def _look(self) -> None:
        saved_at, reading = now(), self._read()
        while True:
            done, _ = await asyncio.wait([reading], timeout=LATE_S)
            try:
                if not done:
                    raise TimeoutError("this computer does not say how it is: a driver or the screen hangs")
                self.see(reading.result(), now())
            except Exception as error:  # noqa: BLE001 - whatever drivers come up with
                self._miss(error)
            else:
                self._misses = 0
            if now() - saved_at >= SAVE_EVERY_S:
                await asyncio.to_thread(self._save)  # a disk can take seconds
                saved_at = now()
            await asyncio.sleep(LOOK_EVERY_S)
            reading = self._read() if done else reading

    def _read(self) -> asyncio.Future[Readings]:
        wanted = Wanted(
            programs=self._config.when.not_while,
            gpus=self._gpus(),
            trainer=self._worker.pid,
            awake=self.keeps_awake,
            disk=self._lasting.is_crowded,
        )
        return asyncio.get_running_loop().run_in_executor(Loose(), self._senses.read, wanted, now())

    def _miss(self, error: Exception) -> None:
        """Without eyes no rule can be kept: nothing works until they are back, or the owner resumes it."""
        self._misses += 1
        if self._misses == MISSES_MAX:
            logger.error("the owner's rules cannot be watched", exc_info=error)
            self._held = BLIND
            self._feed(inputs.Paused("the rules cannot be watched", "`p2ptrain logs` says why"))

    def see(self, readings: Readings, at: Seconds) -> None:
        """Take what the computer says, and have it obeyed; `at` is monotonic."""
        if readings.asleep and readings.asleep != self._readings.asleep:
            logger.warning("this computer may fall asleep: %s", readings.asleep)
        self._readings = readings
        was_crowded = self._lasting.is_crowded
        self._lasting.see(readings, self._config.limits, at)
        if self._lasting.is_crowded and not was_crowded:
            self._make_room()
        self._count(at)
        self.rule()
        may_stay = self.ruling.works or (self._kept.pause is not None and self._kept.pause.stays_loaded)
        stays = may_stay and not self._is_done()
        self._used_at = at if stays or self._used_at is None else self._used_at
        if not stays and (self._worker.is_loading or at - self._used_at >= REST_AFTER_S):
            self._worker.rest()

    def rule(self) -> None:
        """Decide anew, and have it obeyed."""
        pause, time = self._kept.pause, wall_clock()
        if pause is not None and pause.until is not None and pause.until <= time:
            self._keep(None)
        limits, when = self._config.limits, self._config.when
        self.ruling = judge(
            Situation(
                limits=limits,
                when=when,
                readings=self._readings,
                time=_local(time),
                pause=self._kept.pause,
                traffic=self._kept.traffic.today,
                taken_by=self._lasting.taken_by,
                heat=self._lasting.heat,
                stays_crowded=self._lasting.stays_crowded,
            )
        )
        self._obey()

    # -- the owner speaks ----------------------------------------------------------------------------

    def pause(self, command: PauseCommand) -> datetime | None:
        """Stop the work for so long, or until `resume`, whatever starts anew; return until when, local."""
        until = wall_clock() + timedelta(seconds=command.seconds) if command.seconds is not None else None
        self._keep(Pause(command.reason, until, command.stays_loaded))
        self.rule()
        return until.astimezone() if until else None

    def resume(self) -> bool:
        """Leave the decision to the other rules again; say whether the owner had paused."""
        was_paused = self._kept.pause is not None
        self._keep(None)
        self.rule()
        return was_paused

    def configure(self, config: Config) -> None:
        """Obey other settings from now on."""
        self._config = config
        if self._held != BLIND:
            self.rule()

    @property
    def keeps_awake(self) -> bool:
        """Whether this computer must not fall asleep: it has work, and is on mains."""
        works = self.ruling.works and not self._is_done()
        return self._config.when.keep_awake and works and not self._readings.on_battery

    # -- what front ends see -------------------------------------------------------------------------

    @property
    def manners(self) -> Manners:
        """What the rules say."""
        return self.ruling.manners

    @property
    def devices(self) -> tuple[DeviceView, ...]:
        """What the trainer works on."""
        return devices(self._worker.devices, self._readings, self.ruling, self._config.limits)

    @property
    def line(self) -> LineView:
        """How the line to the internet is used."""
        nothing = 0.0, 0, 0
        since, up, down = self._counts[0] if self._counts else nothing
        until, up_now, down_now = self._counts[-1] if self._counts else nothing
        passed, ruling, traffic = max(until - since, LOOK_EVERY_S), self.ruling, self._kept.traffic
        return LineView(
            up=(up_now - up) / passed,
            down=(down_now - down) / passed,
            up_max=float(ruling.upload) or None,
            down_max=float(ruling.download) or None,
            today=traffic.today,
            today_max=int(self._config.limits.per_day) or None,
            month=traffic.month,
        )

    @property
    def disk(self) -> DiskView | None:
        """The disk under the home folder; None: not looked at yet."""
        return disk(self._readings, self._config.limits)

    # -- parts ---------------------------------------------------------------------------------------

    def _obey(self) -> None:
        ruling, manners = self.ruling, self.ruling.manners
        limits = messages.Limits(float(ruling.duty), ruling.threads, int(self._config.limits.gpu_memory))
        if self._worker.pid is not None and self._told != (self._worker.pid, limits):
            self._told = self._worker.pid, limits
            self._worker.send(limits)
        self._line.bound(float(ruling.upload), float(ruling.download), is_shut=not ruling.travels)
        budget = inputs.Budgeted(int(self._config.limits.budget), float(ruling.upload))
        if budget != self._budget:
            self._budget = budget
            self._feed(budget)
        held = "" if ruling.works else f"{manners.reason} {manners.until}"
        if held == self._held:
            return
        self._held = held
        if not held and not self._is_done():
            self._worker.wake()
        until = manners.until or manners.next
        self._feed(inputs.Paused(manners.sentence, until) if held else inputs.Resumed())

    def _count(self, at: Seconds) -> None:
        """Add up the traffic, and remember the last seconds of it."""
        self._counts.append((at, *self._add_traffic()))
        while len(self._counts) > 2 and at - self._counts[1][0] >= RATE_S:
            self._counts.popleft()

    def _add_traffic(self) -> tuple[int, int]:
        up, down = self._line.moved
        fresh, self._moved = up + down - self._moved, up + down
        self._kept = replace(self._kept, traffic=self._kept.traffic.plus(fresh, _local(wall_clock())))
        return up, down

    def _keep(self, pause: Pause | None) -> None:
        if pause != self._kept.pause:
            self._kept = replace(self._kept, pause=pause)
            self._save()

    def _save(self) -> None:
        try:
            with self._saving:  # so that the last one writes what holds now
                kept = self._kept
                if kept != self._written:
                    save(self._file, kept)
                    self._written = kept
        except OSError as error:  # a full disk is one of the rules' own reasons
            logger.warning("%s cannot be written: %s", self._file, error.strerror)

    def _gpus(self) -> tuple[messages.Device, ...]:
        """Return those to ask. That keeps a laptop's GPU awake, so only while it works or is waited for."""
        is_unplugged = self._readings.on_battery and not self._config.when.on_battery
        is_awaited = self.ruling.works or self.manners.reason in ("gpu_busy", "thermal")
        if self._worker.pid is None and (self._is_done() or is_unplugged or not is_awaited):
            return ()
        return tuple(device for device in self._worker.devices if device.place.partition(":")[0] == "cuda")


def _local(time: datetime) -> datetime:
    """Return what clocks on the wall show."""
    return time.astimezone().replace(tzinfo=None)
