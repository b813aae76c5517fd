"""Combines the witnesses' summaries by taking medians. All lists hold the most senior witness first."""

from bisect import bisect_right
from collections.abc import Sequence
from typing import TypeVar

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.control.milestones import sentence_of
from p2ptrain.daemon.page.summary import CURVE_POINTS_MAX, CurvePoint, PublicSample, TrainingSummary
from p2ptrain.protocol.types import clean

SIGN_EVERY_S = (16, 512)
"""A young swarm changes quickly, while an old one should cost little traffic (guess)."""

SPREAD_S = 60
"""The time for a summary to cross the swarm (guess)."""

N = TypeVar("N", int, float)
Curve = Sequence[CurvePoint]


class AgreedProgress(Struct, frozen=True):
    """What the witnesses agree on; see `TrainingSummary`."""

    curve: tuple[CurvePoint, ...] = ()
    parameters: int = 0
    speedup: float | None = None
    is_finished: bool = False
    devices: tuple[str, ...] = ()
    milestones: dict[str, int] = {}
    sample: PublicSample | None = None


def agree(summaries: Sequence[TrainingSummary], now: float) -> AgreedProgress:
    """Take the consensus. A witness that has left keeps its vote on the time before it left."""
    if not summaries:
        return AgreedProgress()
    # The senior witness may be the only one that saw the start.
    start = min(summaries[0].curve[0].time, _median([one.curve[0].time for one in summaries]))
    newest = min(now, max(one.time for one in summaries))
    since = newest - absent_after_s(newest - start)
    present = [one for one in summaries if one.time >= since]
    end = max(start, _median([one.curve[-1].time for one in present]))
    curve = []
    for time in _grid(start, end):
        voters = [one for one in summaries if one.curve[0].time <= time and one.time >= min(time, since)]
        if points := [_at(one.curve, time) for one in voters]:
            accuracy = _optional_median([one.accuracy for one in points])
            curve.append(CurvePoint(time, _median([one.loss for one in points]), accuracy))
    return AgreedProgress(
        curve=tuple(curve),
        parameters=_median([one.parameters for one in summaries]),
        speedup=_optional_median([one.speedup for one in present]),
        is_finished=bool(_median([int(one.is_finished) for one in present])),
        devices=tuple(dict.fromkeys(clean(one.device, len(one.device)) for one in present if one.device)),
        milestones=_milestones(present),
        sample=next((one.sample for one in (*present, *summaries) if one.sample), None),
    )


def extend(agreed: Curve, own: Curve) -> tuple[CurvePoint, ...]:
    """Return a witness's curve: its own measurements, and the consensus for the times that it missed."""
    if not (times := [point.time for point in (*agreed, *own)]):
        return ()
    curve, before = [], -1
    for time in _grid(min(times), max(times)):
        known = [_at(one, time) for one in (own, agreed) if one and one[0].time <= time]
        recent = (point for point in known if point.time > before)
        curve.append(replace(next(recent, max(known, key=lambda point: point.time)), time=time))
        before = time
    return tuple(curve)


def sign_every_s(age_s: float) -> int:
    """Return how often witnesses sign once the swarm has trained for `age_s`."""
    return min(max(_spacing_s(4 * age_s), SIGN_EVERY_S[0]), SIGN_EVERY_S[1])


def absent_after_s(age_s: float) -> int:
    """Return how old a summary must be for its author to count as absent."""
    return 2 * sign_every_s(age_s) + SPREAD_S


def _median(values: Sequence[N]) -> N:
    """Return the median. Of an even number the most junior is left out, so that it cannot cause a tie."""
    odd = values if len(values) % 2 else values[:-1]
    return sorted(odd)[len(odd) // 2]


def _optional_median(values: Sequence[float | None]) -> float | None:
    """Like `_median`, for values that are not negative. None is a vote too, or one liar would decide."""
    median = _median([-1.0 if value is None else value for value in values])
    return None if median < 0 else median


def _milestones(summaries: Sequence[TrainingSummary]) -> dict[str, int]:
    """Return the milestones of the majority and of the senior witness, the oldest first."""
    found = {}
    for key in sorted({key for one in summaries for key in one.milestones if sentence_of(key)}):
        times = [one.milestones[key] for one in summaries if key in one.milestones]
        if key in summaries[0].milestones or 2 * len(times) > len(summaries):
            found[key] = min(_median(times), summaries[0].milestones.get(key, max(times)))
    return dict(sorted(found.items(), key=lambda item: item[1]))


def _spacing_s(span_s: float) -> int:
    return 1 << int(max(span_s, 0) // (CURVE_POINTS_MAX - 2)).bit_length()


def _grid(start: int, end: int) -> list[int]:
    """Return the times of a curve. They are multiples of a power of two, so thinning moves no point."""
    spacing = _spacing_s(end - start)
    return sorted({start, *range(start - start % spacing + spacing, end, spacing), end})


def _at(curve: Curve, time: int) -> CurvePoint:
    return curve[bisect_right(curve, time, key=lambda point: point.time) - 1]
