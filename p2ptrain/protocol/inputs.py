"""Inputs: the events that a node handles. Their names are in the past tense."""

from math import inf, nan

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.messages import Message, Piece
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.summaries import Entry
from p2ptrain.protocol.types import BlobId, PeerId, Ranges, Seconds


class Input(Struct, frozen=True, tag=True, gc=False):
    """Base of all inputs. Journals store the tag, so a class that was renamed keeps its old one."""


# -- network ---------------------------------------------------------------------------------------


class Received(Input, frozen=True):
    """A verified message arrived from the peer `via`."""

    via: PeerId
    message: Verified[Message]


class Signed(Input, frozen=True):
    """This node's statement is signed and ready to send."""

    message: Verified[Message]


class PeerUp(Input, frozen=True):
    """A connection to a member was established."""

    peer: PeerId


class PeerDown(Input, frozen=True):
    """A connection ended or could not be made."""

    peer: PeerId
    reason: str


class Offended(Input, frozen=True):
    """A peer sent data that failed verification."""

    peer: PeerId
    offence: Offence
    detail: str


class Banned(Input, frozen=True):
    """The user banned a peer or, if `lifted`, lifted the ban."""

    peer: PeerId
    lifted: bool = False


class Fetched(Input, frozen=True):
    """A blob was downloaded. It is complete, fits the model and is finite."""

    blob: BlobId
    source: PeerId


class FetchFailed(Input, frozen=True):
    """No source delivered the blob. `liar` is the source that sent bad data, if any."""

    blob: BlobId
    reason: str
    liar: PeerId | None = None


class Pulled(Input, frozen=True):
    """A piece was downloaded and matches its hash."""

    blob: BlobId


class PullFailed(Input, frozen=True):
    """No source delivered the piece."""

    blob: BlobId
    reason: str


# -- training ----------------------------------------------------------------------------------------


class Layer(Struct, frozen=True):
    """A section of a model with one input tensor and one output tensor.

    ranges: its positions in the weight vector.
    cost: the cost of a training step, relative to the model's other layers.
    """

    ranges: Ranges
    cost: float


class TrainerReady(Input, frozen=True, omit_defaults=True):
    """The trainer has started. If `step` > 0 it resumed, and `memory` is the strategy's saved state.

    numbers: the length of the weight vector, including normalisation statistics.
    layers: the model's layers in order, which partition the weight vector. A model that cannot be split is
        one layer. In vertical training, each layer holds one peer's outputs for its rows.
    epoch_steps: steps per pass over the local data; 0 if unknown.
    part: in vertical training, the index of this node's set of columns.
    has_answers: whether this node has labels. Without them, its loss is the distance to the target weights
        that another peer supplies.
    is_muon: whether the optimiser is Muon, whose steps have a fixed length.
    batch: the task's examples per step; 0 if the trainer ignores `Train.batch`.
    can_check: whether it can find the examples that other members are assigned, for a `SpotCheck`.
    room, layer_bytes: if the model is split, the bytes of memory for a stage, and what each layer needs.
    data_examples, data_start: if members divide the data, its examples, and where this one's order begins.
    has_kept_weights: the daemon has replaced the trainer's weights with the best that the swarm has kept.
    own_data: changes when the member's own files do; empty if it has none.
    is_memorised, late_examples: whether those are to be learnt whole, and how many wait for round 1.
    extras_bytes: the most by which the rest of the model's state can lengthen a blob.
    """

    step: int
    samples: int
    parameters: int
    blob_bytes: int
    memory: bytes = b""
    numbers: int = 0
    layers: tuple[Layer, ...] = ()
    epoch_steps: int = 0
    part: int = 0
    has_answers: bool = True
    is_muon: bool = False
    batch: int = 0
    can_check: bool = False
    room: int = 0
    layer_bytes: tuple[int, ...] = ()
    data_examples: int = 0
    data_start: int = 0
    has_kept_weights: bool = False
    own_data: str = ""
    is_memorised: bool = False
    late_examples: int = 0
    extras_bytes: int = 0


class TrainerLost(Input, frozen=True):
    """The trainer died or refused to run. The daemon restarts it after `retry_s`, unless `is_final`."""

    reason: str
    retry_s: Seconds
    is_final: bool = False


class Trained(Input, frozen=True):
    """Steps were taken. `step` and `samples` are this node's running totals."""

    step: int
    samples: int
    loss: float
    """Mean training loss over these steps; NaN if none was taken or training diverged."""
    seconds: Seconds
    signal: float | None = None
    """Correlation between consecutive gradients; None if not measured."""
    mixing_s: Seconds = 0.0
    """Trainer time spent on exchanges since the last `Trained`."""


