"""A member's states, which `__init__.py` describes, and what it knows of its candidate or leader."""

import math
from dataclasses import dataclass, field
from enum import Enum, auto

from p2ptrain.coordination.contract import PeerMessage
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.history.evidence import Evidence


class State(Enum):
    OPENING = auto()
    SEEKING = auto()
    LEADING = auto()
    TRYING = auto()
    LOADING = auto()
    FOLLOWING = auto()
    RESTING = auto()
    FINISHED = auto()


FREE = (State.SEEKING, State.LEADING)
"""In these, a member campaigns."""

_ALWAYS = (*FREE, State.OPENING, State.TRYING, State.RESTING, State.FINISHED)

NEXT = {
    State.OPENING: (*FREE, State.OPENING, State.TRYING, State.FOLLOWING),
    State.SEEKING: _ALWAYS,
    State.LEADING: _ALWAYS,
    State.TRYING: (*_ALWAYS, State.LOADING, State.FOLLOWING),
    State.LOADING: (*_ALWAYS, State.LOADING),
    State.FOLLOWING: _ALWAYS,
    State.RESTING: (State.SEEKING, State.OPENING, State.FINISHED),
    State.FINISHED: (),
}


@dataclass
class Upstream:
    """The member that this one tries or follows, and how far it has got with it.

    round, work: what that one has claimed. Its records must bear it out.
    own_work: this member's work then. A snapshot must have as much.
    began: when it was first tried, or when the member last had a place in a round.
    heard: when the other last showed progress.
    evidence: why its snapshot would be believed, if that is known already.
    asker: a server that wants to know what this member thinks of that snapshot.
    is_believed: the asker believes the work of that snapshot.
    kept: the digest of a kept snapshot, if the member asks for that one.
    is_comparison: the member wants to know whether its own weights are spoilt beside that snapshot.
    is_called: that one has found this member's work unproven, and has called it over.
    had_time: the asker has found that there was time for that snapshot's work.
    takes_part: whether the member has had a place in an open round of that leader.
    outranks_since: since when the member could lead in its place, and should.
    early: records that have overtaken an earlier one.
    expected: the last record that was asked for.
    """

    peer: PeerId
    round: int
    work: int
    own_work: int
    began: Seconds
    heard: Seconds
    evidence: Evidence | None = None
    asker: PeerId | None = None
    is_believed: bool = False
    kept: bytes = b""
    is_comparison: bool = False
    is_called: bool = False
    had_time: bool = False
    wants_snapshot: bool = False
    has_rewound: bool = False
    takes_part: bool = False
    outranks_since: Seconds = math.inf
    early: dict[int, PeerMessage] = field(default_factory=dict)
    expected: int = 0
