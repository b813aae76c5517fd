"""What the owner's rules come to: a function of the settings, what the computer says, and the time.

A rule that lacks what it needs stops nothing, and says so.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Literal, TypeVar

from msgspec import Struct

from p2ptrain.control.api import Manners, Reason, RuleView
from p2ptrain.control.formatting import clock, human_bytes, human_seconds
from p2ptrain.control.schedule import is_within, next_change
from p2ptrain.daemon.config import Limits, When
from p2ptrain.daemon.resources.readings import Readings
from p2ptrain.daemon.resources.state import DISK_FREE_MIN
from p2ptrain.protocol.types import Seconds

Bound = TypeVar("Bound", int, float)

IN_USE_S: Seconds = 60.0
"""Whoever touched the computer so recently sits at it."""


class Pause(Struct, frozen=True):
    """The owner wants no work. until: UTC; None: until the owner says otherwise. See `PauseCommand`."""

    reason: str
    until: datetime | None = None
    stays_loaded: bool = False


class Situation(Struct, frozen=True):
    """Everything that rules look at.

    time: local, without time zone, as clocks on the wall show it.
    traffic: bytes of today. taken_by, heat, stays_crowded: see `steady.Lasting`.
    """

    limits: Limits
    when: When
    readings: Readings
    time: datetime
    pause: Pause | None = None
    traffic: int = 0
    taken_by: str = ""
    heat: float = 1.0
    stays_crowded: bool = False


class Opinion(Struct, frozen=True):
    """What one rule says.

    sentence: why, for people, if it holds back. until: local; None: nobody knows.
    duty: so much of the time may be worked. shuts_line: weights must not travel either.
    """

    reason: Reason
    verdict: Literal["allows", "lowers", "pauses", "unknown"]
    seen: str
    sentence: str = ""
    until: datetime | None = None
    duty: float = 1.0
    shuts_line: bool = False


class Ruling(Struct, frozen=True):
    """What is in force.

    works: the trainer may work. travels: weights may leave and enter.
    duty, threads, upload, download: as in `config.Limits`.
    """

    manners: Manners = Manners()
    works: bool = True
    travels: bool = True
    duty: float = 1.0
    threads: int = 0
    upload: float = 0.0
    download: float = 0.0


def judge(now: Situation) -> Ruling:
    """Ask all rules; the first that pauses gives the reason, else the first that lowers."""
    opinions = [opinion for rule in RULES for opinion in rule(now)]
    pausing = [one for one in opinions if one.verdict == "pauses"]
    lowering = [one for one in opinions if one.verdict == "lowers"]
    first = next(iter([*pausing, *lowering]), None)
    limits, is_used = now.limits, any(one.reason == "in_use" for one in lowering)
    caps = limits.in_use if is_used else limits
    return Ruling(
        manners=Manners(
            reason=first.reason if first else "",
            sentence=first.sentence if first else "",
            until=_utc(first.until) if first and first.until else "",
            next=_next(now, opinions),
            rules=tuple(RuleView(one.reason, one.verdict, one.seen) for one in opinions),
        ),
        works=not pausing,
        travels=not any(one.shuts_line for one in pausing),
        duty=min([limits.duty, *(one.duty for one in lowering)]),
        threads=_least(limits.threads, caps.threads),
        upload=_least(limits.upload, caps.upload),
        download=_least(limits.download, caps.download),
    )


# -- rules -------------------------------------------------------------------------------------------


def _owner(now: Situation) -> Iterator[Opinion]:
    if now.pause is None:
        return
    until = now.pause.until.astimezone().replace(tzinfo=None) if now.pause.until else None
    yield Opinion("user", "pauses", "paused", now.pause.reason, until)


def _hours(now: Situation) -> Iterator[Opinion]:
    hours = now.when.hours
    if not hours:
        return
    words = ", ".join(hours)
    if is_within(hours, now.time):
        yield Opinion("schedule", "allows", words)
    else:
        yield Opinion("schedule", "pauses", words, f"it works only {words}", next_change(hours, now.time))


def _battery(now: Situation) -> Iterator[Opinion]:
    on_battery, charge = now.readings.on_battery, now.readings.charge
    if now.when.on_battery or (on_battery is False and charge is None):
        return
    if on_battery is None:
        yield Opinion("battery", "unknown", "battery unknown")
    elif on_battery:
        seen = "on battery" if charge is None else f"on battery, {100 * charge:.0f} %"
        yield Opinion("battery", "pauses", seen, "this computer runs on its battery")
    else:
        yield Opinion("battery", "allows", "on mains")


def _use(now: Situation) -> Iterator[Opinion]:
    """Whoever types at a terminal is not disturbed by a GPU at work, and counts for `idle` only."""
    screen, terminal, wanted = now.readings.screen_idle_s, now.readings.terminal_idle_s, now.when.idle
    if wanted:
        known = [idle for idle in (screen, terminal) if idle is not None]
        idle = min(known, default=None)
        if idle is None or (screen is None and idle >= wanted):
            yield Opinion("in_use", "unknown", "use of the screen unknown")
            return
        if idle < wanted:
            sentence = f"somebody uses this computer; it goes on when nobody has for {human_seconds(wanted)}"
            yield Opinion("in_use", "pauses", _used(idle), sentence)
            return
        yield Opinion("in_use", "allows", _used(idle))
    elif screen is None:
        yield Opinion("in_use", "unknown", "use of the screen unknown")
    elif screen < IN_USE_S and _is_lower(now.limits):
        yield Opinion(
            "in_use",
            "lowers",
            _used(screen),
            "it works less while you use this computer",
            duty=now.limits.in_use.duty,
        )
    else:
        yield Opinion("in_use", "allows", _used(screen))


def _gpu(now: Situation) -> Iterator[Opinion]:
    gpus = now.readings.gpus
    if now.when.gpu_shared or not gpus:
        return
    if now.taken_by:
        seen = f"{now.taken_by} uses the GPU"
        yield Opinion("gpu_busy", "pauses", seen, f"{seen}; it goes on some minutes after")
    elif all(gpu.other_busy is None for gpu in gpus):
        yield Opinion("gpu_busy", "unknown", "who uses the GPU is unknown")
    else:
        yield Opinion("gpu_busy", "allows", "GPU free")


def _programs(now: Situation) -> Iterator[Opinion]:
    if not now.when.not_while:
        return
    running = now.readings.running
    if running is None:
        yield Opinion("app_running", "unknown", "programs unknown")
    elif running:
        seen = f"{running[0]} runs"
        yield Opinion("app_running", "pauses", seen, seen)
    else:
        yield Opinion("app_running", "allows", f"{', '.join(now.when.not_while)} not running")


def _metered(now: Situation) -> Iterator[Opinion]:
    if now.when.on_metered:
        return
    metered = now.readings.metered
    if metered is None:
        yield Opinion("metered", "unknown", "cost of the network unknown")
    elif metered:
        sentence = "this network is paid for by the byte"
        yield Opinion("metered", "pauses", "metered network", sentence, shuts_line=True)
    else:
        yield Opinion("metered", "allows", "network free")


def _quota(now: Situation) -> Iterator[Opinion]:
    most = now.limits.per_day
    if not most:
        return
    seen = f"{human_bytes(now.traffic)} of {human_bytes(most)} today"
    if now.traffic < most:
        yield Opinion("quota", "allows", seen)
        return
    midnight = now.time.replace(hour=0, minute=0, second=0, microsecond=0) + timedelta(days=1)
    yield Opinion("quota", "pauses", seen, "today's traffic is used up", midnight, shuts_line=True)


def _heat(now: Situation) -> Iterator[Opinion]:
    limits, readings = now.limits, now.readings
    known = [gpu.temperature_c for gpu in readings.gpus] if readings.gpus else [readings.cpu.temperature_c]
    most = limits.gpu_temperature if readings.gpus else limits.cpu_temperature
    if not most:
        return
    degrees = max((one for one in known if one is not None), default=None)
    if degrees is None:
        yield Opinion("thermal", "unknown", "temperature unknown")
        return
    seen = f"{degrees:.0f} °C"
    if now.heat >= 1:
        yield Opinion("thermal", "allows", seen)
    elif now.heat > 0:
        yield Opinion("thermal", "lowers", seen, f"it works less to stay below {most} °C", duty=now.heat)
    else:
        yield Opinion("thermal", "pauses", seen, f"it cools down: more than {most} °C")


def _disk(now: Situation) -> Iterator[Opinion]:
    free, used, most = now.readings.disk_free, now.readings.disk_used, now.limits.disk
    if free is not None and free < DISK_FREE_MIN:
        seen = f"{human_bytes(free)} free"
        yield Opinion("disk_full", "pauses", seen, f"the disk is full: {seen}")
    elif most and used is not None and used > most:
        seen = f"{human_bytes(used)} of {human_bytes(most)} on disk"
        if not now.stays_crowded:
            yield Opinion("disk_full", "allows", f"{seen}: older weights are deleted")
            return
        repair = "raise `disk` under [limits], or leave other swarms"
        yield Opinion("disk_full", "pauses", seen, f"its room is full: {seen}; {repair}")


def _awake(now: Situation) -> Iterator[Opinion]:
    """Sleep is no rule of when to work, but whoever wants none is to know whether that is kept."""
    asleep = now.readings.asleep
    if asleep:
        yield Opinion("awake", "unknown", f"it may fall asleep: {asleep}")
    elif asleep is not None:
        yield Opinion("awake", "allows", "kept awake")


RULES = (_owner, _disk, _hours, _battery, _metered, _quota, _use, _programs, _gpu, _heat, _awake)
"""What the owner does, or must do, first; then what lasts longest."""


# -- words -------------------------------------------------------------------------------------------


def _next(now: Situation, opinions: list[Opinion]) -> str:
    """Say what ends a pause, or begins one, if that is known."""
    if now.pause is not None and now.pause.until is None:
        return "`p2ptrain resume` goes on"
    holding = [one for one in opinions if one.verdict == "pauses"]
    hours = now.when.hours
    if not holding:
        change = next_change(hours, now.time)
        return f"pauses at {clock(change, now.time)}" if change else ""
    ends = [one.until for one in holding if one.until is not None]
    if len(ends) < len(holding):
        return ""
    end = max(ends)
    if not is_within(hours, end):
        end = next_change(hours, end) or end
    return f"goes on at {clock(end, now.time)}"


def _used(idle: Seconds) -> str:
    return f"idle for {human_seconds(idle)}" if idle >= IN_USE_S else "in use"


def _is_lower(limits: Limits) -> bool:
    """Say whether anything changes while somebody uses the computer."""
    less = limits.in_use
    rates = (less.upload, limits.upload), (less.download, limits.download), (less.threads, limits.threads)
    return less.duty < limits.duty or any(_least(low, high) != high for low, high in rates)


def _least(one: Bound, other: Bound) -> Bound:
    """Return the lower of two bounds, of which 0 is none."""
    return min(one, other) if one and other else one or other


def _utc(local: datetime) -> str:
    return local.astimezone(UTC).isoformat(timespec="seconds")