class Evaluated(Input, frozen=True):
    """The result of `Evaluate`. Each tuple has one entry per ref, in the order requested.

    losses: the mean over the examples. NaN or inf means that the weights are unusable.
    errors: the standard error of each loss, or an estimate. Finite whenever the loss is.
    accuracies: the fraction of correct predictions; NaN if the task has no accuracy.
    distances: the Euclidean distance from the first ref.
    differences: the standard error of the mean per-example loss difference from the first ref. NaN if
        per-example losses are unavailable, and empty if not computed.
    seconds: how long the evaluation interrupted training.
    answers: the share of chats' answers that are right word for word; empty for other data.
    metrics: the task's own, by name; empty if it has none.
    weights: after a whole test, the hash of the last ref's values. Empty if the trainer never has them all.
    """

    tag: str
    losses: tuple[float, ...]
    errors: tuple[float, ...]
    accuracies: tuple[float, ...]
    distances: tuple[float, ...]
    examples: int
    seconds: Seconds = 0.0
    differences: tuple[float, ...] = ()
    answers: tuple[float, ...] = ()
    metrics: tuple[dict[str, float], ...] = ()
    weights: str = ""

    def believable(self) -> Evaluated:
        """Replace values that peers would reject: losses with inf, and accuracies with NaN."""
        losses = [loss if abs(loss) <= limits.ABSOLUTE_NUMBER_MAX else inf for loss in self.losses]
        accuracies = [share if 0 <= share <= 1 else nan for share in self.accuracies]
        return replace(self, losses=tuple(losses), accuracies=tuple(accuracies))


class Combined(Input, frozen=True):
    """The slot holds the combination."""

    tag: str


class Adopted(Input, frozen=True):
    """Training continues from the new weights."""

    tag: str


class Published(Input, frozen=True):
    """The weights can be fetched under this id."""

    tag: str
    blob: BlobId
    size_bytes: int


class Saved(Input, frozen=True):
    """A checkpoint is safe on disk."""

    step: int
    seconds: Seconds


class Reduced(Input, frozen=True):
    """The slot holds the mean of the whole group."""

    tag: str
    seconds: Seconds


class ReduceFailed(Input, frozen=True):
    """The reduction failed; the local contribution is intact. `silent` is the unresponsive peer, if any."""

    tag: str
    reason: str
    silent: PeerId | None = None


class Staged(Input, frozen=True, omit_defaults=True):
    """A pipeline stage has ended. `step` and `samples` are this node's running totals.

    taken: optimiser steps in this stage. Other stages may have taken one more or one fewer.
    loss: mean training loss over these steps; NaN if none was taken or training diverged.
    seconds: compute time, excluding waits for other stages.
    reason: why the stage ended early; empty if it completed.
    silent: the neighbour that sent nothing or sent unusable data, if any.
    room: as in `TrainerReady`. It shrinks when a stage has not fitted.
    validation, accuracy: a split model's, at the end. They are only as true as the other stages are honest.
    """

    tag: str
    step: int
    samples: int
    taken: int
    loss: float
    seconds: Seconds
    reason: str = ""
    silent: PeerId | None = None
    room: int = 0
    validation: float | None = None
    accuracy: float | None = None


class Shared(Input, frozen=True):
    """The shared weights now have this label, and this SHA-256 `digest`.

    found: the pieces that `OpenShared.sweeps` has found whole.
    bits: what the codec needs for a value.
    """

    tag: str
    label: bytes
    digest: bytes
    found: tuple[BlobId, ...] = ()
    bits: float = 2.0


class Encoded(Input, frozen=True):
    """Peers can pull these pieces.

    used, invalid: for `Aggregate`, the indices of the parts that are in the mean, and that are malformed.
    agreements: for `Aggregate`, parts' indices with how well they agree with the others; see `rule.py`.
    samples: for `Encode`, this node's running total at that moment.
    """

    tag: str
    pieces: tuple[Piece, ...]
    used: tuple[int, ...] = ()
    invalid: tuple[int, ...] = ()
    samples: int = 0
    agreements: tuple[tuple[int, float], ...] = ()


class Checked(Input, frozen=True):
    """The result of a test of a piece. `is_harmless`: it failed `Screen` by its direction alone."""

    tag: str
    has_passed: bool
    is_harmless: bool = False


class SpotChecked(Input, frozen=True):
    """A mean score for each claim: about 0 without training on its examples, and None if those cannot be had.

    seconds: spent on gradients and downloads.
    is_waiting: shards are still downloading, so there are no scores. Repeat the effect later.
    """

    tag: str
    scores: tuple[float | None, ...] = ()
    seconds: Seconds = 0.0
    is_waiting: bool = False


