"""How many members can usefully train at once. Needs no torch."""

from msgspec import Struct

from p2ptrain.planning.costs import Costs
from p2ptrain.planning.group import AT_ONCE_MAX, Group, GroupCosts
from p2ptrain.protocol.manifest import Manifest

GAIN_MIN = 1.25
"""Twice the members must be this much faster to be worth their hours."""


class Crowd(Struct, frozen=True):
    """online, useful: members at one time. speedup: of the useful ones.

    counted: the people whose hours the plan counts on.
    in_shifts: the people who would be useful if they spread over the day.
    """

    online: int
    useful: int
    speedup: float
    counted: int
    in_shifts: int


def crowd_of(manifest: Manifest, group: Group) -> Crowd | None:
    """Return None if all members are of use, or if the run takes less than a visit anyway."""
    speedup = Costs(manifest).speedup
    saturated = (count for count in range(1, AT_ONCE_MAX) if speedup(2 * count) < GAIN_MIN * speedup(count))
    useful = next(saturated, AT_ONCE_MAX)
    if group.online <= useful or (group.online <= AT_ONCE_MAX and GroupCosts(manifest).days < 1):
        return None
    return Crowd(group.online, useful, speedup(useful), group.counted.people, int(useful * 24 / group.hours))
