"""Says which other result a settled member must look at. Members that have ended apart have *rival* results.

Results are ranked by their holders: a trusted one counts most, then an invited one, then their number, and
then the first in the order of ids. Holders out of reach count too, or members with different connections
could each find their own result the highest. A member looks at a rival in two cases:

    it ranks higher                 it takes the rival, unless its own result is clearly better
    its holders refuse this result  it takes the rival if that is better

A member lists the rivals that it refuses in its reports. If both sides refuse, the lower one gives way unless
the other's weights are spoilt, or only visitors hold them.

So the holders of the highest result download nothing unless somebody objects, and they change only for better
weights. Every look ends, and the pause before the next one doubles.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

from p2ptrain.coordination.comparison import Metrics, PeerMetrics
from p2ptrain.coordination.contract import Context
from p2ptrain.node.ending.participants import name_of
from p2ptrain.protocol.messages import REFUSED_MAX, Candidate, End, weights_name
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, remember

PAUSE_FIRST_S: Seconds = 2.0
PAUSE_MAX_S: Seconds = 6 * 3600.0
"""A look may have to load the model, and any member can keep changing what it says (guess)."""

WEIGHED_MAX = 64

Case = tuple[bool, bool, int]


class Rival(NamedTuple):
    """Another result for the same goal.

    holders: the members in reach that have it, the most trusted first.
    end: what the most believed holder says.
    has_say: a holder may change this member's result.
    objects: such a holder refuses this member's result.
    overrules: it ranks higher, and a holder that is no visitor objects.
    verdicts: what the objectors have measured for this member's result, if members' data differ.
    """

    result: Candidate
    end: End
    holders: list[PeerId]
    is_higher: bool
    has_say: bool
    objects: bool
    overrules: bool
    verdicts: PeerMetrics

    @property
    def blob(self) -> BlobId:
        return self.result.offer.blob

    @property
    def case(self) -> Case:
        """What speaks for it, besides its weights. A refusal holds until that grows."""
        return self.overrules, self.is_higher, len(self.verdicts)


def visitors_of(ctx: Context) -> bytes:
    """Return the short names of the visitors that train, for `Settled.visitors`."""
    return b"".join(
        name_of(peer) for peer in ctx.membership.trainers if ctx.shared_state.brief.is_visitor(peer)
    )


class Rivals:
    """One member's view of the other results. `update` renews it.

    `may_take` says whether a result could be this member's, whatever its score.
    """

    def __init__(self, ctx: Context, may_take: Callable[[Candidate], bool]) -> None:
        self._ctx = ctx
        self._may_take = may_take
        self._looks = 0
        self._rests_until: Seconds = -math.inf
        self.clear()

    def clear(self) -> None:
        """Forget what was found beside an earlier result."""
        self._found: list[Rival] = []
        self._weighed: dict[BlobId, tuple[Case, Metrics]] = {}

    def update(self) -> None:
        """Read the reports."""
        ctx = self._ctx
        settled, own = ctx.result.settled, ctx.held(ctx.result.settled_offer)
        assert settled is not None
        groups: dict[BlobId, dict[PeerId, End]] = defaultdict(dict)
        for entry in ctx.reports.entries():
            peer, end = entry.report.sender, entry.report.message.end
            if end and end.result and end.goal == settled.goal and peer != ctx.me and ctx.trusts(peer):
                groups[end.result.offer.blob][peer] = end
        # Without a file, no other member can take this one's result.
        own_rank = self._rank([ctx.me, *groups.pop(own.blob, ())]) if own else None
        name = weights_name(own.blob) if own else b""
        self._found = []
        for ends in sorted(groups.values(), key=lambda one: self._rank(list(one))):
            holders = sorted(ends, key=lambda peer: self._rank([peer]))
            heard = [peer for peer in holders if self._has_say(peer, ends[peer])]
            objectors = [peer for peer in heard if name in ends[peer].refused]
            is_higher = own_rank is None or self._rank(holders) < own_rank
            overrules = is_higher and not all(map(ctx.shared_state.brief.is_visitor, objectors))
            end = ends[(heard or holders)[0]]
            assert end.result is not None
            verdicts = {
                peer: Metrics(one.loss, one.accuracy)
                for peer in objectors
                for one in ends[peer].verdicts
                if one.weights == name
            }
            if here := list(filter(self._is_here, holders)):
                facts = is_higher, bool(heard), bool(objectors), overrules
                self._found.append(Rival(end.result, end, here, *facts, verdicts))

    def _is_here(self, peer: PeerId) -> bool:
        return self._ctx.membership.reachable(peer, self._ctx.now)

    def _rank(self, holders: list[PeerId]) -> tuple[bool, bool, int, PeerId]:
        """Return a key that sorts the highest result first."""
        brief = self._ctx.shared_state.brief
        is_trusted = any(peer in brief.trusted for peer in holders)
        return not is_trusted, all(map(brief.is_visitor, holders)), -len(holders), min(holders)

    def _has_say(self, peer: PeerId, end: End) -> bool:
        """Leave out results that a rollback has undone, and visitors that have come after the end.

        Nor does a trusted member trade a history, which was checked round by round, for a visitor's file.
        """
        ctx = self._ctx
        settled, brief = ctx.result.settled, ctx.shared_state.brief
        assert settled is not None
        if end.rollbacks < settled.rollbacks:
            return False
        keeps_history = ctx.manifest.has_history and ctx.me in brief.trusted
        return not brief.is_visitor(peer) or (name_of(peer) in settled.visitors and not keeps_history)

    def _is_refused(self, rival: Rival) -> bool:
        is_weighed = rival.blob in self._weighed and self._weighed[rival.blob][0] >= rival.case
        return is_weighed or not (rival.has_say and self._may_take(rival.result))

    @property
    def due(self) -> Rival | None:
        """The rival to look at now."""
        if self._ctx.now < self._rests_until:
            return None
        calling = (one for one in self._found if one.is_higher or one.objects)
        return next((one for one in calling if not self._is_refused(one)), None)

    def on_looked(self) -> None:
        self._rests_until = self._ctx.now + backoff(self._looks, PAUSE_FIRST_S, PAUSE_MAX_S)
        self._looks += 1

    def refuse(self, rival: Rival, found: Metrics) -> None:
        remember(self._weighed, rival.blob, (rival.case, found), WEIGHED_MAX)

    def refuse_early(self, blob: BlobId, found: Metrics) -> None:
        """Spare a second look at a result that was refused before this member's own was settled."""
        remember(self._weighed, blob, ((False, True, 0), found), WEIGHED_MAX)

    @property
    def refused(self) -> tuple[bytes, ...]:
        """The rivals that this member does not take, as it tells their holders.

        One that was weighed stays listed until the next look, or its holders would think again and again.
        """
        listed = (one for one in self._found if one.blob in self._weighed or self._is_refused(one))
        return tuple(weights_name(one.blob) for one in listed)[:REFUSED_MAX]

    @property
    def measured(self) -> list[tuple[BlobId, Metrics]]:
        """What this member has found for the rivals that it has weighed."""
        found = [(one.blob, self._weighed[one.blob][1]) for one in self._found if one.blob in self._weighed]
        return found[:REFUSED_MAX]

    @property
    def apart(self) -> int:
        """How many members in reach have another result."""
        return sum(self._is_here(peer) for one in self._found for peer in one.holders)
