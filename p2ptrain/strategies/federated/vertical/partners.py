"""Who else trains on other columns, and for whom it is worth waiting.

What others' nets say of their rows: fetched, measured beside the own net, and taken over if it helps.

Where only one peer has the answers: what the others have from it.

It says with its table where it wants the sum of each row, see `trainer/vertical.py`. The others train
towards that, and cannot measure a loss themselves.
"""

from collections import deque
from collections.abc import Iterable
from math import isfinite
from typing import NamedTuple

from p2ptrain.protocol.effects import Combine, Drop, Effect, Evaluate, Note
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ranges, Seconds, peer_text, short
from p2ptrain.strategies.federated.vertical.messages import Other, offered
from p2ptrain.strategies.federated.vertical.row_matching import Rows
from p2ptrain.strategy.contract import Context
from p2ptrain.strategy.download_queue import DownloadQueue
from p2ptrain.strategy.progress import Progress
from p2ptrain.strategy.robust_mixing import Mixing

HOLDER = 0
"""The part of the columns whose holder has the answers."""


class Answers:
    """What this peer knows of the answers.

    Args:
        others: all whom it knows; more may come.

    Attributes:
        are_here: it has them.
        has_goals: else: it was told once where to go.
    """

    def __init__(self, others: dict[PeerId, Other]) -> None:
        self._others = others
        self.are_here = True
        self.has_goals = False

    @property
    def can_train(self) -> bool:
        """Whether it is known here where to go."""
        return self.are_here or self.has_goals

    def _holders(self) -> Iterable[tuple[PeerId, Other]]:
        return [(peer, one) for peer, one in self._others.items() if one.said and one.said.part == HOLDER]

    def are_missed(self) -> bool:
        """Say whether new goals are to come, and steps towards the old ones would be of little use."""
        if self.are_here:
            return False
        return not any(one.is_fresh or (one.said and one.said.last) for _, one in self._holders())

    def holder(self) -> str:
        """Return who has them, for people."""
        names = [short(peer) for peer, _ in self._holders()]
        return f"{names[0]}, who has the answers" if names else "the one who has the answers"

    def measure(self, ctx: Context, own: Progress, event: Evaluated) -> bool:
        """Note what the sum is worth, by others' word if need be; say whether the own weights are finite."""
        if self.are_here:
            return own.measure(event)
        for peer, _ in self._holders():
            entry = ctx.ledger.of(peer)
            if entry is not None and ctx.trusts(peer):
                own.loss, own.accuracy = entry.report.message.loss, entry.report.message.accuracy
        return isfinite(event.losses[0])


SURE = 1.0
"""A table is refused if it is worse by so many standard errors more than others' weights may be: without its
peer's columns a row is known less well for good; with two, noise in the last round cost .06 (2026-12-22)."""


class Given(NamedTuple):
    """What a blob of a peer is: the outcome of that round, for that part of the columns."""

    peer: PeerId
    part: int
    round: int


