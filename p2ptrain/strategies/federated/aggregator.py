"""Ways that others went from common weights: each is measured here, and added to a mean as it comes.

Somebody's way is let in if the common weights moved along it are no worse, on average over time (robust
mixing, `strategy/robust_mixing.py`). Nothing is kept but the mean: it does not matter how many take part.
"""

from collections import deque
from collections.abc import Callable, Collection
from statistics import fmean, median_low

from msgspec import Struct

from p2ptrain.protocol.effects import Accuse, Combine, Drop, Effect, Evaluate, Note
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import Evaluated, LearnFailed
from p2ptrain.protocol.types import BlobId, PeerId, Ranges, Ref, Slot, peer_text, short
from p2ptrain.strategy import outer_step
from p2ptrain.strategy.finalisation import claim_limit
from p2ptrain.strategy.robust_mixing import Mixing

MEAN = Slot(Ref("mean"))
SPEEDS = Slot(Ref("speeds"))
MIX = Slot(Ref("mix"))

TOLERANCE = 0.10
"""Of a claim about a loss, as in `restart`."""

SURE = 0.5
"""A loss counts as higher if it is so by this many standard errors: of the losses, for those of differences
on the same examples are smaller, and would need the common weights to be measured each time (guess)."""

SAMPLES_FACTOR = 8.0
"""Nobody counts for more than so many times the middle of all (guess)."""


class Part(Struct, frozen=True):
    """What somebody gives to a mean.

    samples: trained on: the weight in the mean.
    steps: of the optimiser.
    loss: of the weights at the end of the way, as claimed.
    scale: the way counts so much, for instance because it began at older weights.
    is_own: this node's: others may still ask for it.
    number: names the way.
    """

    peer: PeerId
    samples: int
    steps: int
    loss: float
    scale: float = 1.0
    is_own: bool = False
    number: int = 0


