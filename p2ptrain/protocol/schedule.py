"""Where a run is in the schedule of its learning rate, also after its founder has changed its length.

The *decay* goes from 0, the full rate, to 1, the last. It is linear in the tokens between *corners*, of
which the start and the goal are two. A new goal adds a corner where the run is, so the rate never jumps.
"""

from itertools import pairwise
from typing import Annotated

from msgspec import Meta

from p2ptrain.protocol.messages import Natural

CORNERS_MAX = 16

Corner = tuple[Natural, Annotated[float, Meta(ge=0, le=1)]]
Corners = Annotated[tuple[Corner, ...], Meta(max_length=CORNERS_MAX)]

WARMING = 0.1
"""A longer run takes this share of what is left of it to get back to a higher rate."""


def decay(corners: Corners, goal: int, tokens: float) -> float:
    for (begin, first), (end, last) in pairwise([(0, 0.0), *corners, (goal, 1.0)]):
        if begin <= tokens < end:
            return first + (last - first) * (tokens - begin) / (end - begin)
    return 1.0


def redirected(corners: Corners, goal: int, tokens: int, new_goal: int) -> Corners:
    """Return the corners of a run that gets a new goal after `tokens`.

    A shorter run decays from the rate that it has. A longer one first returns to the rate that it would have
    if it had been planned that long.
    """
    if not 0 < tokens < new_goal:
        return ()
    now = decay(corners, goal, tokens)
    found = [one for one in corners if one[0] < tokens]
    found.append((tokens, now))
    warm_at = tokens + round(WARMING * (new_goal - tokens))
    if warm_at / new_goal < now:
        found.append((warm_at, warm_at / new_goal))
    return tuple(found[-CORNERS_MAX:])
