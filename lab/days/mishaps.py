"""Ordinary mishaps, drawn at random: bad GPUs, outages of the server, partitions and restored disks."""

from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from random import Random
from typing import NamedTuple

from lab.days.schedules import HOUR, Visit

SERVER = -1
"""In place of a member's number."""

HARMS = 1.0, 0.25, 0.05
"""The error in a bad GPU's steps, as a share of their length. Alone, it adds 5 % in 2, 8 or 40 minutes."""


@dataclass(frozen=True)
class Mishap:
    """Times are in seconds.

    kind: `nan`, a GPU whose losses are not numbers; `harm`, one whose steps damage the weights; `outage`;
        `partition`, in which these computers reach only each other; `stall`, a partition that only
        downloads cannot cross; or `disk`, which at `end` is put back to what it held at `begin`.
    """

    kind: str
    who: tuple[int, ...]
    begin: float
    end: float
    strength: float = 0.0

    def __str__(self) -> str:
        who = ",".join("server" if one == SERVER else str(one) for one in self.who)
        strength = f"={self.strength:g}" if self.strength else ""
        return f"{self.kind}{strength}:{who}:{self.begin / HOUR:.3f}-{self.end / HOUR:.3f}"

    @classmethod
    def parse(cls, text: str) -> Mishap:
        """Read what `str` gives, such as `harm=0.25:1:2-3.5`, in hours."""
        named, who, hours = text.split(":")
        kind, _, strength = named.partition("=")
        begin, end = (HOUR * float(one) for one in hours.split("-"))
        numbers = tuple(SERVER if one == "server" else int(one) for one in who.split(","))
        return cls(kind, numbers, begin, end, float(strength or 0))

    @property
    def is_of_gpu(self) -> bool:
        return self.kind in ("nan", "harm")

    @property
    def divides(self) -> bool:
        return self.kind in ("partition", "stall")

    def holds(self, at: float) -> bool:
        return self.begin <= at < self.end


def draw(rng: Random, visits: list[Visit], count: int, until: float) -> list[Mishap]:
    """Each begins while somebody trains, and is over at `until`. Half of them are bad GPUs."""
    members = sorted({one.member for one in visits})
    found: list[Mishap] = []
    while len(found) < count:
        visit = rng.choice([one for one in visits if one.end <= until])
        begin = rng.uniform(visit.begin + 600, visit.end)
        kind = rng.choice(["nan", "harm", "harm", "outage", "partition", "disk"])
        end = min(until, begin + HOUR * rng.choice([0.01, 0.25, 1, 4]) * rng.uniform(0.5, 1.5))
        who: tuple[int, ...] = (visit.member,)
        if kind == "outage" or (kind == "disk" and rng.random() < 0.5):
            who = (SERVER,)
        elif kind == "partition":
            who += tuple(one for one in members if one != visit.member and rng.random() < 0.3)
            kind = Random(begin).choice(["partition", "stall"])
        mishap = Mishap(kind, who, begin, end, rng.choice(HARMS) if kind == "harm" else 0.0)
        if not any(_clashes(mishap, other) for other in found):
            found.append(mishap)
    return sorted(found, key=lambda one: one.begin)


def _clashes(one: Mishap, other: Mishap) -> bool:
    """A computer has one mishap at a time, and the network one partition."""
    is_same = set(one.who) & set(other.who) or (one.divides and other.divides)
    return bool(is_same) and one.begin <= other.end and other.begin <= one.end


class _Held(NamedTuple):
    """A model's work in seconds: all of it, and what was trained on this schedule."""

    total_s: float = 0.0
    trained_s: float = 0.0


def sound_limit_s(
    visits: list[Visit], mishaps: list[Mishap], *, has_server: bool, done_s: float = 0.0
) -> float:
    """Return the time of sound members in the model with the most work, from the schedule alone.

    Transfers are free, faults are noticed at once, and branches never merge. A member is sound while its
    GPU is. `done_s` is the work in the founder's first weights, which others lack until they meet them.
    """
    times = {at for one in (*visits, *mishaps) for at in (one.begin, one.end)}
    held = defaultdict(_Held, {0: _Held(done_s)})
    backups: dict[Mishap, _Held] = {}
    for begin, end in pairwise(sorted(times)):
        for one in (one for one in mishaps if one.kind == "disk"):
            if one.begin == begin:
                backups[one] = held[one.who[0]]
            if one.end == begin:
                held[one.who[0]] = backups[one]
        now = [one for one in mishaps if one.holds(begin)]
        out = {who for one in now if one.is_of_gpu or one.kind == "outage" for who in one.who}
        here = {one.member for one in visits if one.begin <= begin < one.end}
        here = (here | {SERVER} if has_server else here) - out
        apart = {who for one in now if one.divides for who in one.who}
        for group in (here & apart, here - apart):
            best = max((held[one] for one in group), default=_Held())
            added_s = len(group - {SERVER}) * (end - begin)
            held |= dict.fromkeys(group, _Held(best.total_s + added_s, best.trained_s + added_s))
    return max(held.values()).trained_s
