"""Validates and averages the clients' deltas.

A delta is accepted if its author's deltas do not harm the global weights on average
(`coordination/robust_mixing.py`). Only the running mean is kept, so memory does not grow with the clients.
"""

import math
from collections import deque
from collections.abc import Callable, Collection
from statistics import fmean, median_low

from msgspec import Struct

from p2ptrain.coordination import deltas
from p2ptrain.coordination.bookkeeping import RequestTags, describe_claim
from p2ptrain.coordination.claims import claim_limit
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.protocol.effects import Accuse, Combine, Drop, Effect, Evaluate, Note
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import Evaluated, LearnFailed
from p2ptrain.protocol.types import BlobId, PeerId, Ranges, Ref, Slot, peer_text, short

MEAN = Slot(Ref("mean"))
SPEEDS = Slot(Ref("speeds"))
MIX = Slot(Ref("mix"))

LIMIT_IID, SLACK_IID = 1.5, 0.05
LIMIT_NON_IID, SLACK_NON_IID = 3.0, 1.0
"""New global weights may have LIMIT times the previous loss plus SLACK. The bound is looser for non-IID
data, where one round may lose what the next recovers (guess)."""

TOLERANCE = 0.10
"""The relative error allowed in a claimed loss, as in `restart`."""

STANDARD_ERRORS = 0.5
"""A loss must be higher by this many of its standard errors. The error of a paired difference would be
smaller, but needs the global weights evaluated every time (guess)."""

SAMPLES_FACTOR = 8.0
"""A client's claimed examples are capped at this multiple of the median (guess)."""

QUEUE_MAX = 4
"""Downloads pause while so many deltas await their check, because the node holds only a dozen blobs."""


def loss_limit(ctx: Context, step: int, before: float, error: float) -> float:
    """Return the highest acceptable loss of new global weights, whose standard error is `error`."""
    if not math.isfinite(before):
        return math.inf if math.isnan(before) else before
    if ctx.manifest.has_alike_parts:
        limit = LIMIT_IID if step else 1.0  # good weights are no worse than untrained ones
        return limit * abs(before) + 3 * error + SLACK_IID
    return LIMIT_NON_IID * abs(before) + SLACK_NON_IID


class Contribution(Struct, frozen=True):
    """One client's contribution to the mean.

    samples: the examples trained on, which are its weight in the mean.
    loss: the claimed loss after training.
    scale: discounts a stale delta.
    is_own: this node's delta, which peers may still request.
    number: identifies the delta.
    """

    peer: PeerId
    samples: int
    steps: int
    loss: float
    scale: float = 1.0
    is_own: bool = False
    number: int = 0


