"""Sensor readings and their trends over time. None always means that a value is unavailable."""

from msgspec import Struct

from p2ptrain.home.config import LimitSettings
from p2ptrain.protocol.limits import MIB
from p2ptrain.protocol.types import Seconds

TAKEN_SHARE = 0.3
"""At this utilisation another program has taken the GPU; desktops and videos use less (guess)."""

TAKEN_S: Seconds = 10.0
FREE_S: Seconds = 120.0
"""How long it must be busy, and then idle: games have loading screens and menus (guess)."""

HEAT_PER_S = 0.005
"""Change in duty cycle per second and °C from the limit. For a GPU that warms up in 30 or 90 s, four times
this gain oscillates, and a lower one overshoots more (simulated)."""

DISK_GRACE_S: Seconds = 15.0
"""Grace period after the disk limit is reached, long enough for several more readings."""

DISK_FREE_MIN = 200 * MIB
"""With less, even small checkpoints fail (guess)."""

DUTY_HOT_MIN = 0.05
DUTY_COOL = 0.2
"""A hot device pauses below the first duty cycle, and resumes at the second (guess)."""


class GpuReading(Struct, frozen=True):
    """A reading of a GPU that the trainer uses.

    Attributes:
        place: torch's device name, such as `cuda:0`.
        busy: recent utilisation by all programs, from 0 to 1.
        other, other_busy: the name and utilisation of the busiest other program, if any.
    """

    place: str
    name: str
    busy: float | None = None
    memory_used: int | None = None
    memory_total: int | None = None
    temperature_c: float | None = None
    power_w: float | None = None
    other: str = ""
    other_busy: float | None = None


class CpuReading(Struct, frozen=True):
    """System-wide CPU and memory use. `own` is p2ptrain's share of the CPU."""

    busy: float | None = None
    memory_used: int | None = None
    memory_total: int | None = None
    temperature_c: float | None = None
    own: float | None = None


class Readings(Struct, frozen=True):
    """All sensor values that the resource policy uses.

    Attributes:
        screen_idle_s: time since the last keyboard or mouse input.
        terminal_idle_s: time since the last terminal input, including SSH; inf without a terminal.
        charge: the battery level, from 0 to 1.
        running: the programs in `not_while` that are running.
        gpus: empty if the trainer uses the CPU or has not reported its devices yet.
        asleep: why inhibiting sleep failed; empty if it works, None if it was not requested.
        disk_used: bytes used by p2ptrain.
    """

    screen_idle_s: Seconds | None = None
    terminal_idle_s: Seconds | None = None
    on_battery: bool | None = None
    charge: float | None = None
    metered: bool | None = None
    running: tuple[str, ...] | None = ()
    gpus: tuple[GpuReading, ...] = ()
    cpu: CpuReading = CpuReading()
    asleep: str | None = None
    disk_used: int | None = None
    disk_free: int | None = None


class Latch:
    """Turns on once a condition has held for `on_s`, and off once it has been false for `off_s`."""

    def __init__(self, on_s: Seconds, off_s: Seconds) -> None:
        self._on_s, self._off_s = on_s, off_s
        self._is_on = False
        self._since: Seconds | None = None

    def update(self, holds: bool, now: Seconds) -> bool:
        if holds == self._is_on:
            self._since = None
        elif self._since is None:
            self._since = now
        elif now - self._since >= (self._off_s if self._is_on else self._on_s):
            self._is_on, self._since = holds, None
        return self._is_on


class ThermalThrottle:
    """Adjusts `duty` between 0 (paused) and 1 to keep a device at its temperature limit."""

    def __init__(self) -> None:
        self.duty = 1.0
        self._share = 1.0
        self._at: Seconds | None = None

    def update(self, temperature: float | None, limit: float, now: Seconds) -> None:
        """Update the duty cycle. `limit` is in °C, or 0 for none."""
        elapsed, self._at = now - self._at if self._at is not None else 0.0, now
        if temperature is None or not limit:
            self.duty = self._share = 1.0
            return
        self._share = min(1.0, max(0.0, self._share + (limit - temperature) * HEAT_PER_S * elapsed))
        pauses = self._share < (DUTY_HOT_MIN if self.duty else DUTY_COOL)
        self.duty = 0.0 if pauses else round(self._share, 2)  # rounded, so the trainer gets fewer updates


class Trends:
    """Conditions derived from successive readings.

    Attributes:
        taken_by: the program that has taken the GPU, if any.
        heat: the duty cycle allowed for the hottest device.
        disk_is_full: whether the disk is full or over the user's limit.
        disk_stays_full: whether that has lasted for DISK_GRACE_S.
    """

    def __init__(self) -> None:
        self.taken_by = ""
        self.heat = 1.0
        self.disk_is_full = self.disk_stays_full = False
        self._full = Latch(DISK_GRACE_S, 0.0)
        self._taken = Latch(TAKEN_S, FREE_S)
        self._throttles: dict[str, ThermalThrottle] = {}

    def update(self, readings: Readings, limits: LimitSettings, now: Seconds) -> None:
        used, free = readings.disk_used, readings.disk_free
        self.disk_is_full = 0 < limits.disk < (used or 0) or (free is not None and free < DISK_FREE_MIN)
        self.disk_stays_full = self._full.update(self.disk_is_full, now) and self.disk_is_full
        busiest = max(readings.gpus, key=lambda gpu: gpu.other_busy or 0.0, default=None)
        is_taken = busiest is not None and (busiest.other_busy or 0.0) >= TAKEN_SHARE
        if busiest is not None and is_taken:
            self.taken_by = busiest.other
        if not self._taken.update(is_taken, now):
            self.taken_by = ""
        degrees = {gpu.place: gpu.temperature_c for gpu in readings.gpus}
        limit = limits.gpu_temperature if degrees else limits.cpu_temperature
        degrees = degrees or {"cpu": readings.cpu.temperature_c}
        self._throttles = {place: self._throttles.get(place) or ThermalThrottle() for place in degrees}
        for place, throttle in self._throttles.items():
            throttle.update(degrees[place], limit, now)
        self.heat = min(throttle.duty for throttle in self._throttles.values())