class Tables:
    """One table after the other.

    Args:
        examples: held-out ones on which they are measured.

    Attributes:
        ranges: where each part of the columns has its place among the weights.
        mixing: what each peer's tables do to the loss, on average.
        believed: the holder of this part has the answers, and is taken at its word.
    """

    def __init__(self, intake: DownloadQueue[object], examples: int) -> None:
        self.ranges: tuple[Ranges, ...] = ()
        self.mixing = Mixing()
        self.believed: int | None = None
        self._intake, self._examples = intake, examples
        self._waiting: deque[tuple[Given, BlobId]] = deque()
        self._tried: tuple[Given, BlobId] | None = None
        self._count = 0

    @property
    def is_busy(self) -> bool:
        """Whether something is being measured."""
        return self._tried is not None

    def look(self, ctx: Context, peer: PeerId, other: Other) -> list[Effect]:
        """Want what a peer gives if it is new."""
        said = other.said
        if said is None or said.round <= other.taken or not 0 <= said.part < len(self.ranges):
            return []
        given = offered(said.given, said.given_bytes)
        return [] if given is None else self._want(ctx, Given(peer, said.part, said.round), given)

    def _want(self, ctx: Context, given: Given, offer: Offer) -> list[Effect]:
        known = [blob for _, blob in (*self._waiting, *([self._tried] if self._tried else []))]
        return [] if offer.blob in known else self._intake.add(ctx, given.peer, offer, given)

    def on_fetched(self, given: Given, blob: BlobId) -> list[Effect]:
        """A table is here."""
        self._waiting.append((given, blob))
        return self._try_next()

    def _try_next(self) -> list[Effect]:
        """Measure the own weights with and without the next table."""
        if self._tried is not None or not self._waiting:
            return []
        self._tried = given, blob = self._waiting.popleft()
        self._count += 1
        ranges = self.ranges[given.part]
        return [Evaluate(self._tag(), (OWN, blob), examples_max=self._examples, ranges=ranges)]

    def awaits(self, tag: str) -> bool:
        """Say whether an answer is to the last question."""
        return self._tried is not None and tag == self._tag()

    def on_measured(self, event: Evaluated | None) -> tuple[Given | None, list[Effect]]:
        """Take it over if it does no harm; return whose it was. None: it could not be measured."""
        if self._tried is None:
            return None, []
        (given, blob), self._tried = self._tried, None
        effects: list[Effect] = []
        if event is not None:
            before, after = event.losses
            noise = event.differences[1] if event.differences and isfinite(event.differences[1]) else 0.0
            is_harmless = self.mixing.accepts(peer_text(given.peer), before, after - SURE * noise)
            is_good = is_harmless or (given.part == self.believed and isfinite(after))
            fields = {"peer": short(given.peer), "round": given.round, "before": before, "after": after}
            effects.append(Note("columns_taken" if is_good else "columns_refused", fields))
            if is_good:
                effects.append(Combine("take", OWN, ((1.0, blob),), ranges=self.ranges[given.part]))
        return given, [*effects, Drop(blob), *self._try_next()]

    def _tag(self) -> str:
        return f"trial:{self._count}"


START_S = 30.0
"""At least so long others are waited for who are not there yet, or whose trainer still starts (guess): steps
that are taken alone are of little use."""

LATE_S = 5.0
"""Others are waited for as long as the own last steps took, and at least for so long (guess)."""


class Waiting:
    """The own patience.

    Args:
        others: all whom this peer knows; more may come.
        silence_s: who says nothing new for so long is not waited for at the end.

    Attributes:
        since: when the own last steps were done.
        round_s: so long they took.
    """

    def __init__(self, others: dict[PeerId, Other], rows: Rows, answers: Answers, silence_s: Seconds) -> None:
        self._others, self._rows, self._answers, self._silence_s = others, rows, answers, silence_s
        self.since = self.round_s = 0.0

    def _there(self, ctx: Context) -> list[Other | None]:
        return [self._others.get(peer) for peer in ctx.trusted_partners()]

    def _patience_s(self) -> Seconds:
        """Return how long somebody is waited for who is missed."""
        return self._silence_s + 3 * self.round_s

    def is_met(self, ctx: Context) -> bool:
        """Say whether the own rows are found among those of all who are there."""
        others = self._there(ctx)
        if others and all(other is not None and self._rows.knows(other) for other in others):
            return True
        moved = max([self._rows.moved, *(other.since for other in others if other is not None)])
        patience = max(START_S, self._silence_s) + 2 * len(others) * self._rows.blinding_s
        return ctx.now - moved > patience

    def active(self, ctx: Context) -> list[Other]:
        """Return those who train other columns."""
        return [one for one in self._there(ctx) if one is not None and self._rows.has_found(one)]

    def is_over(self, ctx: Context) -> bool:
        """Say whether all words on the last steps came; who is late is not waited for again."""
        waited_s = ctx.now - self.since
        if waited_s <= self._patience_s() and self._answers.are_missed():
            return False
        awaited = [
            other
            for other in self.active(ctx)
            if not (other.is_fresh or other.is_late or (other.said and other.said.last))
        ]
        if waited_s <= max(LATE_S, self.round_s):
            return not awaited
        for other in awaited:
            other.is_late = True
        return True

    def is_complete(self, ctx: Context) -> bool:
        """Say whether nobody takes steps any more, and all last words are here."""
        return all(
            other.said is None
            or ctx.now - other.since >= self._patience_s()
            or (other.said.last and other.taken >= other.said.round)
            for other in self.active(ctx)
        )