class Aggregator:
    """Builds each round's mean delta.

    Args:
        examples: the number of validation examples.
        speeds: also average the deltas per step, for SCAFFOLD.

    Attributes:
        alike: the data are IID, so each delta must be good by itself and claims can be checked.
        tested_share: for a number of such deltas, the share of each that is evaluated.
        body: the shared ranges; empty means all. Evaluation takes the rest from the changing local weights.
        statistics: the untrained ranges, which deltas carry as final values.
        count, losses: the number of deltas in the mean, and their claimed losses.
        counted: the number of each peer's last accepted delta.
    """

    def __init__(self, examples: int, *, speeds: bool) -> None:
        self._examples, self._speeds = examples, speeds
        self.alike = True
        self.tested_share: Callable[[int], float] = lambda _: 0.5
        self.body: Ranges = ()
        self.statistics: Ranges = ()
        self.mixing = RobustMixing()
        self.count = 0
        self._tag = RequestTags()
        self.losses: list[float] = []
        self._samples: deque[int] = deque(maxlen=32)
        self._claimed: list[int] = []
        self._base = BlobId(Ref(""))
        self._base_loss: float | None = None
        self._share = 0.5
        self._total = 0.0
        self._weights: dict[PeerId, float] = {}
        self.counted: dict[PeerId, int] = {}
        self._expected: dict[BlobId, None] = {}
        self._queue: list[tuple[Contribution, BlobId]] = []
        self._current: tuple[Contribution, BlobId] | None = None
        self._delta: Ref = self._base

    def open(self, base: BlobId, parts: int) -> None:
        """Start a mean of `parts` expected deltas from `base`."""
        self._base, self._base_loss = base, None
        self._share = self.tested_share(parts) if self.alike else 1 / max(2, parts)
        self.count, self._total, self.losses, self._claimed = 0, 0.0, [], []
        self.close()

    def close(self) -> None:
        self._expected, self._queue, self._current = {}, [], None
        self._tag.advance()

    @property
    def is_idle(self) -> bool:
        """Whether no delta is being downloaded or evaluated."""
        return not self._expected and self._current is None

    @property
    def has_room(self) -> bool:
        return len(self._queue) < QUEUE_MAX

    def announce(self, blob: BlobId) -> None:
        """Expect a delta that is being downloaded."""
        self._expected[blob] = None

    def review(self, is_wanted: Callable[[BlobId], bool]) -> None:
        """Stop expecting deltas that the download queue has dropped."""
        self._expected = {blob: None for blob in self._expected if is_wanted(blob)}

    def add_delta(self, part: Contribution, blob: BlobId) -> list[Effect]:
        """Queue a downloaded delta for evaluation."""
        if blob not in self._expected:
            return []
        del self._expected[blob]
        self._queue.append((part, blob))
        return self._next() if self._current is None else []

    def handle(self, event: Evaluated | LearnFailed) -> list[Effect]:
        if self._current is None or event.tag not in (self._tag("mix"), self._tag("claim")):
            return []
        if isinstance(event, LearnFailed) or not event.losses:
            return self._end()
        if event.tag == self._tag("claim"):
            return self._on_claim(self._current[0], event)
        return self._on_mixture(self._current[0], event)

    def flush(self) -> list[Effect]:
        """Add the deltas that were held back, before the round closes. This class holds none."""
        return []

    def _next(self) -> list[Effect]:
        self._tag.advance()
        if not self._queue:
            return []
        self._current = self._queue.pop(0)
        self._delta, effects = deltas.rebase_delta("came", self._current[1], self._base, self.statistics)
        return [*effects, *self._evaluate("mix", self._share)]

    def _evaluate(self, what: str, share: float) -> list[Effect]:
        """Evaluate the global weights plus a share of the delta, and the baseline if needed."""
        assert self._current is not None
        scale, tag = self._current[0].scale, self._tag(what)
        refs = (self._base, MIX) if self._base_loss is None or self.body else (MIX,)
        move = Combine(tag, MIX, ((1.0, self._base), (share * scale, self._delta)))
        return [move, Evaluate(tag, refs, examples_max=self._examples, ranges=self.body)]

    def _on_mixture(self, part: Contribution, event: Evaluated) -> list[Effect]:
        if len(event.losses) > 1 or self._base_loss is None:
            self._base_loss = event.losses[0]
        mixed = event.losses[-1] - STANDARD_ERRORS * event.errors[-1]
        if self.mixing.accepts(peer_text(part.peer), self._base_loss, mixed):
            return [*self._add(part), *self._end()]
        note = Note("refused", {"peer": short(part.peer), "loss": self._base_loss, "mixed": mixed})
        can_check = self.alike and part.scale == 1  # a stale delta's claim refers to another base
        return [note, *(self._evaluate("claim", 1.0) if can_check else self._end())]

    def _on_claim(self, part: Contribution, event: Evaluated) -> list[Effect]:
        """Accuse the author of a rejected delta if its claimed loss was false."""
        measured = event.losses[-1]
        if measured <= claim_limit(part.loss, TOLERANCE, event.errors[-1]):
            return self._end()
        return [Accuse(part.peer, Offence.FALSE_CLAIM, describe_claim(part.loss, measured)), *self._end()]

    def _add(self, part: Contribution) -> list[Effect]:
        self._samples.append(part.samples)
        self._claimed.append(part.samples)
        most = SAMPLES_FACTOR * median_low(self._samples)  # earlier claims are capped again
        weight, self._total = min(part.samples, most), sum(min(samples, most) for samples in self._claimed)
        share = weight / self._total
        first = not self.count
        self.count += 1
        self._weights[part.peer] = weight
        self.counted[part.peer] = part.number
        self.losses.append(part.loss)
        delta = (share * part.scale, self._delta)
        effects: list[Effect] = [Combine("add", MEAN, (delta,) if first else ((1 - share, MEAN), delta))]
        if self._speeds:
            speed = (share / part.steps, self._delta)
            effects.append(Combine("add", SPEEDS, (speed,) if first else ((1 - share, SPEEDS), speed)))
        return effects

    def share_of(self, members: Collection[PeerId]) -> float:
        """Return the share of these members' total weight in the mean. Unknown members count as average."""
        usual = fmean(self._weights.values())
        return min(1.0, self._total / sum(self._weights.get(peer, usual) for peer in members))

    def _end(self) -> list[Effect]:
        """Drop the current delta and start on the next."""
        done, self._current = self._current, None
        dropped: list[Effect] = [Drop(done[1])] if done is not None and not done[0].is_own else []
        return [*dropped, *self._next()]
