"""Elects one coordinator per term by a rule that every member computes locally.

The coordinator is the live member with the smallest hash of (seed, term, id). A member that does not hear
from it for too long moves to the next term. A coordinator's messages carry its term. The higher term wins,
and within a term the smaller hash wins, so one coordinator remains after a partition heals.
"""

from collections.abc import Callable
from functools import lru_cache
from hashlib import sha256

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.effects import Effect, Send
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.types import PeerId, Seconds

AHEAD_MAX = 1000
"""The most terms that one message can skip, so that a liar cannot use them all up (guess)."""

ROUNDS_AHEAD_MAX = 2**32
"""The same limit for rounds. It is far more than a node misses in a month offline."""

Fit = Callable[[PeerId], bool]


def within_reach(number: int, known: int) -> int:
    """Cap a round number from a peer at `ROUNDS_AHEAD_MAX` beyond the known one."""
    return min(number, known + ROUNDS_AHEAD_MAX)


def any_peer(_: PeerId) -> bool:
    return True


class LeaderElection:
    """One node's view of the election.

    term: starts at 0.
    holder: the coordinator; None before `renew` or `watch`.
    heard: when the coordinator was last heard, or when the term started here.
    is_fit: whether this node can coordinate; see `resign`.
    """

    def __init__(self) -> None:
        self.term = 0
        self.holder: PeerId | None = None
        self.heard: Seconds = 0.0
        self.is_fit = True

    def is_eligible(self, ctx: Context, peer: PeerId) -> bool:
        """Return whether a peer can coordinate; a `fit` for `watch`."""
        return self.is_fit if peer == ctx.me else ctx.can_take_part(peer)

    def renew(self, ctx: Context, sender: PeerId, term: int) -> bool:
        """Accept a trusted peer as the coordinator of a term, unless it is outranked."""
        if not self.term <= term <= self.term + AHEAD_MAX:
            self.follow(term)
            return False
        older = self.holder if term == self.term else None
        if older is not None and older != sender and _rank(ctx, term, older) < _rank(ctx, term, sender):
            return False
        self.term, self.holder, self.heard = term, sender, ctx.now
        return True

    def accept(self, ctx: Context, sender: PeerId, term: int) -> bool:
        """Like `renew`, but ignore a distrusted sender."""
        return ctx.trusts(sender) and self.renew(ctx, sender, term)

    def redirect(self, ctx: Context, holder: PeerId | None, term: int) -> bool:
        """Like `renew`, for a coordinator named by a third peer. It must be reachable and trusted."""
        return holder is not None and ctx.is_trusted_partner(holder) and self.renew(ctx, holder, term)

    def nominate_self(self, ctx: Context, term: int) -> bool:
        """Take over if a peer addresses this node as the coordinator of a later term."""
        return term > self.term and self.renew(ctx, ctx.me, term)

    def resign(self) -> None:
        """Never coordinate again, because weights cannot be published."""
        self.is_fit = False

    def reset_timeout(self, now: Seconds) -> None:
        """Count the coordinator's silence from now: until now it had no reason to send anything."""
        self.heard = max(self.heard, now)

    def send(self, ctx: Context, message: Message) -> list[Effect]:
        """Send a message to the coordinator, if that is another peer."""
        return [] if self.holder is None or self.holder == ctx.me else [Send(self.holder, message)]

    def follow(self, term: int) -> None:
        """Move to a later term that a trusted peer knows of. `watch` then finds its coordinator."""
        if term > self.term:
            self.term, self.holder = min(term, self.term + AHEAD_MAX), None

    def watch(self, ctx: Context, patience_s: Seconds, fit: Fit = any_peer) -> bool:
        """Replace a coordinator that is gone or timed out, and return whether this node coordinates.

        `fit` selects the eligible peers. If it selects none, all are eligible.
        """
        holder = self.holder
        if holder is None:
            self._elect(ctx, self.term, fit)
        elif (
            not ctx.is_available(holder)
            or (holder != ctx.me and ctx.now - self.heard > patience_s)
            or (not fit(holder) and any(map(fit, ctx.available_peers())))
        ):
            self._elect(ctx, self.term + 1, fit)
        return self.holder == ctx.me

    def _elect(self, ctx: Context, term: int, fit: Fit) -> None:
        candidates = ctx.available_peers()
        self.term, self.heard = term, ctx.now
        self.holder = min(
            list(filter(fit, candidates)) or candidates, key=lambda peer: _rank(ctx, term, peer)
        )


def _rank(ctx: Context, term: int, peer: PeerId) -> bytes:
    return seeded_rank(ctx.manifest.seed, term, peer)


@lru_cache(maxsize=4096)
def seeded_rank(seed: int, term: int, peer: PeerId) -> bytes:
    """Return a sort key that shuffles peers in the same way on every node."""
    return sha256(b"%d %d " % (seed, term) + peer).digest()
