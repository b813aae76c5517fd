"""What happened in a swarm, as this computer lived it: everything that a report shows, as numbers."""

import math
from collections.abc import Sequence
from itertools import groupby, pairwise

from msgspec import Struct

from p2ptrain.control.api import Point, Sighting

OWN = "this computer"


class Moment(Struct, frozen=True):
    """One point of the curves. None: not known.

    seconds: since the first, also while the daemon was off. samples, bytes: since the first, over all starts.
    test_loss, test_accuracy: of the result. gap: the daemon was started anew just before.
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


class Spent(Struct, frozen=True):
    """Where the seconds went in which the daemon ran."""

    training: float
    exchange: float
    waiting: float
    paused: float

    @property
    def all(self) -> float:
        """Seconds in all."""
        return self.training + self.exchange + self.waiting + self.paused


class Peer(Struct, frozen=True):
    """A member. samples: trained on in its whole life, as it says.

    there: (from, to) in seconds as above. came, went: how often, while this computer was there to see it.
    """

    peer: str
    name: str
    samples: int
    there: list[tuple[float, float]]
    came: int = 0
    went: int = 0


class Story(Struct, frozen=True):
    """All of it. rounds: how often others' weights were mixed in or taken over.

    speed: computers and their speedup over this one, as measured last.
    """

    began: float
    moments: list[Moment]
    spent: Spent
    rounds: int
    peers: list[Peer]
    speed: tuple[int, float] | None = None

    @property
    def seconds(self) -> float:
        """From the first point to the last."""
        return self.moments[-1].seconds


def tell(points: Sequence[Point], sightings: Sequence[Sighting], own_name: str, own_peer: str) -> Story:
    """Put together what a history holds, one point at least; this computer comes first among the peers."""
    began = points[0].time
    runs = [list(run) for _, run in groupby(points, lambda point: point.boot)]
    lives = [(run[0].time - began, run[-1].time - began) for run in runs]
    own = Peer(own_peer, own_name, points[-1].samples, lives)
    ends = {run[0].boot: run[-1].time - began for run in runs}
    return Story(
        began=began,
        moments=_moments(runs, began),
        spent=_spent(runs),
        rounds=round(sum(_grown(run, "rounds") for run in runs)),
        peers=[own, *_others(sightings, ends, began)],
        speed=next(((one.computers, one.speedup) for one in reversed(points) if one.speedup), None),
    )


def _moments(runs: list[list[Point]], began: float) -> list[Moment]:
    moments: list[Moment] = []
    first = runs[0][0]
    before = -first.bytes_sent - first.bytes_received
    for run in runs:
        for place, point in enumerate(run):
            moments.append(
                Moment(
                    seconds=point.time - began,
                    samples=point.samples - first.samples,
                    bytes=before + point.bytes_sent + point.bytes_received,
                    train_loss=point.train_loss,
                    loss=point.loss,
                    accuracy=point.accuracy,
                    test_loss=point.test_loss,
                    test_accuracy=point.test_accuracy,
                    gap=place == 0 and len(moments) > 0,
                )
            )
        before = moments[-1].bytes
    return moments


def _spent(runs: list[list[Point]]) -> Spent:
    paused = sum(
        later.time - earlier.time
        for run in runs
        for earlier, later in pairwise(run)
        if earlier.state == "paused"
    )
    ran = sum(run[-1].time - run[0].time for run in runs)
    training = sum(_grown(run, "compute_s") for run in runs)
    exchange = sum(_grown(run, "exchange_s") for run in runs)
    return Spent(training, exchange, max(0.0, ran - paused - training - exchange), paused)


def _grown(run: list[Point], name: str) -> float:
    """Return how much a count grew; it begins at nothing with each start, but a part may be asked for."""
    return float(getattr(run[-1], name) - getattr(run[0], name))


def _others(sightings: Sequence[Sighting], ends: dict[int, float], began: float) -> list[Peer]:
    peers: dict[str, list[Sighting]] = {}
    for one in sightings:
        peers.setdefault(one.peer, []).append(one)
    told = [_life(seen, ends, began) for seen in peers.values()]
    return sorted(told, key=lambda peer: -peer.samples)


def _life(seen: list[Sighting], ends: dict[int, float], began: float) -> Peer:
    """Make stays of sightings. While this computer is off nobody is seen, but nobody has gone for that."""
    there: list[tuple[float, float]] = []
    came = went = 0
    since, is_here = None, False
    for one, following in zip(seen, [*seen[1:], None], strict=True):
        at = one.time - began
        if one.connected:
            since = at if since is None else since
            came += not is_here
            is_here = True
        elif since is not None:
            there.append((since, at))
            went += 1
            since, is_here = None, False
        if since is not None and (following is None or following.boot != one.boot):
            there.append((since, max(since, ends.get(one.boot, at))))
            since = None
    return Peer(seen[-1].peer, seen[-1].name, max(one.samples for one in seen), there, came, went)


def known(values: Sequence[float | None]) -> float | None:
    """Return the last value that is known."""
    return next((value for value in reversed(values) if value is not None and math.isfinite(value)), None)


def newest(moments: Sequence[Moment]) -> list[Moment]:
    """Return the moments since the last training: what was measured before is of other weights."""
    return [one for one in moments if one.samples == moments[-1].samples]
