"""Decides when a round closes: with all replies, with a quorum at the deadline, or else at twice that."""

import math
from collections.abc import Callable, Collection, Iterable
from statistics import median

from p2ptrain.coordination.deadlines import LONGEST_S, SLACK, AdaptiveDeadline
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, Seconds, remember

TICK_S: Seconds = 0.5
"""How often a round is checked whose end no single timer can tell (guess)."""

IsAvailable = Callable[[PeerId], bool]


class Barrier:
    """A coordinator's record of who has replied in this round, and of who keeps missing rounds.

    Args:
        times: of replies. The deadline follows them.
        quorum: the share of the round's work that is enough at the deadline.
        misses_max: the deadlines that a member may miss before it is no longer awaited.
        slack, grace_s: a factor and a time that lengthen the deadline.
        few: with fewer measured replies, the deadline is at least twice their median.

    Attributes:
        steps: the round's length; 0 if it never changes.
        least_s: the shortest deadline, if more is known than the earlier replies show.
    """

    steps = 0

    def __init__(
        self,
        times: AdaptiveDeadline,
        quorum: float = 0.0,
        misses_max: float = math.inf,
        *,
        slack: float = 1.0,
        grace_s: Seconds = 0.0,
        few: int = 0,
    ) -> None:
        self.times, self.grace_s, self.least_s = times, grace_s, 0.0
        self._quorum, self._misses_max, self._slack, self._few = quorum, misses_max, slack, few
        self._misses: dict[PeerId, float] = {}
        self.open(math.inf, ())

    # -- members -----------------------------------------------------------------------------------

    def open(self, now: Seconds, peers: Iterable[PeerId]) -> None:
        """Begin a round that waits for these members."""
        self._asked = dict.fromkeys(peers, now)
        self._awaited = dict.fromkeys(self._asked)
        self._answered: dict[PeerId, None] = {}
        self._since, self.least_s = now, 0.0

    def ask(self, now: Seconds, peer: PeerId, *, is_awaited: bool = False) -> None:
        """Invite another member to the open round."""
        self._asked[peer] = now
        if is_awaited:
            self._awaited[peer] = None

    def is_asked(self, peer: PeerId) -> bool:
        return peer in self._asked

    def answer(self, now: Seconds, peer: PeerId, *, in_time: bool) -> None:
        """Record a reply. `in_time` means that it belongs to this round."""
        self.forgive(peer)
        if self.times.is_uneven and not in_time and self.deadline_s:
            self.times.add(2 * self.deadline_s)  # the deadline was too short
        if in_time and peer not in self._answered:
            self.excuse(peer)
            if peer in self._asked:
                self.times.add(now - self._asked[peer])

    def excuse(self, peer: PeerId) -> None:
        """Expect nothing more of a member in this round."""
        self._answered[peer] = None

    def has_answered(self, peer: PeerId) -> bool:
        return peer in self._answered

    def awaits(self, peer: PeerId) -> bool:
        return peer in self._awaited and peer not in self._answered

    @property
    def pending(self) -> list[PeerId]:
        """The round's members that have not replied, also those that are absent."""
        return [peer for peer in self._awaited if peer not in self._answered]

    def missing(self, is_available: IsAvailable) -> list[PeerId]:
        """Return the members that the round still waits for."""
        return [peer for peer in self.pending if not self.is_absent(peer) and is_available(peer)]

    def on_missed(self, peers: Iterable[PeerId]) -> None:
        for peer in peers:
            remember(self._misses, peer, self._misses.get(peer, 0) + 1, limits.PEERS_MAX)

    def forgive(self, peer: PeerId) -> None:
        self._misses.pop(peer, None)

    def is_absent(self, peer: PeerId) -> bool:
        """Return whether a member has missed too many deadlines to be awaited."""
        return self._misses.get(peer, 0) >= self._misses_max

    # -- time --------------------------------------------------------------------------------------

    def expect(self, deadline_s: Seconds) -> None:
        """Use the previous coordinator's deadline, unless it is 0, until times have been measured."""
        if deadline_s and not self.times.count:
            self.times.add(deadline_s / SLACK)

    def allow_for(self, work_s: Seconds) -> None:
        """Give this round at least this time, however quick the earlier ones were."""
        self.least_s = work_s

    def allow_for_overheads(self, overheads: Collection[Seconds]) -> None:
        """Lengthen the deadline by the time that members usually spend on other things than steps."""
        self.grace_s = min(median(overheads), LONGEST_S)

    def plan(self, steps: int) -> None:
        """Set the steps per round. Longer rounds get more time."""
        self.times.scale(steps / (self.steps or steps))
        self.steps = steps

    @property
    def deadline_s(self) -> Seconds:
        """The time in which members should reply; 0 until it is measured."""
        return self.times.deadline_s if self.times.count else 0.0

    @property
    def allowed_s(self) -> Seconds:
        """The time after which a quorum is enough."""
        times = self.times
        unsure_s = 2 * (times.usual_s or 0.0) if times.count < self._few else 0.0
        return max(self._slack * max(times.deadline_s, unsure_s) + self.grace_s, self.least_s)

    @property
    def until(self) -> Seconds:
        return self._since + self.allowed_s

    def left_s(self, now: Seconds, share: float, since: Seconds | None = None) -> Seconds:
        """Return how much longer to wait, with this share of the work in. `since` is another start."""
        deadlines = 1 if self._is_enough(share) else 2
        return (self._since if since is None else since) + deadlines * self.allowed_s - now

    def is_due(self, now: Seconds, is_available: IsAvailable, share: float, *, is_busy: bool = False) -> bool:
        """Return whether to close the round. `is_busy` means that replies are still being downloaded."""
        return not (is_busy or self.missing(is_available)) or self.left_s(now, share) <= 0

    def share(self, is_available: IsAvailable) -> float:
        """Return the share of the awaited members that have replied."""
        answered, missing = len(self._awaited) - len(self.pending), len(self.missing(is_available))
        return answered / (answered + missing) if missing else 1.0

    def is_quorum(self, is_available: IsAvailable) -> bool:
        return self._is_enough(self.share(is_available))

    def check_in_s(self, now: Seconds, share: float, since: Seconds, *, has_replies: bool) -> Seconds:
        """Return when to look again at one of several open rounds; 0 if it closes now."""
        left_s = self.left_s(now, share, since)
        return 0.0 if share >= 1 or (left_s <= 0 and has_replies) else max(left_s, TICK_S)

    def _is_enough(self, share: float) -> bool:
        return share >= self._quorum - 1e-9
