"""The record of a run's result, which the node writes and every command reads."""

import hashlib

import msgspec
from msgspec import Struct

from p2ptrain.coordination.chat_steps import Unseen
from p2ptrain.coordination.comparison import Metrics, PeerMetrics
from p2ptrain.coordination.different_data.scores import Overall
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import TAG_BYTES, Candidate, Offer
from p2ptrain.protocol.types import BlobId

OTHER_DATA = "other"
"""As `Result.data`, this has the best weights measured again at the next start."""


class Solution(Struct, frozen=True):
    """Says which summaries a head was solved from; see `protocol/summaries.py`.

    name: that of this model.
    base: that of the head on the pretrained model. It differs if this one is fine-tuned, and has beaten it.
    own: this member's summary on the pretrained model, if it has one.
    """

    name: bytes
    base: bytes
    members: int
    own: BlobId | None = None


class Best(Struct, frozen=True):
    """The best weights, which are kept in a file of their own.

    offer: names the file. Its loss, and `accuracy`, are on this member's validation data.
    step: this member's steps when they were measured; None if that is not known.
    work: the steps in them, which under `diloco` are those of all members.
    verdicts: what other members have measured for these very weights, on their own data.
    overall: the mean of all those figures, if members' data differ.
    estimates: the figures that later weights must beat; see `different_data/scores.py`.
    solution: set if their head was solved.
    """

    offer: Offer
    accuracy: float | None = None
    step: int | None = None
    work: int = 0
    verdicts: PeerMetrics = {}
    overall: Overall | None = None
    estimates: PeerMetrics = {}
    solution: Solution | None = None

    @property
    def metrics(self) -> Metrics:
        return Metrics(self.offer.loss, self.accuracy)


class Last(Struct, frozen=True):
    """The weights with which a run has ended. They are those of the checkpoint."""

    step: int
    work: int


def goal_digest(manifest: Manifest) -> bytes:
    """Name what a run aims at. A result holds only for that."""
    goal = manifest.steps, manifest.tokens, manifest.target_loss, manifest.ends_at
    return hashlib.sha256(repr(goal).encode()).digest()[:TAG_BYTES]


def has_common_model(manifest: Manifest) -> bool:
    """Return whether the run ends with one model, which a member without data or a script can export too."""
    is_personal = manifest.by_columns or manifest.strategy_config.get("mode") == "transfer"
    is_for_all = manifest.has_comparable_losses or manifest.learns_from_all or bool(manifest.summaries)
    return is_for_all and not (is_personal or manifest.is_attached)


def ends_with_snapshot(manifest: Manifest) -> bool:
    """Return whether the history ends by itself, in a snapshot of the whole model: it has no buffers."""
    return manifest.has_history and bool(manifest.tokens)


class Settled(Struct, frozen=True):
    """How a run has ended. It holds across restarts, for as long as the goal and the member's files do.

    goal: a digest of the goal.
    step, rollbacks: the member's steps then, and how often the swarm had gone back to a snapshot.
    is_early: whether it has stopped at a target or a plateau.
    is_alone: whether no other member's weights went into the result.
    chooser: the short name of the member that has chosen it.
    candidate: the weights, as they are offered to members that end later; None if they were not written.
    visitors: the short names of those that it knew then, in a row. Later ones cannot change the result.
    """

    goal: bytes
    step: int
    reason: str
    rollbacks: int = 0
    is_early: bool = False
    is_alone: bool = False
    chooser: bytes = b""
    candidate: Candidate | None = None
    visitors: bytes = b""


class Tested(Struct, frozen=True):
    """What else the test of the result has found: the loss's standard error, and the task's own metrics.

    weights: the hash of the values that were tested; see `Evaluated`.
    """

    error: float
    examples: int
    metrics: dict[str, float] = {}
    weights: str = ""


class Result(Struct, frozen=True):
    """Which weights are the model of a run. They are `last` if that is set, and otherwise `best`.

    may_be_outdated: training has gone on since the best weights, and has not been found to do harm. Whoever
        uses the model should compare the checkpoint with them.
    later_loss: the last validation loss that is known, if it is of other weights than the result.
    test, tested: the result on this member's test data, once it is final.
    data: identifies the member's own files on which the figures were measured; empty if it has none.
    settled: set with `is_final`, unless the run is one that `node/ending/last.py` or a solved head ends.
    unseen: the score on the held-out chats of a small file, before they were learnt.
    to_beat: the figure of the result that the run had before it was lengthened. Those weights became `best`,
        and later ones take their place only by being better.
    """

    best: Best | None = None
    last: Last | None = None
    is_final: bool = False
    may_be_outdated: bool = True
    later_loss: float | None = None
    test: Metrics | None = None
    data: str = ""
    settled: Settled | None = None
    unseen: Unseen | None = None
    tested: Tested | None = None
    to_beat: Metrics | None = None

    @property
    def kept(self) -> Best | None:
        """The best weights, if they are known to be the result."""
        return None if self.last or self.may_be_outdated else self.best

    @property
    def offer(self) -> Offer | None:
        return None if self.best is None else self.best.offer

    @property
    def settled_offer(self) -> Offer | None:
        """The file of a final result. Last weights have one only if other members may want them."""
        if self.is_final and self.last is None:
            return self.offer
        return self.settled.candidate.offer if self.settled and self.settled.candidate else None

    @property
    def tested_weights(self) -> str | None:
        """The hash of the weights that `test` is of. None without a test, and empty if that has no hash."""
        return None if self.test is None else self.tested.weights if self.tested else ""

    @property
    def work(self) -> int:
        chosen = self.last or self.best
        return chosen.work if chosen else 0

    @classmethod
    def decode(cls, data: bytes) -> Result:
        """Read a record. A missing or damaged one reads as empty, and the node fills it again."""
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except msgspec.DecodeError, UnicodeDecodeError:
            return cls()

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)
