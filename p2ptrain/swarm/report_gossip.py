"""How reports travel: steps 2 to 4 of the distributed restart method, the same under every strategy.

At intervals a node sends the best report that it knows, its own, and others in turn, in a large swarm one,
to the next address of the law. Who knows better answers. An improvement is passed on at once. Who hears
nothing speaks more often. How fast that is: docs/LOG.md.

Whom to address next, so that information reaches all members as evenly as possible.

The law `expo`: with members sorted and i the own place among n, the k-th address is
members[i + 2^(k mod L)], L = ceil(log2 n). For a fixed k this is a permutation: everyone receives
exactly one. Over L turns everyone hears from L different members. News reach all in 70 % of the time that a
random choice takes (measured, 2026-11). Source: the one-peer exponential graph, Ying 2021.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from random import Random
from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.messages import News
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.swarm.membership import Membership
from p2ptrain.swarm.report_store import ReportStore, Stated

PROBE_EVERY = 17
"""Every so many turns an unreachable peer is tried again (guess). A prime larger than `turns` of any
swarm: a number that both divide would meet the same few addresses for ever."""

Usable = Callable[[PeerId], bool]


def turns(count: int) -> int:
    """Number of turns after which the law repeats: ceil(log2 n), at least 1."""
    return (count - 1).bit_length() or 1


def expo(members: Sequence[PeerId], me: PeerId, turn: int, usable: Usable) -> PeerId | None:
    """Return the address of this turn, or the next usable one after it.

    Args:
        members: sorted, with or without `me`.
        me: the own id.
        turn: grows by one with each address asked.
        usable: says whether a member can be addressed now.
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


class Deck:
    """A shuffled round robin: all members in an order by lot, then in another one."""

    __slots__ = ("_left",)

    def __init__(self) -> None:
        self._left: list[PeerId] = []

    def draw(self, members: Sequence[PeerId], me: PeerId, rng: Random, usable: Usable) -> PeerId | None:
        """Return the next usable member that had no turn in this round."""
        for _ in range(2):
            while self._left:
                peer = self._left.pop()
                if usable(peer):
                    return peer
            self._left = [peer for peer in members if peer != me]
            rng.shuffle(self._left)
        return None


def uniform(members: Sequence[PeerId], me: PeerId, rng: Random, usable: Usable) -> PeerId | None:
    """Return any usable member with equal chance: the law to compare others with."""
    candidates = [peer for peer in members if peer != me and usable(peer)]
    return rng.choice(candidates) if candidates else None


TIMER = "spread"

OTHERS_BY_MEMBERS = 256
"""Others in a message, besides the best and the own, times members. Up to 16 members everything is told each
time: so everybody's news is everywhere in 15 s, and not in 40 s as with 6, or in 5 min as with one (measured,
LOG.md). From 256 on there is one."""


class SpreadConfig(Struct, frozen=True, forbid_unknown_fields=True):
    """How often and to whom.

    period_s: time between two sendings while others are heard, 250 to 500 bytes each in a
        large swarm, up to 4 KB in one of 16 (measured, LOG.md).
    silence_periods: so long without news counts as silence (measured, LOG.md).
    rate_max: a node sends at most that often in a period, however silent or new (measured, 2026-11).
    forward_hops: an improvement is passed on at once, so often (measured, LOG.md).
    law: whom a node addresses next: `expo`, see swarm/report_gossip.py; for comparison `expo_sync` (everyone at the
        same turn), `shuffle` (a round robin in an order by lot) and `uniform` (by chance).
    reply: whether who knows better answers.
    adaptive: whether who hears nothing speaks more often.
    """

    period_s: Annotated[float, Meta(ge=0.01)] = 1.75
    silence_periods: Annotated[float, Meta(gt=0)] = 2.0
    rate_max: Annotated[int, Meta(ge=1)] = 4
    forward_hops: Annotated[int, Meta(ge=0, le=16)] = 16
    law: Literal["expo", "expo_sync", "shuffle", "uniform"] = "expo"
    reply: bool = True
    adaptive: bool = True


