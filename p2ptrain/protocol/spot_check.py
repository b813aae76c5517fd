"""The effects of the spot check, which tests whether members trained on their assigned examples."""

from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.shared_effects import Span
from p2ptrain.protocol.types import BlobId, PeerId

VALUES_MAX = 1 << 22
"""About so many values of an update are compared, which bounds the memory and the time."""

SCORE_MAX = 3.5
"""No example counts for more, whatever the model."""


class Claim(Struct, frozen=True):
    """A member says that its pieces come from training on `count` examples of its order, from `first` on.

    pieces: one for each slice of the `SpotCheck`; None where it sent none.
    slot: whoever passes the effect to the trainer fills this in from the member's certificate.
    """

    peer: PeerId
    first: int
    count: int
    pieces: tuple[BlobId | None, ...]
    slot: int | None = None


class SpotCheck(Effect, frozen=True):
    """Compare pieces with the gradients of so many `examples` of each claim, and of 3 or more `controls`.

    Reply: `SpotChecked`. `slices` holds a fragment and a span each. The same `seed` draws the same examples.
    """

    tag: str
    seed: int
    fragments: int
    slices: tuple[tuple[int, Span], ...]
    claims: tuple[Claim, ...]
    controls: int
    examples: int = 1

    @property
    def gradients(self) -> int:
        return self.controls + sum(min(one.count, self.examples) for one in self.claims)

    def with_slots(self, slot_of: Callable[[PeerId], int | None]) -> SpotCheck:
        return replace(self, claims=tuple(replace(one, slot=slot_of(one.peer)) for one in self.claims))


class Work(Struct, frozen=True):
    """A member's examples that have just passed, and those that still wait for a verdict."""

    peer: PeerId
    passed: int
    waiting: int


class Vouch(Effect, frozen=True):
    """Put this work on the next receipts. Credit only observes it, so there is nothing to carry out."""

    work: tuple[Work, ...]
