"""Who is online when, and how much of that time any design could keep."""

from dataclasses import dataclass
from itertools import pairwise
from random import Random

HOUR = 3600.0

ENDINGS = ("stop", "pause", "sleep", "cut")


@dataclass
class Visit:
    """Times are in seconds. Member 0 is the founder.

    left: when the member's time stopped being donated: after its hand-over, or at the end of the run.
    batches: those that it has trained, as the bits of a number.
    """

    member: int
    begin: float
    end: float
    ending: str = "stop"
    left: float | None = None
    batches: int = 0


def evenings(rng: Random, members: int, days: int, hours: float, zones: float) -> list[Visit]:
    """Give each member a usual hour within `zones` hours. It comes around then, for about `hours`."""
    visits = []
    for member in range(members):
        usual = rng.uniform(0, zones) if member else 0.0
        for day in range(days):
            begin = max(0.1, 24 * day + usual + rng.uniform(-1, 1)) if day or member else 0.0
            visits.append(Visit(member, HOUR * begin, HOUR * (begin + hours * rng.uniform(0.75, 1.25))))
    return visits


def turns(members: int, days: int, hours: float) -> list[Visit]:
    """Spread the members evenly over each day."""
    begins = [24 * HOUR * at / members for at in range(members * days)]
    return [Visit(at % members, begin, begin + HOUR * hours) for at, begin in enumerate(begins)]


def parse(rng: Random, text: str) -> list[Visit]:
    """Read `0:0-4,1..30:5-7`, in hours. The members of a range arrive within a minute."""
    visits = []
    for part in text.split(","):
        who, _, hours = part.partition(":")
        first, _, last = who.partition("..")
        begin, end = (HOUR * float(one) for one in hours.split("-"))
        for member in range(int(first), int(last or first) + 1):
            visits.append(Visit(member, begin + (rng.uniform(0, 60) if last else 0.0), end))
    return visits


def limit(visits: list[Visit], *, has_server: bool) -> float:
    """Return the share of the time in one model, if transfers are free and branches never merge."""
    spans = [
        (one.member, one.begin, min(one.end, one.end if one.left is None else one.left)) for one in visits
    ]
    held: dict[int | None, float] = {}
    for begin, end in pairwise(sorted({at for _, *times in spans for at in times})):
        here = [member for member, first, last in spans if first <= begin < last]
        holders = [*here, None] if has_server else here
        best = max((held.get(one, 0.0) for one in holders), default=0.0)
        held |= dict.fromkeys(holders, best + len(here) * (end - begin))
    return max(held.values()) / sum(last - first for _, first, last in spans)
