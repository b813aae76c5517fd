"""Sensor readings. None always means that a value is unavailable."""

from msgspec import Struct

from p2ptrain.protocol.types import Seconds


class Gpu(Struct, frozen=True):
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


class Cpu(Struct, frozen=True):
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
    gpus: tuple[Gpu, ...] = ()
    cpu: Cpu = Cpu()
    asleep: str | None = None
    disk_used: int | None = None
    disk_free: int | None = None