class Summarised(Input, frozen=True):
    """A summary of so many examples is stored. It is None if there are too few to give one."""

    tag: str
    summary: Piece | None
    examples: int


class Solved(Input, frozen=True):
    """The slot holds the model.

    refused: the summaries that are not in its head, and why. absent: the classes that none of the others has.
    """

    tag: str
    refused: tuple[tuple[BlobId, str], ...] = ()
    absent: tuple[str, ...] = ()


HALTED = "halted"
"""The reason with which `Halt` fails a `Summarise`."""


class LearnFailed(Input, frozen=True):
    """The trainer could not perform an effect, for example because the weights are gone."""

    tag: str
    reason: str


# -- the node itself -------------------------------------------------------------------------------


class Started(Input, frozen=True):
    """The first input, with the state that survived the last shutdown.

    contacts: the signed contacts of known members.
    held: the blobs on disk, oldest first.
    """

    contacts: tuple[Verified[Message], ...] = ()
    held: tuple[BlobId, ...] = ()


class TimerFired(Input, frozen=True):
    """A timer expired. It may fire late, early or more than once."""

    key: str


class Paused(Input, frozen=True):
    """The user or a resource rule paused training. `until` is display text and may be empty."""

    reason: str
    until: str = ""


class Resumed(Input, frozen=True):
    """Training may resume."""


class Budgeted(Input, frozen=True):
    """The user set the traffic budget for exchanges, in bytes per day and per second. 0 is unlimited.

    line: the measured speed of the uplink in bytes per second; 0 if unknown.
    """

    per_day: int
    upload: float
    line: float = 0.0


class Briefed(Input, frozen=True, tag="_Briefed"):
    """What a node must know of the world outside. It is repeated when it changes.

    trusted: the founder, and those whom it trusts.
    clock_s: Unix time less the node's time, so that times can be compared across restarts.
    keep_bytes: the largest snapshot that a server may keep.
    relayed: the peers that this node reaches only through a relay.
    restore: the number of the founder's last order to restore a snapshot, and that snapshot's digest.
    invited: the members that have come by a personal invite.
    is_private: the swarm was never open to anyone, so all have.
    """

    trusted: tuple[PeerId, ...] = ()
    clock_s: Seconds = 0.0
    keep_bytes: int = limits.GIB
    relayed: tuple[PeerId, ...] = ()
    restore: tuple[int, bytes] = (0, b"")
    invited: tuple[PeerId, ...] = ()
    is_private: bool = False

    def is_visitor(self, peer: PeerId) -> bool:
        """Return whether a member may be anybody who has found the public link."""
        return bool(self.trusted) and not (self.is_private or peer in self.trusted or peer in self.invited)


class Recalled(Input, frozen=True, tag="_Recalled"):
    """What the last `StoreCatalogue` has stored, and the record of the result. It comes before `Started`."""

    register: bytes
    result: bytes = b""


class Pooled(Input, frozen=True):
    """The members' entries for a solved head, whose summaries are stored here. It is repeated on a change.

    entries: one without a summary stands for each member that is left out.
    is_left_out: this member has withdrawn its summary, or the founder has dropped it.
    is_settled: the connected members have no newer entries, and all have this member's.
    """

    entries: tuple[Entry, ...] = ()
    is_left_out: bool = False
    is_settled: bool = False


class Metered(Input, frozen=True, tag="_Metered"):
    """What the user's limits let this node send today, and what is left of that.

    ends_at: the end of the day, in Unix time; 0 if there is no limit.
    """

    day_bytes: int = 0
    left_bytes: int = 0
    ends_at: Seconds = 0.0

    @property
    def is_spent(self) -> bool:
        return bool(self.ends_at) and not self.left_bytes

    def differs_from(self, told: Metered) -> bool:
        """Return whether this is worth an input, each of which goes into the journal."""
        if (self.day_bytes, self.ends_at, self.is_spent) != (told.day_bytes, told.ends_at, told.is_spent):
            return True
        return abs(self.left_bytes - told.left_bytes) > self.day_bytes / 200


class Assigned(Input, frozen=True):
    """This node has a new role. If `trains` changes, the trainer must be restarted or unloaded next.

    trains: whether to run the strategy. If not, a trainer only evaluates peers' weights.
    share: the fraction of a round's steps to take.
    """

    trains: bool = True
    share: float = 1.0


class Crowded(Input, frozen=True):
    """The disk quota is used up."""


class Leaving(Input, frozen=True):
    """The daemon is about to stop."""
