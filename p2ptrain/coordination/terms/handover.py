"""Lets a successor begin at once, and take up the weights that members show it later.

`failover.py` asks all members first. That suits long rounds, of which none should be wasted.
"""

import math
from collections.abc import Callable
from typing import NamedTuple, Protocol

from p2ptrain.coordination.bookkeeping import RequestTags, offer_of
from p2ptrain.coordination.contract import Context, fetch_s
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.global_weights import NewestWeights
from p2ptrain.coordination.leader_election import within_reach
from p2ptrain.coordination.terms.partition_merge import PartitionMerge, Side
from p2ptrain.protocol.effects import Effect, Publish, SetTimer
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Seconds

AHEAD_MAX = 10**6
"""A version this far ahead of the local one is a lie (guess)."""

GRACE_S = 2.0
"""The time that peers get to offer better weights before the run ends (guess)."""

_YOUNG_ROUNDS = 4


class Shown(NamedTuple):
    """Global weights that a member had from another coordinator."""

    round: int
    blob: BlobId
    size_bytes: int


class Handover:
    """Keeps a coordinator's `newest` weights the best of all that members know.

    Args:
        open_round: opens the round with this number, from the newest weights.
        on_replaced: called when those are another coordinator's, or a mixture with them.
        is_moving: whether a round's result is being written. Nothing is compared or replaced meanwhile.
    """

    TIMER = "end"

    def __init__(
        self,
        newest: NewestWeights,
        downloads: DownloadQueue[object],
        merge: PartitionMerge,
        open_round: Callable[[Context, int], list[Effect]],
        on_replaced: Callable[[], None],
        is_moving: Callable[[], bool],
    ) -> None:
        self._newest, self._downloads, self.merge = newest, downloads, merge
        self._open_round, self._on_replaced, self._is_moving = open_round, on_replaced, is_moving
        self._tag = RequestTags()
        self._waiting: Shown | None = None
        self._end_by: Seconds = math.inf

    @property
    def tag(self) -> str:
        """The tag of the request that publishes the local weights."""
        return self._tag("start")

    def on_concluded(self, now: Seconds) -> list[Effect]:
        """Give members the time of one download to show better weights, after the last round."""
        weights = self._newest.weights
        self._end_by = min(self._end_by, now + fetch_s(weights.size_bytes if weights else 0))
        return [SetTimer(self.TIMER, GRACE_S)]

    def on_timer(self, now: Seconds) -> list[Effect]:
        """Wait on while a member's weights are downloaded or compared. Without effects, the run is over."""
        is_settled = (self._downloads.is_empty and self.merge.other is None) or now >= self._end_by
        return [] if is_settled else [SetTimer(self.TIMER, GRACE_S)]

    def begin(self, ctx: Context) -> list[Effect]:
        """Resume from the newest global weights, or else start from the local ones."""
        if ctx.held(self._newest.weights) is not None:
            return self._open_round(ctx, max(1, self._newest.round))
        self._tag.advance()
        return [Publish(self.tag, OWN, ranges=self.merge.body)]

    def end(self) -> None:
        self._waiting = None
        self._tag.advance()
        self.merge.clear()

    def on_shown(self, ctx: Context, peer: PeerId, side: Side) -> list[Effect]:
        """Fetch a member's global weights if they are from a later round or another lineage."""
        newest = self._newest
        if newest.weights is None or side.blob is None:
            return []
        shown = Shown(within_reach(side.round, newest.round), side.blob, side.size_bytes)
        if shown.round <= newest.round and not newest.is_new(shown.blob):
            return []
        newest.mark_seen(shown.blob)
        return self._downloads.add(ctx, peer, Offer(shown.blob, shown.size_bytes, 0.0), shown)

    def on_fetched(self, ctx: Context, what: object) -> list[Effect]:
        if not isinstance(what, Shown):
            return []
        if self._is_moving() or self.merge.other is not None:
            self._waiting = what
            return []
        weights = ctx.held(self._newest.weights)
        # This member's loss says little about weights for everybody's data. It is still the only defence of
        # a group's long run against one liar.
        is_unguarded = self._newest.round <= _YOUNG_ROUNDS or len(ctx.available_peers()) <= 2
        self.merge.own_round = self._newest.round if ctx.manifest.learns_from_all and is_unguarded else None
        return self.merge.begin(weights.blob if weights is not None else OWN, what)

    def on_lost(self, ctx: Context, what: object) -> list[Effect]:
        if isinstance(what, Shown) and self.merge.other is None:
            self.merge.give_up(what)
        return self._continue(ctx)

    def on_opened(self, ctx: Context) -> list[Effect]:
        """Do what had to wait for the last round's result."""
        shown, self._waiting, self._end_by = self._waiting, None, math.inf
        return self.on_fetched(ctx, shown) if shown else self._continue(ctx)

    def handle(self, ctx: Context, event: Evaluated | LearnFailed | Published) -> list[Effect]:
        newest = self._newest
        if isinstance(event, Published) and event.tag == self.tag and not ctx.held(newest.weights):
            newest.set(max(1, newest.round), offer_of(event))
            return self._open_round(ctx, newest.round)
        return [*self.merge.handle(event), *self._continue(ctx)]

    def _continue(self, ctx: Context) -> list[Effect]:
        """Go on from the chosen weights, in a round later than either side's."""
        merge, side = self.merge, self.merge.other
        if not merge.is_decided or side is None or self._is_moving():
            return []
        number, chosen = self._newest.round, merge.chosen
        merge.clear()
        if chosen is not None:
            self._newest.set(number, chosen)
            self._newest.before = None  # momentum would overshoot the chosen weights
            self._on_replaced()
        elif side.round <= number:
            return []
        return self._open_round(ctx, max(number, side.round) + 1)


class Post[Request](Protocol):
    """One shard of `posts.py` at its server. Its versions are not mixed: a newer one that is good wins.

    early: the requests that wait while their base is checked. refused: a base that was bad.
    """

    version: int
    early: dict[PeerId, Request]
    refused: BlobId | None


def hold_if_newer[Request](
    post: Post[Request], sender: PeerId, request: Request, version: int, base: Offer
) -> bool:
    """Hold back a request that starts from a later version of the last server. The caller checks `base`."""
    is_newer = 0 < version - post.version <= AHEAD_MAX and base.blob != post.refused
    if is_newer:
        post.early[sender] = request
    return is_newer


def release[Request](
    post: Post[Request], version: int, base: Offer, *, is_good: bool
) -> tuple[bool, list[Request]]:
    """End a check. Return whether to resume from `base`, and the requests to handle after that."""
    early, post.early = post.early, {}
    post.refused = post.refused if is_good else base.blob
    return is_good and version > post.version, list(early.values())
