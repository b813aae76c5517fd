"""Enforces the resource policy: reads the sensors every second, and throttles or pauses training.

The user's pause and the traffic totals are saved across restarts.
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
from msgspec.structs import asdict, replace

from p2ptrain.control.api import DeviceView, DiskView, LineView, Manners, PauseCommand
from p2ptrain.coordination.budget import PER_DAY
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.resources.policy import Pause, PolicyDecision, PolicyInput, evaluate_policy
from p2ptrain.daemon.resources.readings import Readings, Trends
from p2ptrain.daemon.resources.sensors.reader import SensorQuery
from p2ptrain.daemon.training.trainer import TrainerProcess
from p2ptrain.home.config import Config, LimitSettings
from p2ptrain.net.event_loop import Background, in_daemon_thread, loop_time
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol import inputs
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.types import Seconds
from p2ptrain.system import durable
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.messages import DeviceInfo

POLL_EVERY_S: Seconds = 1.0
"""Training stops within twice this time, plus one step."""

SAVE_EVERY_S: Seconds = 60.0
"""A power cut loses at most this much of the traffic count."""

UNLOAD_AFTER_S: Seconds = 10.0
"""An idle trainer frees its memory, say for a game, after this long. Reloading takes as long (guess)."""

LATE_S: Seconds = 30.0
"""A reading that takes longer has hung: each external tool is limited to 2 s."""

MISSES_MAX = 5
"""Training pauses after this many failed readings in a row (guess)."""

SENSORS_FAILED = "blind"

RATE_S: Seconds = 5.0
"""The window over which transfer rates are averaged."""


class TrafficTotals(Struct, frozen=True):
    """Bytes sent and received on a day and in its month. `day` is the local date, as YYYY-MM-DD.

    sent: the part of `today` that was sent.
    """

    day: str = ""
    today: int = 0
    month: int = 0
    sent: int = 0

    def plus(self, count: int, time: datetime, sent: int = 0) -> TrafficTotals:
        """Return the totals with `count` bytes added at `time`, of which `sent` were sent."""
        day = f"{time:%Y-%m-%d}"
        today = self.today if day == self.day else 0
        month = self.month if day[:7] == self.day[:7] else 0
        sent += self.sent if day == self.day else 0
        return TrafficTotals(day, today + count, month + count, sent)


def _metered(traffic: TrafficTotals, limits: LimitSettings, time: datetime) -> inputs.Metered:
    """Return what the tightest limit leaves to send today. A member receives about as much as it sends."""
    traffic = traffic.plus(0, time)
    found = []
    if limits.budget:
        found.append((limits.budget - traffic.sent, int(limits.budget)))
    for limit, used in ((limits.per_day, traffic.today), (limits.per_month, traffic.month)):
        if limit:
            found.append(((limit - used) // 2, (limit - used + traffic.today) // 2))
    if not found:
        return inputs.Metered()
    left, whole = min(found)
    midnight = datetime(time.year, time.month, time.day) + timedelta(days=1)
    return inputs.Metered(max(0, whole), max(0, left), midnight.timestamp())


class EnforcerState(Struct, frozen=True):
    """The contents of `manners.json`."""

    pause: Pause | None = None
    traffic: TrafficTotals = TrafficTotals()


def load(path: Path) -> EnforcerState:
    """Load the saved state, or the defaults if the file is missing or unreadable."""
    try:
        return durable.read(path, EnforcerState) or EnforcerState()
    except OSError:
        return EnforcerState()


def devices(
    in_use: tuple[DeviceInfo, ...], readings: Readings, decision: PolicyDecision, limits: LimitSettings
) -> tuple[DeviceView, ...]:
    """Describe the devices that the trainer reports using."""
    duty = float(decision.duty) if decision.may_train else 0.0
    if readings.gpus:
        gpus = msgspec.convert(readings.gpus, tuple[DeviceView, ...], from_attributes=True)
        return tuple(replace(gpu, duty=duty, memory_max=int(limits.gpu_memory) or None) for gpu in gpus)
    cpu = asdict(readings.cpu) | {"memory_max": int(limits.memory) or None}
    return tuple(
        DeviceView(one.name, one.place, duty=duty, **({} if one.place.startswith("cuda") else cpu))
        for one in in_use
    )


class Sensors(Protocol):
    def read(self, query: SensorQuery, now: Seconds) -> Readings: ...


class ResourceEnforcer:
    """Applies the user's resource rules to the node, the trainer and the transport.

    Args:
        file: stores the pause and the traffic totals.
        feed: passes an input to the node.
        is_done: returns whether the trainer is no longer needed.
        make_room: deletes dispensable files.

    Attributes:
        decision: the policy decision in force.
        awaits_consent: whether it pauses until the user has agreed to a change in the swarm.
    """

    def __init__(
        self,
        config: Config,
        file: Path,
        sensors: Sensors,
        feed: Callable[[Input], None],
        trainer: TrainerProcess,
        transport: Transport,
        is_done: Callable[[], bool],
        make_room: Callable[[], None],
    ) -> None:
        self.decision = PolicyDecision()
        self.awaits_consent = False
        self._config, self._file, self._sensors = config, file, sensors
        self._feed, self._trainer, self._transport = feed, trainer, transport
        self._is_done, self._make_room = is_done, make_room
        self._is_handing_over: Callable[[], bool] = lambda: False
        self._objection: Callable[[], str] = str  # a reason to pause until the user has answered
        self._state = self._written = load(file)
        self._saving = Lock()
        self._trends = Trends()
        self._readings = Readings()
        self._moved = self._sent = 0
        self.meters_traffic = False  # only the rounds of `diloco` can keep to a count of all traffic
        self._meter = inputs.Metered()
        self._counts: deque[tuple[Seconds, int, int]] = deque()
        self._sent_limits: tuple[int | None, messages.SetLimits] | None = None
        self._budget = inputs.Budgeted(PER_DAY, 0.0)
        self._uplink = 0.0
        self._pause_key = ""
        self._failures = 0
        self._used_at: Seconds | None = None
        self._background = Background()

    # -- polling -------------------------------------------------------------------------------------

    def start(self) -> None:
        """Apply the policy before the trainer loads anything, then start polling."""
        self.enforce()
        if not self.decision.may_train:
            self._trainer.unload()
        self._background.start(self._poll())

    async def close(self) -> None:
        await self._background.cancel()
        self._add_traffic()
        self._save()

    async def _poll(self) -> None:
        saved_at, reading = loop_time(), self._read()
        while True:
            done, _ = await asyncio.wait([reading], timeout=LATE_S)
            try:
                if not done:
                    raise TimeoutError("the sensors do not respond: a driver or the display server has hung")
                self.update(reading.result(), loop_time())
            except Exception as error:  # noqa: BLE001 - drivers can raise anything
                self._on_sensor_error(error)
            else:
                self._failures = 0
            if loop_time() - saved_at >= SAVE_EVERY_S:
                await asyncio.to_thread(self._save)  # a disk can take seconds
                saved_at = loop_time()
            await asyncio.sleep(POLL_EVERY_S)
            reading = self._read() if done else reading

    def _read(self) -> asyncio.Future[Readings]:
        query = SensorQuery(
            programs=self._config.when.not_while,
            gpus=self._gpus(),
            trainer=self._trainer.pid,
            awake=self.keeps_awake,
            disk=self._trends.disk_is_full,
        )
        return in_daemon_thread(self._sensors.read, query, loop_time())

    def _on_sensor_error(self, error: Exception) -> None:
        """Pause after repeated failures, until the sensors recover or the user resumes."""
        self._failures += 1
        if self._failures == MISSES_MAX:
            logger.error("the resource rules cannot be checked", exc_info=error)
            self._pause_key = SENSORS_FAILED
            self._feed(inputs.Paused("the resource rules cannot be checked", "see `p2ptrain logs`"))

    def update(self, readings: Readings, at: Seconds) -> None:
        """Apply the policy to new readings, taken at the monotonic time `at`."""
        if readings.asleep and readings.asleep != self._readings.asleep:
            logger.warning("this computer may fall asleep: %s", readings.asleep)
        self._readings = readings
        was_full = self._trends.disk_is_full
        self._trends.update(readings, self._config.limits, at)
        if self._trends.disk_is_full and not was_full:
            self._make_room()
        self._count(at)
        self.enforce()
        pause = self._state.pause
        may_stay = self.decision.may_train or (pause is not None and pause.stays_loaded)
        stays = may_stay and not self._is_done()
        self._used_at = at if stays or self._used_at is None else self._used_at
        if self._is_handing_over() and self.decision.may_transfer:
            return  # the trainer holds the work
        if not stays and (self._trainer.is_loading or at - self._used_at >= UNLOAD_AFTER_S):
            self._trainer.unload()

    def enforce(self) -> None:
        """Evaluate the policy and apply its decision."""
        pause, time = self._state.pause, wall_clock()
        if pause is not None and pause.until is not None and pause.until <= time:
            self._set_pause(None)
        limits, when = self._config.limits, self._config.when
        objection = self._objection()
        self.awaits_consent = bool(objection)
        self.decision = evaluate_policy(
            PolicyInput(
                limits=limits,
                when=when,
                readings=self._readings,
                time=_local(time),
                pause=Pause(objection, None, False) if objection else self._state.pause,
                traffic=self._state.traffic.today,
                taken_by=self._trends.taken_by,
                heat=self._trends.heat,
                disk_stays_full=self._trends.disk_stays_full,
                month_traffic=self._state.traffic.month,
            )
        )
        self._apply(objection)

    # -- commands ------------------------------------------------------------------------------------

    def pause(self, command: PauseCommand) -> datetime | None:
        """Pause, even across restarts. Return the local end time, or None if it lasts until `resume`."""
        until = wall_clock() + timedelta(seconds=command.seconds) if command.seconds is not None else None
        self._set_pause(Pause(command.reason, until, command.stays_loaded))
        self.enforce()
        return until.astimezone() if until else None

    def resume(self) -> bool:
        """Lift the user's pause and return whether there was one."""
        was_paused = self._state.pause is not None or self.awaits_consent
        self._set_pause(None)
        self.enforce()
        return was_paused

    def configure(self, config: Config) -> None:
        self._config = config
        if self._pause_key != SENSORS_FAILED:
            self.enforce()

    def set_uplink(self, bytes_per_s: float) -> None:
        """Pass the uplink's measured speed to the node, which gets it together with the user's limits."""
        self._uplink = bytes_per_s
        self.configure(self._config)

    @property
    def keeps_awake(self) -> bool:
        """Whether to inhibit sleep, which is done only while training on mains power."""
        may_train = self.decision.may_train and not self._is_done()
        return self._config.when.keep_awake is True and may_train and not self._readings.on_battery

    # -- status --------------------------------------------------------------------------------------

    @property
    def manners(self) -> Manners:
        return self.decision.manners

    @property
    def idle_s(self) -> Seconds | None:
        """The time since the last keyboard or mouse input, if that is known."""
        return self._readings.screen_idle_s

    @property
    def devices(self) -> tuple[DeviceView, ...]:
        return devices(self._trainer.devices, self._readings, self.decision, self._config.limits)

    @property
    def line(self) -> LineView:
        nothing = 0.0, 0, 0
        since, up, down = self._counts[0] if self._counts else nothing
        until, up_now, down_now = self._counts[-1] if self._counts else nothing
        elapsed, decision, traffic = max(until - since, POLL_EVERY_S), self.decision, self._state.traffic
        return LineView(
            up=(up_now - up) / elapsed,
            down=(down_now - down) / elapsed,
            up_max=float(decision.upload) or None,
            down_max=float(decision.download) or None,
            today=traffic.today,
            today_max=int(self._config.limits.per_day) or None,
            month=traffic.month,
        )

    @property
    def disk(self) -> DiskView | None:
        """Usage of the home folder's disk, or None before the first reading."""
        used, free = self._readings.disk_used, self._readings.disk_free
        if used is None or free is None:
            return None
        return DiskView(used, free, int(self._config.limits.disk) or None)

    # -- enforcement ---------------------------------------------------------------------------------

    def _apply(self, objection: str) -> None:
        decision, view = self.decision, self.decision.manners
        limits = messages.SetLimits(
            float(decision.duty), decision.threads, int(self._config.limits.gpu_memory)
        )
        if self._trainer.pid is not None and self._sent_limits != (self._trainer.pid, limits):
            self._sent_limits = self._trainer.pid, limits
            self._trainer.send(limits)
        self._transport.bound(
            float(decision.upload), float(decision.download), is_blocked=not decision.may_transfer
        )
        if self.meters_traffic:
            self._apply_meter()
        budget = inputs.Budgeted(int(self._config.limits.budget), float(decision.upload), self._uplink)
        if budget != self._budget:
            self._budget = budget
            self._feed(budget)
        pause_key = "" if decision.may_train else f"{view.reason} {view.until} {objection}"
        if pause_key == self._pause_key:
            return
        self._pause_key = pause_key
        if not pause_key and not self._is_done():
            self._trainer.wake()
        until = view.until or view.next
        self._feed(inputs.Paused(view.sentence, until) if pause_key else inputs.Resumed())

    def _apply_meter(self) -> None:
        meter = _metered(self._state.traffic, self._config.limits, _local(wall_clock()))
        if meter.is_spent:
            self._transport.block_uploads()
        if meter.differs_from(self._meter):
            self._meter = meter
            self._feed(meter)

    def _count(self, at: Seconds) -> None:
        """Update the traffic totals and the window for transfer rates."""
        self._counts.append((at, *self._add_traffic()))
        while len(self._counts) > 2 and at - self._counts[1][0] >= RATE_S:
            self._counts.popleft()

    def _add_traffic(self) -> tuple[int, int]:
        up, down = self._transport.moved
        fresh, self._moved = up + down - self._moved, up + down
        traffic = self._state.traffic.plus(fresh, _local(wall_clock()), up - self._sent)
        self._sent = up
        self._state = replace(self._state, traffic=traffic)
        return up, down

    def _set_pause(self, pause: Pause | None) -> None:
        if pause != self._state.pause:
            self._state = replace(self._state, pause=pause)
            self._save()

    def _save(self) -> None:
        try:
            with self._saving:  # the last writer must save the latest state
                state = self._state
                if state != self._written:
                    durable.write(self._file, msgspec.json.encode(state))
                    self._written = state
        except OSError as error:  # the disk rule deals with a full disk
            logger.warning("%s cannot be written: %s", self._file, error.strerror)

    def _gpus(self) -> tuple[messages.DeviceInfo, ...]:
        """Return the GPUs that are in use or awaited. Polling others would keep a laptop's GPU awake."""
        is_unplugged = self._readings.on_battery and not self._config.when.on_battery
        is_awaited = self.decision.may_train or self.manners.reason in ("gpu_busy", "thermal")
        if self._trainer.pid is None and (self._is_done() or is_unplugged or not is_awaited):
            return ()
        return tuple(device for device in self._trainer.devices if device.place.partition(":")[0] == "cuda")


def _local(time: datetime) -> datetime:
    """Convert to naive local time."""
    return time.astimezone().replace(tzinfo=None)
