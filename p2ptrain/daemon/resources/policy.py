"""The resource policy: rules that decide, from the settings, sensors and time, whether to train.

A rule whose sensor is unavailable reports "unknown" and does not stop training.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Literal

from msgspec import Struct

from p2ptrain.control.api import Manners, Reason, RuleView
from p2ptrain.control.schedule import is_within, next_change
from p2ptrain.daemon.resources.readings import DISK_FREE_MIN, Readings
from p2ptrain.display.formatting import clock, human_bytes, human_seconds
from p2ptrain.home.config import Conditions, LimitSettings
from p2ptrain.protocol.types import Seconds

IN_USE_S: Seconds = 60.0
"""The computer counts as in use for this long after the last input."""


class Pause(Struct, frozen=True):
    """A pause requested by the user, see `PauseCommand`. `until` is in UTC, or None for indefinite."""

    reason: str
    until: datetime | None = None
    stays_loaded: bool = False


class PolicyInput(Struct, frozen=True):
    """The input to every rule.

    Attributes:
        time: naive local time.
        traffic, month_traffic: bytes transferred today, and in this month.
        taken_by, heat, disk_stays_full: see `Trends`.
    """

    limits: LimitSettings
    when: Conditions
    readings: Readings
    time: datetime
    pause: Pause | None = None
    traffic: int = 0
    taken_by: str = ""
    heat: float = 1.0
    disk_stays_full: bool = False
    month_traffic: int = 0


class RuleResult(Struct, frozen=True):
    """The result of one rule.

    Attributes:
        sentence: the explanation shown if the rule throttles or pauses training.
        until: when the pause ends, in local time, if known.
        duty: the allowed duty cycle.
        blocks_transfers: whether weight transfers must stop too.
    """

    reason: Reason
    verdict: Literal["allows", "lowers", "pauses", "unknown"]
    seen: str
    sentence: str = ""
    until: datetime | None = None
    duty: float = 1.0
    blocks_transfers: bool = False


class PolicyDecision(Struct, frozen=True):
    """The combined result of all rules.

    Attributes:
        may_train: whether training is allowed.
        may_transfer: whether weight transfers are allowed.
        duty, threads, upload, download: the effective limits, as in the settings.
    """

    manners: Manners = Manners()
    may_train: bool = True
    may_transfer: bool = True
    duty: float = 1.0
    threads: int = 0
    upload: float = 0.0
    download: float = 0.0


def evaluate_policy(now: PolicyInput) -> PolicyDecision:
    """Evaluate all rules. The reason comes from the first that pauses, or else the first that throttles."""
    results = [result for rule in RULES for result in rule(now)]
    pausing = [one for one in results if one.verdict == "pauses"]
    lowering = [one for one in results if one.verdict == "lowers"]
    first = next(iter([*pausing, *lowering]), None)
    limits, is_used = now.limits, any(one.reason == "in_use" for one in lowering)
    caps = limits.in_use if is_used else limits
    return PolicyDecision(
        manners=Manners(
            reason=first.reason if first else "",
            sentence=first.sentence if first else "",
            until=_utc(first.until) if first and first.until else "",
            next=_describe_next(now, results),
            rules=tuple(RuleView(one.reason, one.verdict, one.seen) for one in results),
        ),
        may_train=not pausing,
        may_transfer=not any(one.blocks_transfers for one in pausing),
        duty=min([limits.duty, *(one.duty for one in lowering)]),
        threads=_stricter(limits.threads, caps.threads),
        upload=_stricter(limits.upload, caps.upload),
        download=_stricter(limits.download, caps.download),
    )


# -- rules -------------------------------------------------------------------------------------------


def user_pause_rule(now: PolicyInput) -> Iterator[RuleResult]:
    if now.pause is None:
        return
    until = now.pause.until.astimezone().replace(tzinfo=None) if now.pause.until else None
    yield RuleResult("user", "pauses", "paused", now.pause.reason, until)


def schedule_rule(now: PolicyInput) -> Iterator[RuleResult]:
    hours = now.when.hours
    if not hours:
        return
    schedule = ", ".join(hours)
    if is_within(hours, now.time):
        yield RuleResult("schedule", "allows", schedule)
    else:
        sentence = f"training is scheduled for {schedule}"
        yield RuleResult("schedule", "pauses", schedule, sentence, next_change(hours, now.time))


def battery_rule(now: PolicyInput) -> Iterator[RuleResult]:
    on_battery, charge = now.readings.on_battery, now.readings.charge
    if now.when.on_battery or (on_battery is False and charge is None):
        return
    if on_battery is None:
        yield RuleResult("battery", "unknown", "battery unknown")
    elif on_battery:
        seen = "on battery" if charge is None else f"on battery, {100 * charge:.0f} %"
        yield RuleResult("battery", "pauses", seen, "this computer is on battery power")
    else:
        yield RuleResult("battery", "allows", "on mains")


def user_activity_rule(now: PolicyInput) -> Iterator[RuleResult]:
    """Terminal activity counts only for `idle`, because a busy GPU does not disturb a terminal."""
    screen, terminal, wanted = now.readings.screen_idle_s, now.readings.terminal_idle_s, now.when.idle
    if wanted:
        known = [idle for idle in (screen, terminal) if idle is not None]
        idle = min(known, default=None)
        if idle is None or (screen is None and idle >= wanted):
            yield RuleResult("in_use", "unknown", "screen activity unknown")
            return
        if idle < wanted:
            sentence = (
                f"this computer is in use; training resumes after {human_seconds(wanted)} of inactivity"
            )
            yield RuleResult("in_use", "pauses", _describe_idle(idle), sentence)
            return
        yield RuleResult("in_use", "allows", _describe_idle(idle))
    elif screen is None:
        yield RuleResult("in_use", "unknown", "screen activity unknown")
    elif screen < IN_USE_S and _is_lower(now.limits):
        sentence = "training is throttled while you use this computer"
        yield RuleResult("in_use", "lowers", _describe_idle(screen), sentence, duty=now.limits.in_use.duty)
    else:
        yield RuleResult("in_use", "allows", _describe_idle(screen))


def gpu_busy_rule(now: PolicyInput) -> Iterator[RuleResult]:
    gpus = now.readings.gpus
    if now.when.gpu_shared or not gpus:
        return
    if now.taken_by:
        seen = f"{now.taken_by} is using the GPU"
        yield RuleResult("gpu_busy", "pauses", seen, f"{seen}; training resumes a few minutes after it stops")
    elif all(gpu.other_busy is None for gpu in gpus):
        yield RuleResult("gpu_busy", "unknown", "other GPU use unknown")
    else:
        yield RuleResult("gpu_busy", "allows", "GPU free")


def running_programs_rule(now: PolicyInput) -> Iterator[RuleResult]:
    if not now.when.not_while:
        return
    running = now.readings.running
    if running is None:
        yield RuleResult("app_running", "unknown", "programs unknown")
    elif running:
        seen = f"{running[0]} is running"
        yield RuleResult("app_running", "pauses", seen, seen)
    else:
        yield RuleResult("app_running", "allows", f"{', '.join(now.when.not_while)} not running")


def metered_network_rule(now: PolicyInput) -> Iterator[RuleResult]:
    if now.when.on_metered:
        return
    metered = now.readings.metered
    if metered is None:
        yield RuleResult("metered", "unknown", "network cost unknown")
    elif metered:
        sentence = "this network is metered"
        yield RuleResult("metered", "pauses", "metered network", sentence, blocks_transfers=True)
    else:
        yield RuleResult("metered", "allows", "network not metered")


def daily_traffic_rule(now: PolicyInput) -> Iterator[RuleResult]:
    limit = now.limits.per_day
    if not limit:
        return
    seen = f"{human_bytes(now.traffic)} of {human_bytes(limit)} today"
    if now.traffic < limit:
        yield RuleResult("quota", "allows", seen)
        return
    midnight = now.time.replace(hour=0, minute=0, second=0, microsecond=0) + timedelta(days=1)
    yield RuleResult(
        "quota", "pauses", seen, "today's traffic limit is reached", midnight, blocks_transfers=True
    )


def _monthly_traffic_rule(now: PolicyInput) -> Iterator[RuleResult]:
    limit = now.limits.per_month
    if not limit:
        return
    seen = f"{human_bytes(now.month_traffic)} of {human_bytes(limit)} this month"
    if now.month_traffic < limit:
        yield RuleResult("quota", "allows", seen)
        return
    first = datetime(now.time.year + now.time.month // 12, now.time.month % 12 + 1, 1)
    sentence = "this month's traffic limit is reached"
    yield RuleResult("quota", "pauses", seen, sentence, first, blocks_transfers=True)


def temperature_rule(now: PolicyInput) -> Iterator[RuleResult]:
    limits, readings = now.limits, now.readings
    known = [gpu.temperature_c for gpu in readings.gpus] if readings.gpus else [readings.cpu.temperature_c]
    limit = limits.gpu_temperature if readings.gpus else limits.cpu_temperature
    if not limit:
        return
    degrees = max((one for one in known if one is not None), default=None)
    if degrees is None:
        yield RuleResult("thermal", "unknown", "temperature unknown")
        return
    seen = f"{degrees:.0f} °C"
    if now.heat >= 1:
        yield RuleResult("thermal", "allows", seen)
    elif now.heat > 0:
        yield RuleResult("thermal", "lowers", seen, f"throttled to stay below {limit} °C", duty=now.heat)
    else:
        yield RuleResult("thermal", "pauses", seen, f"cooling down: above {limit} °C")


def disk_space_rule(now: PolicyInput) -> Iterator[RuleResult]:
    free, used, limit = now.readings.disk_free, now.readings.disk_used, now.limits.disk
    if free is not None and free < DISK_FREE_MIN:
        seen = f"{human_bytes(free)} free"
        yield RuleResult("disk_full", "pauses", seen, f"the disk is full: {seen}; free some space")
    elif limit and used is not None and used > limit:
        seen = f"{human_bytes(used)} of {human_bytes(limit)} on disk"
        if not now.disk_stays_full:
            yield RuleResult("disk_full", "allows", f"{seen}: deleting older weights")
            return
        repair = "raise `disk` under [limits], or leave other swarms"
        yield RuleResult("disk_full", "pauses", seen, f"the disk limit is reached: {seen}; {repair}")


def keep_awake_rule(now: PolicyInput) -> Iterator[RuleResult]:
    """Report whether `keep_awake` works. This rule never restricts training."""
    asleep = now.readings.asleep
    if asleep:
        yield RuleResult("awake", "unknown", f"may fall asleep: {asleep}")
    elif asleep is not None:
        yield RuleResult("awake", "allows", "kept awake")


RULES = (
    user_pause_rule,
    disk_space_rule,
    schedule_rule,
    battery_rule,
    metered_network_rule,
    _monthly_traffic_rule,
    daily_traffic_rule,
    user_activity_rule,
    running_programs_rule,
    gpu_busy_rule,
    temperature_rule,
    keep_awake_rule,
)
"""In order of priority: rules that need the user to act, then those with the longest pauses."""


# -- helpers -----------------------------------------------------------------------------------------


def _describe_next(now: PolicyInput, results: list[RuleResult]) -> str:
    """Describe when the current pause ends or the next one starts, if known."""
    if now.pause is not None and now.pause.until is None:
        return "run `p2ptrain resume` to continue"
    pausing = [one for one in results if one.verdict == "pauses"]
    hours = now.when.hours
    if not pausing:
        change = next_change(hours, now.time)
        return f"pauses at {clock(change, now.time)}" if change else ""
    ends = [one.until for one in pausing if one.until is not None]
    if len(ends) < len(pausing):
        return ""
    end = max(ends)
    if not is_within(hours, end):
        end = next_change(hours, end) or end
    return f"resumes at {clock(end, now.time)}"


def _describe_idle(idle: Seconds) -> str:
    return f"idle for {human_seconds(idle)}" if idle >= IN_USE_S else "in use"


def _is_lower(limits: LimitSettings) -> bool:
    """Return whether any in-use limit is stricter than the general one."""
    less = limits.in_use
    rates = (less.upload, limits.upload), (less.download, limits.download), (less.threads, limits.threads)
    return less.duty < limits.duty or any(_stricter(low, high) != high for low, high in rates)


def _stricter[Bound: (int, float)](one: Bound, other: Bound) -> Bound:
    """Return the lower of two limits, where 0 means unlimited."""
    return min(one, other) if one and other else one or other


def _utc(local: datetime) -> str:
    return local.astimezone(UTC).isoformat(timespec="seconds")
