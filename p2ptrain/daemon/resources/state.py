"""What lasts: a program at work is more than a moment of it, and heat comes and goes slowly."""

from p2ptrain.daemon.config import Limits
from p2ptrain.daemon.resources.readings import Readings
from p2ptrain.protocol.limits import MIB
from p2ptrain.protocol.types import Seconds

TAKEN_SHARE = 0.3
"""A program that has the GPU so much of the time is at work there; desktops and films take less. Guess."""

TAKEN_S: Seconds = 10.0
FREE_S: Seconds = 120.0
"""So long it must work, and then rest: games load, and show menus. Guesses."""

HEAT_PER_S = 0.005
"""Of the work, for each °C too much, and back for each °C to spare. On a model of a card that takes 30 or 90
seconds to warm up, a hand four times as fast begins to swing; a slower one lets it get hotter (LOG.md)."""

ROOM_S: Seconds = 15.0
"""So long after a quota was met the disk is looked at again, several times."""

DISK_FREE_MIN = 200 * MIB
"""Below, checkpoints of small nets fail (guess)."""

DUTY_HOT_MIN = 0.05
DUTY_COOL = 0.2
"""A device that is still too hot with so little work rests, until so much of it seems possible. Guesses."""


class Latch:
    """Says yes when something has held for some time, and no when it has not for some other time."""

    def __init__(self, on_s: Seconds, off_s: Seconds) -> None:
        self._on_s, self._off_s = on_s, off_s
        self._is_on = False
        self._since: Seconds | None = None

    def see(self, holds: bool, now: Seconds) -> bool:
        """Look again."""
        if holds == self._is_on:
            self._since = None
        elif self._since is None:
            self._since = now
        elif now - self._since >= (self._off_s if self._is_on else self._on_s):
            self._is_on, self._since = holds, None
        return self._is_on


class Heat:
    """How much of the time a device may work to stay at a temperature.

    duty: 0 to 1; 0: it rests to cool down.
    """

    def __init__(self) -> None:
        self.duty = 1.0
        self._share = 1.0
        self._at: Seconds | None = None

    def see(self, temperature: float | None, most: float, now: Seconds) -> None:
        """Look again. most: °C; 0: no bound."""
        passed, self._at = now - self._at if self._at is not None else 0.0, now
        if temperature is None or not most:
            self.duty = self._share = 1.0
            return
        self._share = min(1.0, max(0.0, self._share + (most - temperature) * HEAT_PER_S * passed))
        rests = self._share < (DUTY_HOT_MIN if self.duty else DUTY_COOL)
        self.duty = 0.0 if rests else round(self._share, 2)  # the trainer is not told of every breath


class Lasting:
    """What was seen over time.

    taken_by: the program that has the GPU; empty: none. heat: of the device that gets hottest.
    is_crowded: there is more on the disk than the owner allows, or no room; stays_crowded: for some time.
    """

    def __init__(self) -> None:
        self.taken_by = ""
        self.heat = 1.0
        self.is_crowded = self.stays_crowded = False
        self._crowded = Latch(ROOM_S, 0.0)
        self._taken = Latch(TAKEN_S, FREE_S)
        self._heats: dict[str, Heat] = {}

    def see(self, readings: Readings, limits: Limits, now: Seconds) -> None:
        """Look again."""
        used, free = readings.disk_used, readings.disk_free
        self.is_crowded = 0 < limits.disk < (used or 0) or (free is not None and free < DISK_FREE_MIN)
        self.stays_crowded = self._crowded.see(self.is_crowded, now) and self.is_crowded
        busiest = max(readings.gpus, key=lambda gpu: gpu.other_busy or 0.0, default=None)
        is_taken = busiest is not None and (busiest.other_busy or 0.0) >= TAKEN_SHARE
        if busiest is not None and is_taken:
            self.taken_by = busiest.other
        if not self._taken.see(is_taken, now):
            self.taken_by = ""
        degrees = {gpu.place: gpu.temperature_c for gpu in readings.gpus}
        most = limits.gpu_temperature if degrees else limits.cpu_temperature
        degrees = degrees or {"cpu": readings.cpu.temperature_c}
        self._heats = {place: self._heats.get(place) or Heat() for place in degrees}
        for place, heat in self._heats.items():
            heat.see(degrees[place], most, now)
        self.heat = min(heat.duty for heat in self._heats.values())