class Gather:
    """One mean after the other.

    Args:
        examples: held-out examples to measure on.
        speeds: whether there is a mean of ways per step too (SCAFFOLD).

    Attributes:
        alike: all have data of one kind: then each way must be good by itself, and a claim can be checked.
        body: the numbers that all have in common; empty: all of them. The others are measured as they are
            here, and change while this member trains.
        statistics: the numbers that nobody trains; ways have them as they are.
        mixing: what is known of everybody.
        count: ways in the mean.
        counted: the last way of each peer that was let in, by its number.
        losses: claimed for them.
    """

    def __init__(self, examples: int, *, speeds: bool) -> None:
        self._examples, self._speeds = examples, speeds
        self.alike = True
        self.body: Ranges = ()
        self.statistics: Ranges = ()
        self.mixing = Mixing()
        self.count = self._measured = 0
        self.losses: list[float] = []
        self._samples: deque[int] = deque(maxlen=32)
        self._claimed: list[int] = []
        self._base = BlobId(Ref(""))
        self._base_loss: float | None = None
        self._share = 0.5
        self._total = 0.0
        self._weights: dict[PeerId, float] = {}
        self.counted: dict[PeerId, int] = {}
        self._coming: dict[BlobId, None] = {}
        self._here: list[tuple[Part, BlobId]] = []
        self._now: tuple[Part, BlobId] | None = None
        self._way: Ref = self._base

    def open(self, base: BlobId, parts: int) -> None:
        """Begin a mean of ways from these weights; so many are to come."""
        self._base, self._base_loss = base, None
        self._share = 0.5 if self.alike else 1 / max(2, parts)
        self.count, self._total, self.losses, self._claimed = 0, 0.0, [], []
        self.close()

    def close(self) -> None:
        """Nothing is added any more."""
        self._coming, self._here, self._now = {}, [], None
        self._measured += 1  # answers that are still to come mean nothing

    @property
    def is_idle(self) -> bool:
        """Whether nothing is awaited or measured."""
        return not self._coming and self._now is None

    def announce(self, blob: BlobId) -> None:
        """A way is being fetched."""
        self._coming[blob] = None

    def lose(self, blob: BlobId) -> None:
        """It did not come."""
        self._coming.pop(blob, None)

    def review(self, is_wanted: Callable[[BlobId], bool]) -> None:
        """What is not fetched any more does not come."""
        self._coming = {blob: None for blob in self._coming if is_wanted(blob)}

    def bring(self, part: Part, blob: BlobId) -> list[Effect]:
        """It is here."""
        if blob not in self._coming:
            return []
        del self._coming[blob]
        self._here.append((part, blob))
        return self._next() if self._now is None else []

    def handle(self, event: Evaluated | LearnFailed) -> list[Effect]:
        """Answer an event of training that may be meant for this."""
        if self._now is None or event.tag not in (self._tag("mix"), self._tag("claim")):
            return []
        if isinstance(event, LearnFailed) or not event.losses:
            return self._end()
        if event.tag == self._tag("claim"):
            return self._on_claim(*self._now, event)
        return self._on_mixture(*self._now, event)

    def _tag(self, what: str) -> str:
        return f"{what}:{self._measured}"

    def _next(self) -> list[Effect]:
        self._measured += 1
        if not self._here:
            return []
        self._now = self._here.pop(0)
        self._way, effects = outer_step.from_here("came", self._now[1], self._base, self.statistics)
        return [*effects, *self._look("mix", self._share)]

    def _look(self, what: str, share: float) -> list[Effect]:
        """Measure the common weights moved along this way; the common ones themselves once."""
        assert self._now is not None
        scale, tag = self._now[0].scale, self._tag(what)
        refs = (self._base, MIX) if self._base_loss is None or self.body else (MIX,)
        move = Combine(tag, MIX, ((1.0, self._base), (share * scale, self._way)))
        return [move, Evaluate(tag, refs, examples_max=self._examples, ranges=self.body)]

    def _on_mixture(self, part: Part, blob: BlobId, event: Evaluated) -> list[Effect]:
        if len(event.losses) > 1 or self._base_loss is None:
            self._base_loss = event.losses[0]
        mixed = event.losses[-1] - SURE * event.errors[-1]
        if self.mixing.accepts(peer_text(part.peer), self._base_loss, mixed):
            return [*self._add(part), *self._end()]
        note = Note("refused", {"peer": short(part.peer), "loss": self._base_loss, "mixed": mixed})
        can_tell = self.alike and part.scale == 1  # a claim is for the end of the way from where it began
        return [note, *(self._look("claim", 1.0) if can_tell else self._end())]

    def _on_claim(self, part: Part, blob: BlobId, event: Evaluated) -> list[Effect]:
        """Who is refused, and claimed to bring good weights, lied."""
        measured = event.losses[-1]
        if measured <= claim_limit(part.loss, TOLERANCE, event.errors[-1]):
            return self._end()
        detail = f"claimed {part.loss:.4g}, measured {measured:.4g}"
        return [Accuse(part.peer, Offence.FALSE_CLAIM, detail), *self._end()]

    def _add(self, part: Part) -> list[Effect]:
        self._samples.append(part.samples)
        self._claimed.append(part.samples)
        most = SAMPLES_FACTOR * median_low(self._samples)  # of who came first it is known only now
        weight, self._total = min(part.samples, most), sum(min(samples, most) for samples in self._claimed)
        share = weight / self._total
        first = not self.count
        self.count += 1
        self._weights[part.peer] = weight
        self.counted[part.peer] = part.number
        self.losses.append(part.loss)
        way = (share * part.scale, self._way)
        effects: list[Effect] = [Combine("add", MEAN, (way,) if first else ((1 - share, MEAN), way))]
        if self._speeds:
            speed = (share / part.steps, self._way)
            effects.append(Combine("add", SPEEDS, (speed,) if first else ((1 - share, SPEEDS), speed)))
        return effects

    def share_of(self, members: Collection[PeerId]) -> float:
        """Return how much of what all these would give is in the mean; who never gave counts as usual."""
        usual = fmean(self._weights.values())
        return min(1.0, self._total / sum(self._weights.get(peer, usual) for peer in members))

    def _end(self) -> list[Effect]:
        """Go on with the next; what was added or refused is not needed any more."""
        done, self._now = self._now, None
        dropped: list[Effect] = [Drop(done[1])] if done is not None and not done[0].is_own else []
        return [*dropped, *self._next()]
