"""What coordinator and clients of rounds say to each other, and what both know of the global weights.

What a client is given to do, what comes of it, and where it stands meanwhile; and its coordinator.
"""

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Number, Offer, PeerName
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.strategy.contract import Context


class Phase(StrEnum):
    """Where a client stands."""

    WAIT = "waiting for the coordinator"
    FETCH = "fetching the global weights"
    CHECK = "measuring the global weights"
    TRAIN = "training"
    HALT = "stopping for a newer round"
    HAND_IN = "measuring and writing what was learned"
    ALONE = "training alone"
    END = "measuring the result"
    DONE = "done"


PHASES: dict[tuple[Phase, str], Phase] = {
    (Phase.WAIT, "a task came"): Phase.FETCH,
    (Phase.FETCH, "a task came"): Phase.FETCH,
    (Phase.CHECK, "a task came"): Phase.FETCH,
    (Phase.HAND_IN, "a task came"): Phase.FETCH,
    (Phase.TRAIN, "a task came"): Phase.HALT,
    (Phase.ALONE, "a task came"): Phase.HALT,
    (Phase.HALT, "stopped"): Phase.FETCH,
    (Phase.FETCH, "weights came"): Phase.CHECK,
    (Phase.FETCH, "weights did not come"): Phase.WAIT,
    (Phase.CHECK, "they are good"): Phase.TRAIN,
    (Phase.CHECK, "they are the result"): Phase.END,
    (Phase.CHECK, "they are useless"): Phase.WAIT,
    (Phase.CHECK, "no steps are left"): Phase.WAIT,
    (Phase.TRAIN, "steps taken"): Phase.HAND_IN,
    (Phase.TRAIN, "it failed"): Phase.WAIT,
    (Phase.HAND_IN, "written"): Phase.WAIT,
    (Phase.HAND_IN, "it failed"): Phase.WAIT,
    (Phase.WAIT, "nobody to hand in to"): Phase.ALONE,
    (Phase.ALONE, "steps taken"): Phase.END,
    (Phase.WAIT, "no result came"): Phase.END,
    (Phase.END, "measured"): Phase.DONE,
}


class Algorithm(StrEnum):
    """What decides on a client's steps, and when it goes on."""

    FEDAVG = "fedavg"
    FEDPROX = "fedprox"
    SCAFFOLD = "scaffold"
    FEDBUFF = "fedbuff"


class Lead(StrEnum):
    """What a coordinator is doing."""

    NO = "somebody else coordinates"
    OPEN = "ways come in"
    MOVE = "the global weights move"
    CONCLUDE = "nobody has steps left"


class Job(Struct, frozen=True):
    """Weights to go from.

    author: who has them, and answers for them.
    control: the mean way per step of all, if there is one.
    counted: the own way in it, by its name; 0: none.
    deadline_s: after this the client stops; 0: it takes its time.
    is_last: nothing is trained from them, they are the result.
    steps: to take from them; 0: as the settings say.
    """

    author: PeerId
    number: int
    offer: Offer
    control: Offer | None = None
    counted: int = 0
    deadline_s: Seconds = 0.0
    is_last: bool = False
    steps: int = 0


class Way(Struct, frozen=True):
    """What came of a job.

    number, base: of the round.
    name: tells it from all others of this client.
    offer: the way, with the held-out loss at its end; None: nothing came of it.
    """

    number: int
    base: BlobId | None
    name: int
    offer: Offer | None = None
    steps: int = 0
    samples: int = 0
    train_loss: float = 0.0


REMEMBERED = 64
"""Global weights of before that are recognised (guess)."""


ROUND_MAX = 2**53
"""As large as a number in a message may be."""


class Task(Message, frozen=True):
    """The coordinator of a term says where a round begins.

    asked: whether the reader takes part; who does not, waits.
    last: nobody has steps left, these weights are the result.
    got: the reader's way that came last, by its number; 0: none.
    deadline_s: who trains for longer stops and hands in what it has; 0: nobody is late yet.
    control, control_bytes: the mean way per step of all (SCAFFOLD).
    counted: the reader's way that is part of that, by its number; 0: none.
    steps: of this round; 0: as the settings say.
    """

    term: Natural
    round: Natural
    blob: BlobName
    size_bytes: BlobBytes
    asked: bool = True
    last: bool = False
    got: Natural = 0
    deadline_s: Annotated[float, Meta(ge=0.0, le=1e6)] = 0.0
    control: BlobName | None = None
    control_bytes: BlobBytes = 1
    counted: Natural = 0
    steps: Natural = 0


class Update(Message, frozen=True):
    """What a client hands in, and its question what comes next.

    number: names this way; 0: there was none yet.
    step: so many the client took in all.
    blob, size_bytes: the way from the weights of the round; None: nothing came of it.
    steps, samples: on the way.
    loss: at its end, on held-out examples of the client.
    train_loss: mean over the way.
    """

    term: Natural
    round: Natural
    number: Natural
    step: Natural
    blob: BlobName | None = None
    size_bytes: BlobBytes = 1
    steps: Natural = 0
    samples: Natural = 0
    loss: Number = 0.0
    train_loss: Number = 0.0


class Known(Message, frozen=True):
    """There is another coordinator, or there are other global weights: said to whom does not seem to know.

    holder: who coordinates the term, as far as the speaker knows.
    """

    term: Natural
    round: Natural
    blob: BlobName | None = None
    size_bytes: BlobBytes = 1
    holder: PeerName | None = None


class Newest:
    """The newest global weights that are here.

    round: that begins with them; 0: there are none.
    weights: None if there are none.
    before: those before them.
    """

    __slots__ = ("_past", "before", "round", "weights")

    def __init__(self) -> None:
        self.round = 0
        self.weights: Offer | None = None
        self.before: BlobId | None = None
        self._past: dict[BlobId, None] = {}

    def set(self, round_: int, weights: Offer) -> None:
        """There are newer ones, or the same in a later round."""
        if self.weights is not None and self.weights.blob != weights.blob:
            self.before = self.weights.blob
        self.round, self.weights = min(round_, ROUND_MAX), weights
        self.note(weights.blob)

    def note(self, blob: BlobId) -> None:
        """These are no news any more."""
        self._past[blob] = None
        if len(self._past) > REMEMBERED:
            del self._past[next(iter(self._past))]

    def is_new(self, blob: BlobId) -> bool:
        """Say whether these were never looked at here."""
        return blob not in self._past

    def held(self, ctx: Context) -> Offer | None:
        """Return the newest ones if they are still here."""
        return self.weights if self.weights is not None and ctx.holds(self.weights.blob) else None

    def known(self, term: int, holder: PeerId | None) -> Known:
        """Say what is known."""
        if self.weights is None:
            return Known(term, 0, holder=holder)
        return Known(term, self.round, self.weights.blob, self.weights.size_bytes, holder)
