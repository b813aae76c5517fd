"""Report gossip and peer sampling: steps 2 to 4 of the distributed restart method, used by every strategy.

A node periodically sends one peer the best report that it knows, its own, and a rotating selection of others.
A peer that knows a better report replies. Improvements are forwarded immediately, and a node that receives
nothing sends more often.

Peers are sampled from the one-peer exponential graph (`expo`; Ying 2021). With n sorted members and L =
ceil(log2 n), member i sends its k-th message to member i + 2^(k mod L). For each k this is a permutation, so
every member receives one message per turn, from L different members over L turns. News reaches the whole
swarm in 70 % of the time that uniform sampling takes (measured).
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from random import Random
from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.membership.membership import Membership
from p2ptrain.membership.report_store import ReportStore, SignedReport
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.messages import News
from p2ptrain.protocol.rate_limit import TokenBucket
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import BlobId, PeerId, Seconds

TIMER = "spread"

OTHERS_BY_MEMBERS = 256
"""Divided by the swarm size, this gives the number of extra reports per message (at least one). Up to 16
members, all reports are sent, and each spreads in 15 s, compared with 40 s for 6 and 5 min for one
(measured)."""

PROBE_EVERY = 17
"""Unreachable peers are retried once in this many turns (guess). It is a prime above any swarm's `turns`,
because a common factor would probe the same few peers for ever."""

Usable = Callable[[PeerId], bool]


def turns(count: int) -> int:
    """Return the period of `expo` for `count` members: ceil(log2 count), and at least 1."""
    return (count - 1).bit_length() or 1


def expo(members: Sequence[PeerId], me: PeerId, turn: int, usable: Usable) -> PeerId | None:
    """Return this turn's peer in the exponential graph, or the next usable one after it.

    `members` must be sorted, and need not include `me`. Increase `turn` by one for each call.
    """
    count = len(members)
    if count == 0:
        return None
    start = bisect_left(members, me) + (1 << (turn % turns(count)))
    for offset in range(count):
        peer = members[(start + offset) % count]
        if peer != me and usable(peer):
            return peer
    return None


class ShuffledRoundRobin:
    """A round robin that is reshuffled after each round."""

    def __init__(self) -> None:
        self._left: list[PeerId] = []

    def draw(self, members: Sequence[PeerId], me: PeerId, rng: Random, usable: Usable) -> PeerId | None:
        """Return the next usable member in this round."""
        for _ in range(2):
            while self._left:
                peer = self._left.pop()
                if usable(peer):
                    return peer
            self._left = [peer for peer in members if peer != me]
            rng.shuffle(self._left)
        return None


def uniform(members: Sequence[PeerId], me: PeerId, rng: Random, usable: Usable) -> PeerId | None:
    """Return a uniformly random usable member. This is the baseline for the other samplers."""
    candidates = [peer for peer in members if peer != me and usable(peer)]
    return rng.choice(candidates) if candidates else None


class ReportGossipConfig(Struct, frozen=True, forbid_unknown_fields=True):
    """Settings for report gossip.

    period_s: the normal interval between messages. Each is 250 to 500 bytes in a large swarm, and up to 4 KB
        with 16 members (measured).
    silence_periods: the number of periods without news that counts as silence (measured).
    rate_max: the most messages per period, even during silence or rapid improvement (measured).
    forward_hops: how many times an improvement is forwarded immediately (measured).
    law: the peer sampler. The alternatives to `expo` are for comparison: `expo_sync` (all members use the
        same turn), `shuffle` (a shuffled round robin) and `uniform`.
    reply: whether a peer that knows a better report replies.
    adaptive: whether a node sends more often during silence.
    """

    period_s: Annotated[float, Meta(ge=0.01)] = 1.75
    silence_periods: Annotated[float, Meta(gt=0)] = 2.0
    rate_max: Annotated[int, Meta(ge=1)] = 4
    forward_hops: Annotated[int, Meta(ge=0, le=16)] = 16
    law: Literal["expo", "expo_sync", "shuffle", "uniform"] = "expo"
    reply: bool = True
    adaptive: bool = True


class ReportGossip:
    """Sends and receives `News`."""

    __slots__ = (
        "_config", "_limit", "_me", "_membership", "_received_at", "_reports", "_rng", "_round_robin",
        "_turn",
    )  # fmt: skip

    def __init__(
        self,
        config: ReportGossipConfig,
        me: PeerId,
        rng: Random,
        reports: ReportStore,
        membership: Membership,
    ) -> None:
        self._config = config
        self._me = me
        self._rng = rng
        self._reports = reports
        self._membership = membership
        self._turn = rng.randrange(1 << 16)
        self._round_robin = ShuffledRoundRobin()
        self._received_at = 0.0
        self._limit = TokenBucket(config.rate_max / config.period_s, float(config.rate_max))

    def start(self, now: Seconds) -> list[Effect]:
        """Start after a random delay, so that nodes started together do not send together."""
        self._received_at = now
        return [SetTimer(TIMER, self._rng.random() * self._config.period_s)]

    def on_timer(self, now: Seconds, held: dict[BlobId, None]) -> list[Effect]:
        """Send news and schedule the next message, sooner after a long silence."""
        jitter = 0.9 + 0.2 * self._rng.random() if self._config.law != "expo_sync" else 1.0
        wait_s = self._config.period_s / self._rate(now) * jitter
        return [*self._send(now, held, self._config.forward_hops), SetTimer(TIMER, wait_s)]

    def on_news(
        self, now: Seconds, via: PeerId, news: Verified[News], held: dict[BlobId, None]
    ) -> tuple[SignedReport | None, list[Effect]]:
        """Store received reports. Return the best report if it improved, and any reply or forward."""
        self._received_at = now
        reports, message = self._reports, news.message
        before = reports.best_rank
        reports.learn_all(news.carried, now, self._membership.trusts)
        best = reports.best()
        if best is None:
            return None, []
        if reports.best_rank < before:
            forwards = message.hops > 0 and best.sender != self._me
            return best, self._send(now, held, message.hops - 1) if forwards else []
        if best.raw in message.carried or message.reply or not self._config.reply:
            return None, []
        return None, [Send(via, self._news(held, 0, reply=True))]

    def pass_on(self, now: Seconds, held: dict[BlobId, None]) -> list[Effect]:
        """Send news immediately because this node's report has become the best."""
        return self._send(now, held, self._config.forward_hops)

    def announce(self, now: Seconds, peers: list[PeerId], held: dict[BlobId, None]) -> list[Effect]:
        """Send urgent news to several peers, bypassing the rate limit."""
        news = self._news(held, self._config.forward_hops, reply=True)
        return [Send(peer, news) for peer in peers] if news.carried else []

    def _rate(self, now: Seconds) -> float:
        silent = (now - self._received_at) / (self._config.silence_periods * self._config.period_s)
        if silent <= 1 or not self._config.adaptive or not self._can_gossip():
            return 1.0
        return float(min(self._config.rate_max, 2 ** min(int(silent), 16)))

    def _can_gossip(self) -> bool:
        """Return whether there is both a report to send and a peer to send it to."""
        return len(self._membership.members) > 1 and next(self._reports.entries(), None) is not None

    def _send(self, now: Seconds, held: dict[BlobId, None], hops: int) -> list[Effect]:
        if not self._limit.take(now) or (peer := self._next_peer(now)) is None:
            return []
        news = self._news(held, hops)
        return [Send(peer, news)] if news.carried else []

    def _next_peer(self, now: Seconds) -> PeerId | None:
        sampler, membership = self._config.law, self._membership
        turn = self._turn = int(now / self._config.period_s) if sampler == "expo_sync" else self._turn + 1
        neighbours = membership.neighbours
        if neighbours is not None:
            return neighbours[turn % len(neighbours)] if neighbours else None
        is_usable = membership.reachable if turn % PROBE_EVERY else membership.allowed

        def usable(peer: PeerId) -> bool:
            return is_usable(peer, now)

        if sampler == "shuffle":
            return self._round_robin.draw(membership.members, self._me, self._rng, usable)
        if sampler == "uniform":
            return uniform(membership.members, self._me, self._rng, usable)
        return expo(membership.members, self._me, turn, usable)

    def _news(self, held: dict[BlobId, None], hops: int, *, reply: bool = False) -> News:
        others = OTHERS_BY_MEMBERS // len(self._membership.members) or 1
        carried, here = [], []
        for report in self._reports.to_send(self._me, others):
            offer = report.message.offer
            carried.append(report.raw)
            here.append(offer is not None and offer.blob in held)
        return News(tuple(carried), tuple(here), reply, hops)
