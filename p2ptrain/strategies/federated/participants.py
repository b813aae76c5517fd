"""What a coordinator knows of each peer: what it handed in last, and whether it has steps left.

Who takes part in a round, who answered, and when it may close: what a coordinator keeps of its clients.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from hashlib import sha256

from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.federated.config import Config
from p2ptrain.strategy.contract import Context
from p2ptrain.strategy.deadlines import SLACK, AdaptiveDeadline
from p2ptrain.strategy.finalisation import settle_s
from p2ptrain.strategy.progress import Progress

LEAST_S, MOST_S = 1.0, 600.0
"""No round waits for less or more (guess)."""

GRACE = 1.25
GRACE_S = 2.0
"""Clients stop at a deadline, and what they have must still be measured, written and told (guess)."""


def drawn(seed: int, number: int, steps: Mapping[PeerId, int], count: int) -> list[PeerId]:
    """Return so many of the peers, or all: by chance, which falls alike wherever it is drawn.

    Who took fewer steps so far comes first: else there would be rounds at the end for the few who were
    never lucky, and their data alone would decide.
    """

    def lot(peer: PeerId) -> tuple[int, bytes]:
        return steps[peer], sha256(b"%d %d " % (seed, number) + peer).digest()

    return sorted(sorted(steps, key=lot)[:count])


class Roll:
    """Of one round after the other.

    Args:
        quorum: no round closes before that share of those who are awaited has answered.
        misses_max: who let so many deadlines pass without a word is not awaited any more.
        uneven: some have more to do than others, and are not late for that.

    Attributes:
        number, steps: of the round; 0 steps: as the settings say.
        until: it may close without those who are missing; inf: as long as it is not known how long it takes.
    """

    def __init__(self, quorum: float, misses_max: int, *, uneven: bool = False) -> None:
        self.number = self.steps = 0
        self.until = math.inf
        self._since: Seconds = 0.0
        self._quorum, self._misses_max, self._uneven = quorum, misses_max, uneven
        self._arrivals = AdaptiveDeadline(LEAST_S, MOST_S, unlike=uneven)
        self._asked: dict[PeerId, Seconds] = {}
        self._awaited: tuple[PeerId, ...] = ()
        self._answered: dict[PeerId, None] = {}
        self._misses: dict[PeerId, int] = {}

    def expect(self, deadline_s: Seconds) -> None:
        """Others found this deadline right: it holds until more is known; 0: they know nothing either."""
        if deadline_s and self._arrivals.usual_s is None:
            self._arrivals.add(deadline_s / SLACK)

    def plan(self, steps: int) -> None:
        """Rounds have so many steps from now on."""
        self._arrivals.scale(steps / (self.steps or steps))
        self.steps = steps

    def open(self, number: int, now: Seconds, peers: Iterable[PeerId]) -> None:
        """Begin a round with these."""
        self.number = number
        self._asked = dict.fromkeys(peers, now)
        self._awaited = tuple(self._asked)
        self._answered = {}
        self._since = now
        self._set_deadline()

    def ask(self, now: Seconds, peer: PeerId) -> None:
        """Somebody is asked later: welcome, and not awaited; or asked again."""
        self._asked[peer] = now

    def is_asked(self, peer: PeerId) -> bool:
        """Say whether a peer takes part in this round."""
        return peer in self._asked

    def is_absent(self, peer: PeerId) -> bool:
        """Say whether a peer is not awaited any more: it may be there, but does not answer."""
        return self._misses.get(peer, 0) >= self._misses_max

    def answer(self, now: Seconds, peer: PeerId, *, in_time: bool) -> None:
        """A peer answered; in time: in this round."""
        self._misses.pop(peer, None)
        if self._uneven and not in_time and self.deadline_s:
            self._arrivals.add(2 * self.deadline_s)  # it was not waited for long enough
        if in_time and peer not in self._answered:
            self._answered[peer] = None
            if peer in self._asked:
                self._arrivals.add(now - self._asked[peer])
            self._set_deadline()

    @property
    def deadline_s(self) -> Seconds:
        """Who trains for longer than this is late; 0: not known yet."""
        return self._arrivals.deadline_s if self._arrivals.usual_s is not None else 0.0

    def missing(self, is_there: Callable[[PeerId], bool]) -> list[PeerId]:
        """Return who is awaited and did not answer yet."""
        return [
            peer
            for peer in self._awaited
            if peer not in self._answered and not self.is_absent(peer) and is_there(peer)
        ]

    def is_quorum(self, is_there: Callable[[PeerId], bool]) -> bool:
        """Say whether enough of those who are awaited answered."""
        missing = len(self.missing(is_there))
        answered = sum(peer in self._answered for peer in self._awaited)
        return answered >= math.ceil(self._quorum * (answered + missing) - 1e-9)

    def expire(self, now: Seconds, is_there: Callable[[PeerId], bool]) -> list[PeerId]:
        """A deadline passed, and there are too few answers: wait for another; return whom to ask again."""
        missing = self.missing(is_there)
        for peer in missing:
            self._misses[peer] = self._misses.get(peer, 0) + 1
        self._since = now
        self._set_deadline()
        return missing

    def _set_deadline(self) -> None:
        """Wait from the beginning of the round, or from when the last deadline passed."""
        self.until = self._since + GRACE * (self.deadline_s or MOST_S) + GRACE_S


STUCK_MAX = 3
"""Who hands in so often without a step more is not waited for, whatever it says: it may have none left, or
the global weights do not come to it (guess)."""


class Peers:
    """All who may be asked, this node among them.

    Args:
        own: this node's steps.
        settle_s: see the settings.
    """

    __slots__ = ("_own", "_settle_s", "_since", "_steps", "_taken", "_waits_since")

    def __init__(self, own: Progress, settle_s: Seconds) -> None:
        self._own, self._settle_s = own, settle_s
        self._since: Seconds = 0.0
        self._waits_since: Seconds = math.inf
        self._taken: dict[PeerId, int] = {}
        self._steps: dict[PeerId, tuple[int, int]] = {}

    def begin(self, now: Seconds) -> None:
        """This node coordinates from now on: another took what they handed in before."""
        self._since, self._waits_since = now, math.inf
        self._taken.clear()

    def everybody(self, ctx: Context) -> list[PeerId]:
        """Return who may be asked."""
        return sorted([ctx.me, *ctx.trusted_partners()])

    def audience(self, ctx: Context) -> list[PeerId]:
        """Return who hears of a round: all who train, and one of the others, who may know better weights."""
        everybody = self.everybody(ctx)
        finished = [peer for peer in everybody if ctx.has_finished(peer)]
        some = ctx.rng.sample(finished, min(1, len(finished)))
        return [peer for peer in everybody if peer in some or peer not in finished]

    def draw(self, ctx: Context, config: Config, number: int, working: list[PeerId]) -> list[PeerId]:
        """Return who takes part in the round of this number."""
        if config.participation == 1 or config.is_buffered:
            return working
        # Where all end at once, steps need not be used up alike, and chance alone decides.
        steps = {peer: 0 if config.rounds else self.step_of(ctx, peer) for peer in working}
        count = math.ceil(config.participation * len(self.everybody(ctx)) - 1e-9)
        return drawn(ctx.manifest.seed, number, steps, count)

    def released(self, ctx: Context, working: Collection[PeerId]) -> list[PeerId]:
        """Return who has waited long enough for those who still work: the weights of now are their result."""
        waiting = [one for one in self.everybody(ctx) if one not in working and not ctx.has_finished(one)]
        self._waits_since = min(self._waits_since, ctx.now) if waiting else math.inf
        enough_s = settle_s(self._settle_s, ctx.now - self._since)
        return waiting if ctx.now - self._waits_since >= enough_s else []

    def hear(self, peer: PeerId, number: int, step: int) -> bool:
        """Somebody handed its `number`th thing in, after so many steps; say whether that is new."""
        is_new = self._taken.get(peer, 0) != number
        self._taken[peer] = number
        before, again = self._steps.get(peer, (-1, 0))
        again = 0 if step != before else again + is_new  # fewer: it came back from a checkpoint
        self._steps[peer] = step, again
        return is_new

    def taken_of(self, peer: PeerId) -> int:
        """Return the number of what a peer handed in last; 0: nothing."""
        return self._taken.get(peer, 0)

    def step_of(self, ctx: Context, peer: PeerId) -> int:
        """Return how many steps a peer has taken, as far as is known."""
        if peer == ctx.me:
            return self._own.step
        known, _ = self._steps.get(peer, (0, 0))
        return max(known, ctx.step_of(peer))

    def has_steps(self, ctx: Context, peer: PeerId) -> bool:
        """Say whether a peer has steps left, by its own words, and takes them."""
        return self._says_so(ctx, peer) and (peer == ctx.me or not self._is_stuck(peer))

    def stuck(self, ctx: Context) -> list[PeerId]:
        """Return who says that it has steps left, and takes none."""
        return [
            peer for peer in self.everybody(ctx) if self._says_so(ctx, peer) and not self.has_steps(ctx, peer)
        ]

    def _is_stuck(self, peer: PeerId) -> bool:
        return self._steps.get(peer, (0, 0))[1] >= STUCK_MAX

    def _says_so(self, ctx: Context, peer: PeerId) -> bool:
        if ctx.has_finished(peer):
            return False
        if peer == ctx.me:
            return not self._own.is_done(ctx)
        return not 0 < ctx.manifest.steps <= self.step_of(ctx, peer)
