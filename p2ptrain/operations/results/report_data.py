"""Turns this node's history into the figures that a report shows."""

import math
from collections.abc import Sequence
from itertools import groupby, pairwise

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.control.api import Point, Sighting, Status

WITHDRAWN_S = 60.0
"""A speedup that lapses for a shorter time is noise in a few exchanges (guess)."""


class ReportPoint(Struct, frozen=True):
    """A point of the curves. Unknown values are None.

    seconds: time since the first point, including downtime.
    samples, bytes: totals since the first point, across restarts.
    test_loss, test_accuracy: the final result.
    gap: whether the daemon restarted just before this point.
    """

    seconds: float
    samples: int
    bytes: int
    train_loss: float | None
    loss: float | None
    accuracy: float | None
    test_loss: float | None
    test_accuracy: float | None
    gap: bool


class TimeSpent(Struct, frozen=True):
    """A breakdown of the daemon's running time, in seconds."""

    training: float
    exchange: float
    waiting: float
    paused: float

    @property
    def total(self) -> float:
        return self.training + self.exchange + self.waiting + self.paused


class PeerActivity(Struct, frozen=True):
    """A member's contribution and presence.

    samples: its self-reported lifetime total.
    there: (start, end) of each online period, in seconds since the first point.
    came, went: how often this node saw it connect and disconnect.
    trains: false for a server.
    """

    peer: str
    name: str
    samples: int
    there: list[tuple[float, float]]
    came: int = 0
    went: int = 0
    trains: bool = True


class ReportData(Struct, frozen=True):
    """All the figures of a report.

    rounds: how often weights from peers were merged or adopted.
    speed: the latest number of computers, and their speedup over this one.
    """

    began: float
    moments: list[ReportPoint]
    spent: TimeSpent
    rounds: int
    peers: list[PeerActivity]
    speed: tuple[int, float] | None = None

    @property
    def seconds(self) -> float:
        """The time from the first point to the last."""
        return self.moments[-1].seconds


def build_report_data(
    points: Sequence[Point], sightings: Sequence[Sighting], own_name: str, own_peer: str
) -> ReportData:
    """Summarise a history of at least one point. This node comes first in `peers`."""
    began = points[0].time
    runs = [list(run) for _, run in groupby(points, lambda point: point.boot)]
    sessions = [(run[0].time - began, run[-1].time - began) for run in runs]
    own = PeerActivity(own_peer, own_name, points[-1].samples, sessions)
    ends = {run[0].boot: run[-1].time - began for run in runs}
    return ReportData(
        began=began,
        moments=_moments(runs, began),
        spent=_spent(runs),
        rounds=round(sum(_increase(run, "rounds") for run in runs)),
        peers=[own, *_others(sightings, ends, began)],
        speed=_speed(points),
    )


def _speed(points: Sequence[Point]) -> tuple[int, float] | None:
    """Return the last speedup, unless training together went on without one: then it was withdrawn."""
    last = next((item for item in reversed(points) if item.speedup), None)
    if last is None or last.speedup is None:
        return None
    later = [item.time for item in points if item.time > last.time and item.computers > 1]
    return None if later and later[-1] - later[0] > WITHDRAWN_S else (last.computers, last.speedup)


def _moments(runs: list[list[Point]], began: float) -> list[ReportPoint]:
    moments: list[ReportPoint] = []
    first = runs[0][0]
    before = -first.bytes_sent - first.bytes_received
    for run in runs:
        for index, point in enumerate(run):
            moments.append(
                ReportPoint(
                    seconds=point.time - began,
                    samples=point.samples - first.samples,
                    bytes=before + point.bytes_sent + point.bytes_received,
                    train_loss=point.train_loss,
                    loss=point.loss,
                    accuracy=point.accuracy,
                    test_loss=point.test_loss,
                    test_accuracy=point.test_accuracy,
                    gap=index == 0 and len(moments) > 0,
                )
            )
        before = moments[-1].bytes
    return moments


def _spent(runs: list[list[Point]]) -> TimeSpent:
    paused = sum(
        later.time - earlier.time
        for run in runs
        for earlier, later in pairwise(run)
        if earlier.state == "paused"
    )
    ran = sum(run[-1].time - run[0].time for run in runs)
    training = sum(_increase(run, "compute_s") for run in runs)
    exchange = sum(_increase(run, "exchange_s") for run in runs)
    return TimeSpent(training, exchange, max(0.0, ran - paused - training - exchange), paused)


def _increase(run: list[Point], name: str) -> float:
    """Return how much a counter grew. It starts at zero, but `--since` may cut off the start of a run."""
    return float(getattr(run[-1], name) - getattr(run[0], name))


def _others(sightings: Sequence[Sighting], ends: dict[int, float], began: float) -> list[PeerActivity]:
    peers: dict[str, list[Sighting]] = {}
    for item in sightings:
        peers.setdefault(item.peer, []).append(item)
    activities = [_activity(seen, ends, began) for seen in peers.values()]
    return sorted(activities, key=lambda peer: -peer.samples)


def _activity(seen: list[Sighting], ends: dict[int, float], began: float) -> PeerActivity:
    """Turn sightings into online periods. This node's downtime does not count as the peer leaving."""
    there: list[tuple[float, float]] = []
    came = went = 0
    since, is_online = None, False
    for item, following in zip(seen, [*seen[1:], None], strict=True):
        at = item.time - began
        if item.connected:
            since = at if since is None else since
            came += not is_online
            is_online = True
        elif since is not None:
            there.append((since, at))
            went += 1
            since, is_online = None, False
        if since is not None and (following is None or following.boot != item.boot):
            there.append((since, max(since, ends.get(item.boot, at))))
            since = None
    last, samples = seen[-1], max(item.samples for item in seen)
    return PeerActivity(last.peer, last.name, samples, there, came, went, bool(last.trains or samples))


def with_totals(data: ReportData, history: Sequence[Sighting], status: Status | None) -> ReportData:
    """Give every member its lifetime total, also one that left before the period.

    The history lags behind by up to 2 %, so a running daemon's reports take its place.
    """
    known = {one.peer: (one.name, one.samples) for one in history if one.samples}
    if status is not None and status.contribution is not None and status.contribution.samples:
        known |= {one.peer: (one.name or one.short, one.samples) for one in status.node.peers if one.samples}
        known[status.peer] = status.name, status.contribution.samples
        if (rest := status.contribution.total - sum(samples for _, samples in known.values())) > 0:
            known[""] = "former members", rest
    peers = [replace(one, samples=known.pop(one.peer, ("", one.samples))[1]) for one in data.peers]
    peers += [PeerActivity(peer, name, samples, []) for peer, (name, samples) in known.items()]
    return replace(data, peers=peers)


def last_known(values: Sequence[float | None]) -> float | None:
    return next((value for value in reversed(values) if value is not None and math.isfinite(value)), None)


def since_last_step(moments: Sequence[ReportPoint]) -> list[ReportPoint]:
    """Return the points that describe the current weights."""
    return [item for item in moments if item.samples == moments[-1].samples]