class ReportGossip:
    """Sends and takes in news."""

    __slots__ = (
        "_burst",
        "_config",
        "_deck",
        "_gain",
        "_heard",
        "_ledger",
        "_me",
        "_membership",
        "_refilled",
        "_rng",
        "_tokens",
        "_turn",
    )

    def __init__(
        self, config: SpreadConfig, me: PeerId, rng: Random, ledger: ReportStore, membership: Membership
    ) -> None:
        self._config = config
        self._me = me
        self._rng = rng
        self._ledger = ledger
        self._membership = membership
        self._turn = rng.randrange(1 << 16)
        self._deck = Deck()
        self._heard = 0.0
        self._burst = self._tokens = float(config.rate_max)
        self._gain = config.rate_max / config.period_s
        self._refilled = 0.0

    def start(self, now: Seconds) -> list[Effect]:
        """Begin, at a random moment so that nodes started together do not speak together."""
        self._heard = self._refilled = now
        return [SetTimer(TIMER, self._rng.random() * self._config.period_s)]

    def on_timer(self, now: Seconds, held: dict[BlobId, None]) -> list[Effect]:
        """Speak, and set the time of the next word by how long nothing was heard."""
        jitter = 0.9 + 0.2 * self._rng.random() if self._config.law != "expo_sync" else 1.0
        wait_s = self._config.period_s / self._rate(now) * jitter
        return [*self._speak(now, held, self._config.forward_hops), SetTimer(TIMER, wait_s)]

    def on_news(
        self, now: Seconds, via: PeerId, news: Verified[News], held: dict[BlobId, None]
    ) -> tuple[Stated | None, list[Effect]]:
        """Take news in; return the best report if it improved, and an answer or a forwarding."""
        self._heard = now
        ledger, message = self._ledger, news.message
        before = ledger.best_rank
        ledger.take_in(news.carried, now, self._membership.trusts)
        best = ledger.best()
        if best is None:
            return None, []
        if ledger.best_rank < before:
            passes_on = message.hops > 0 and best.sender != self._me
            return best, self._speak(now, held, message.hops - 1) if passes_on else []
        if best.raw in message.carried or message.reply or not self._config.reply:
            return None, []
        return None, [Send(via, self._news(held, 0, reply=True))]

    def pass_on(self, now: Seconds, held: dict[BlobId, None]) -> list[Effect]:
        """The own report became the best of all that are known: tell it at once."""
        return self._speak(now, held, self._config.forward_hops)

    def announce(self, now: Seconds, peers: list[PeerId], held: dict[BlobId, None]) -> list[Effect]:
        """Tell several peers at once, for something that cannot wait."""
        news = self._news(held, self._config.forward_hops, reply=True)
        return [Send(peer, news) for peer in peers] if news.carried else []

    def _rate(self, now: Seconds) -> float:
        silent = (now - self._heard) / (self._config.silence_periods * self._config.period_s)
        if silent <= 1 or not self._config.adaptive or not self._has_talk():
            return 1.0
        return float(min(self._config.rate_max, 2 ** min(int(silent), 16)))

    def _has_talk(self) -> bool:
        """Say whether there is something to tell, and somebody to tell it to."""
        return len(self._membership.members) > 1 and next(self._ledger.entries(), None) is not None

    def _speak(self, now: Seconds, held: dict[BlobId, None], hops: int) -> list[Effect]:
        if not self._may_speak(now) or (peer := self._next_address(now)) is None:
            return []
        news = self._news(held, hops)
        return [Send(peer, news)] if news.carried else []

    def _may_speak(self, now: Seconds) -> bool:
        """A token bucket: at most `rate_max` words a period, whatever happens."""
        tokens = self._tokens + (now - self._refilled) * self._gain
        if tokens > self._burst:
            tokens = self._burst
        speaks = tokens >= 1
        self._tokens, self._refilled = tokens - speaks, now
        return speaks

    def _next_address(self, now: Seconds) -> PeerId | None:
        how, membership = self._config.law, self._membership
        turn = self._turn = int(now / self._config.period_s) if how == "expo_sync" else self._turn + 1
        neighbours = membership.neighbours
        if neighbours is not None:
            return neighbours[turn % len(neighbours)] if neighbours else None
        is_usable = membership.reachable if turn % PROBE_EVERY else membership.allowed

        def usable(peer: PeerId) -> bool:
            return is_usable(peer, now)

        if how == "shuffle":
            return self._deck.draw(membership.members, self._me, self._rng, usable)
        if how == "uniform":
            return uniform(membership.members, self._me, self._rng, usable)
        return expo(membership.members, self._me, turn, usable)

    def _news(self, held: dict[BlobId, None], hops: int, *, reply: bool = False) -> News:
        others = OTHERS_BY_MEMBERS // len(self._membership.members) or 1
        carried, here = [], []
        for report in self._ledger.telling(self._me, others):
            offer = report.message.offer
            carried.append(report.raw)
            here.append(offer is not None and offer.blob in held)
        return News(tuple(carried), tuple(here), reply, hops)
