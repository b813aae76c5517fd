"""Effects: the actions that a node requests. Their names are imperatives, and their replies are inputs.

A node never holds weights. It names them by `Ref` and sees only scalars such as losses.
`shared_effects.py` and `spot_check.py` have the effects that only `diloco` needs.
"""

from enum import StrEnum
from typing import Any

import msgspec
from msgspec import Struct, field

from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.messages import Message, Report, Signable
from p2ptrain.protocol.summaries import Entry
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ranges, Ref, Seconds, Slot


class Split(StrEnum):
    """The examples on which a loss is evaluated."""

    VALIDATION = "validation"
    """Held out from this node's training data. Decisions are based on it."""
    TEST = "test"
    """Not trained on by any peer. Used to report results, never to decide."""
    ALIKE = "alike"
    """Test data with the class frequencies of this node's part, for personalised results."""
    TRAINING = "training"
    """This node's training data, to measure the generalisation gap."""
    LATE = "late"
    """The chats of a small file that are trained on only from round 1 on."""


class OptimizerState(StrEnum):
    """What happens to momentum and other optimiser state when the weights are replaced."""

    KEEP = "keep"
    RESET = "reset"


class Effect(Struct, frozen=True, tag=True, gc=False):
    """Base of all effects."""


# -- network ---------------------------------------------------------------------------------------


class Send(Effect, frozen=True):
    """Sign a message and send it to one peer. It may be lost, delayed or duplicated."""

    to: PeerId
    message: Message


class Sign(Effect, frozen=True):
    """Sign a statement for peers to forward. Reply: `Signed`, immediately."""

    statement: Signable


class Dial(Effect, frozen=True):
    """Try once to connect. Reply: `PeerUp` or `PeerDown`."""

    peer: PeerId
    addresses: tuple[str, ...]


class Hangup(Effect, frozen=True):
    """Close the connection to a peer. `Node.admits` decides whether it may reconnect."""

    peer: PeerId
    reason: str


class Fetch(Effect, frozen=True):
    """Download a blob from several sources at once. Reply: `Fetched` or `FetchFailed`.

    Its hash, size, shapes and finiteness are checked before `Fetched` is delivered.

    sources: the peer that offered the blob, followed by other peers that hold it.
    timeout_s: for the whole download.
    """

    blob: BlobId
    size_bytes: int
    sources: tuple[PeerId, ...]
    timeout_s: Seconds


class Pull(Effect, frozen=True):
    """Download a `Piece`. Reply: `Pulled` or `PullFailed`.

    Unlike `Fetch`, only its hash is checked, any number may run at once, and it stays until `Discard` or
    `OpenShared`. Sources are tried in order; a large piece comes from several at once.
    """

    blob: BlobId
    size_bytes: int
    sources: tuple[PeerId, ...]
    timeout_s: Seconds


class Throttle(Effect, frozen=True):
    """Serve blobs and pieces at no more than this many bytes a second; 0 leaves only the user's limit."""

    bytes_per_s: float


class StoreCatalogue(Effect, frozen=True, tag="_StoreRegister"):
    """Store the encoded catalogue of `diloco`'s snapshots and rollbacks. Journals fix the field's name."""

    register: bytes


class Declare(Effect, frozen=True):
    """Sign this member's entry for a solved head, store it and pass it on. Reply: `Pooled`."""

    entry: Entry


class Drop(Effect, frozen=True):
    """Delete a blob that is no longer needed."""

    blob: BlobId


class Remember(Effect, frozen=True):
    """Store a peer's signed contact for the next start."""

    peer: PeerId
    raw: bytes


# -- training ----------------------------------------------------------------------------------------


class Fresh(Effect, frozen=True, omit_defaults=True):
    """Restart from random weights. Reply: `Adopted` with the tag "fresh".

    lr_scale: multiplies the task's learning rate.
    out: any slot but `OWN` just receives random weights, and the reply is `Combined`.
    """

    seed: int
    lr_scale: float = field(default_factory=lambda: 1.0)  # a factory, so that journals never omit it
    out: Slot = OWN


class Guide(Struct, frozen=True, omit_defaults=True):
    """Modifications to a plain gradient step.

    layers: train only this half-open range of `TrainerReady.layers`, and freeze the rest.
    local: train these layers on a local loss, through an auxiliary head that is not part of the weights.
        Later layers are not computed.
    towards, pull: add `pull * (local weights - towards)` to the gradient (FedProx).
    shift: added to the weights after each step (SCAFFOLD). Control variates are expressed as an update per
        step, so they suit any optimiser and learning rate, and are linear combinations of weights.
    others: in vertical training, the number of other peers that fit the same labels concurrently. Each step
        allows for their updates (CoCoA+, 1502.03508).
    """

    layers: tuple[int, int] | None = None
    local: bool = False
    towards: Ref | None = None
    pull: float = 0.0
    shift: Ref | None = None
    others: int | None = None


class Train(Effect, frozen=True, omit_defaults=True):
    """Take `steps` more optimiser steps; other effects may run in between. Reply: `Trained`.

    If training is under way, the steps are added to it and a single reply covers them all. `round` and
    `guide` then apply to the pending steps too.

    round: selects the examples if the data is divided anew in each round.
    gain: step as if the batch were this many times larger, and measure gradient noise. None steps as a single
        computer would. See `Pacing`.
    ahead: the learning rate decays as if this many more steps had been taken, by peers whose work is in the
        weights or, with a goal in tokens, by all other members.
    apart: the usual steps between exchanges; 0 if unknown.
    batch: examples per step; 0 for the task's `batch_size`. Any sizes go through the same order of examples.
    members: under `diloco`, how many members share the weights, even if only one; otherwise 0.
    is_late: whether peers' work arrives so late that the gain must not raise Muon's learning rate.
    skip: the position in the member's order of examples, less the examples that it has trained on.
    freezes_statistics: batch norm uses its running statistics, and leaves them as they are.
    is_proportional: Adam's steps grow with the gradient. See `take_proportional_step`.
    discarded: the first steps, whose weights were given up. The schedule and its warm-up begin after them.
    """

    steps: int
    round: int = 0
    guide: Guide | None = None
    gain: float | None = None
    ahead: int = 0
    apart: int = 0
    batch: int = 0
    members: int = 0
    is_late: bool = False
    skip: int = 0
    freezes_statistics: bool = False
    is_proportional: bool = False
    discarded: int = 0


class Halt(Effect, frozen=True):
    """Stop training now. A pending `Train` gets a `Trained` reply with the steps taken so far."""


class Evaluate(Effect, frozen=True, omit_defaults=True):
    """Evaluate several sets of weights on the same examples. Reply: `Evaluated` with the same tag.

    examples_max: 0 uses the whole split.
    ranges: take only these values from `refs`, and the rest from the current local weights.
    origin: measure distances from these weights, without evaluating them. Defaults to the first ref.
    beside_alone: the scorecard of a result also gets what this member's files alone give.
    own_summary: what a solved head needs for that.
    """

    tag: str
    refs: tuple[Ref, ...]
    split: Split = field(default_factory=lambda: Split.VALIDATION)  # see `Fresh.lr_scale`
    examples_max: int = field(default_factory=lambda: 0)
    ranges: Ranges = ()
    origin: Ref | None = None
    beside_alone: bool = False
    own_summary: BlobId | None = None


class Combine(Effect, frozen=True, omit_defaults=True):
    """Write sum(coefficient * weights) to a slot, which may be `OWN`. Reply: `Combined`.

    ranges: change only these values. A new slot is zero elsewhere.
    quiet: reply only on failure. Effects run in order, so later ones see the result anyway.
    """

    tag: str
    out: Slot
    terms: tuple[tuple[float, Ref], ...]
    rule: str = "weighted_sum"
    ranges: Ranges = ()

    quiet: bool = False


class Adopt(Effect, frozen=True, omit_defaults=True):
    """Continue training from these weights. Reply: `Adopted`.

    lr_scale: None keeps the current scale.
    ranges: change only these values.
    """

    tag: str
    ref: Ref
    optimizer: OptimizerState = field(default_factory=lambda: OptimizerState.KEEP)  # see `Fresh.lr_scale`
    lr_scale: float | None = field(default_factory=lambda: None)
    ranges: Ranges = ()


class Publish(Effect, frozen=True, omit_defaults=True):
    """Write weights to a blob that peers can fetch. Reply: `Published`.

    base: write a delta from these full weights, which this node and the receivers must hold. The blob then
        stands for base + delta and is used like any weights. The codec's error is `ref` - blob.
    codec: defaults to the manifest's. Full weights must use that or f32; sparse codecs such as `topk` are for
        deltas. If the manifest's codec is `auto`, any codec is allowed.
    ranges: write only these values. The blob then stands for weights that are zero elsewhere.
    """

    tag: str
    ref: Ref = field(default_factory=lambda: OWN)  # see `Fresh.lr_scale`
    base: BlobId | None = None
    codec: str | None = None
    ranges: Ranges = ()


class Blind(Effect, frozen=True):
    """Blind row names by multiplying them by this node's secret. Reply: `Published`.

    names: a blob of a peer's names, already blinded by that peer. None blinds the local row names.
    """

    tag: str
    names: BlobId | None = None


class Match(Effect, frozen=True):
    """Align the local rows with a peer's, for vertical training. Reply: `Combined`.

    part: the peer's `TrainerReady.part`.
    own, other: blobs of each side's row names, in row order and blinded by both sides.
    """

    tag: str
    part: int
    own: BlobId
    other: BlobId


class Summarise(Effect, frozen=True):
    """Summarise the training examples in one pass, with other effects in between. Reply: `Summarised`.

    `Halt` ends it with `LearnFailed`. The same request then goes on from there.

    weights: those that see the examples; None for the pretrained model.
    """

    tag: str
    weights: BlobId | None = None


class Solve(Effect, frozen=True):
    """Write `weights` to a slot, with a head that is solved from summaries. Reply: `Solved`.

    weights: None for the pretrained model. The local weights then get the head too, and steps leave it alone.
    """

    tag: str
    summaries: tuple[BlobId, ...]
    out: Slot
    weights: BlobId | None = None


TrainerRequest = Adopt | Combine | Evaluate | Match | Publish
"""Effects whose reply from the trainer carries the same tag."""


class Reduce(Effect, frozen=True, omit_defaults=True):
    """Average a group's weights by ring all-reduce. Reply: `Reduced` or `ReduceFailed`.

    The reduction starts once the neighbours in the ring request the same name, group and ranges. All
    participants get a bit-identical result.

    out: receives sum(weight * weights) / sum(weight). Each `weight` is capped at 4 times the median.
    ref: this node's contribution, read immediately.
    group: the ring, including this node. Each participant receives from its predecessor.
    name: 32 hex digits, shared by the group and unique to this reduction.
    silence_s: give up on a peer that sends nothing for this long.
    ranges: send and change only these values.
    """

    tag: str
    out: Slot
    ref: Ref
    weight: float
    group: tuple[PeerId, ...]
    name: str
    silence_s: Seconds
    ranges: Ranges = ()


class Stage(Effect, frozen=True, omit_defaults=True):
    """Take `steps` optimiser steps as one stage of a pipeline. Reply: `Staged`.

    The pipeline starts once all stages request the same name and steps, with adjoining layers. The first
    stage supplies the examples. Each batch is split into micro-batches: activations go to `after` and
    gradients come back. After each batch, every stage updates only its own layers. Up to rounding, this
    equals one step on a single computer. `Halt` or the loss of a peer stops the pipeline early.

    name: 32 hex digits, shared by all stages and unique to this pipeline.
    round: selects the examples if the data is divided anew in each round.
    layers: this stage's half-open range of `TrainerReady.layers`.
    before, after: the neighbouring stages; None at either end.
    micro: micro-batches per batch.
    codec: the encoding of activations and gradients: f32, bf16 or int8.
    meet_s: how long to wait for all stages to join.
    silence_s: once started, give up on a neighbour that sends nothing for this long.
    """

    tag: str
    name: str
    layers: tuple[int, int]
    before: PeerId | None
    after: PeerId | None
    steps: int
    micro: int
    codec: str
    meet_s: Seconds
    silence_s: Seconds
    round: int = 0


class Checkpoint(Effect, frozen=True):
    """Save the weights, optimiser, random state, data position and `memory`. Reply: `Saved`."""

    memory: bytes


# -- the node itself -------------------------------------------------------------------------------


class SetTimer(Effect, frozen=True):
    """Deliver `TimerFired(key)` after a delay. Replaces any timer with the same key."""

    key: str
    after_s: Seconds


class SendReport(Effect, frozen=True, tag="Tell"):  # journals hold this tag
    """Have the node sign a report and gossip it to the swarm."""

    report: Report


class Accuse(Effect, frozen=True):
    """Have the node record an offence against a peer."""

    peer: PeerId
    offence: Offence
    detail: str


class Finish(Effect, frozen=True, omit_defaults=True):
    """Stop training for good. Peers can still fetch the result.

    alone: whether no peer's weights went into the result.
    """

    reason: str
    alone: bool = False


class Note(Effect, frozen=True):
    """Log an event."""

    event: str
    fields: dict[str, Any] = {}


def is_mixing(effect: Effect) -> bool:
    """Return whether an effect's trainer time counts as exchange overhead. Time for reports does not."""
    return effect.examples_max > 0 if isinstance(effect, Evaluate) else isinstance(effect, TrainerRequest)


def digest(effects: list[Effect]) -> bytes:
    """Encode effects so that traces and replays can compare them byte for byte."""
    return msgspec.msgpack.encode(effects)


REOPENED = Note("reopened")
"""Takes a finished node back to work, and tells the daemon to start the trainer again."""

TRAIN_TAG = "train"
"""Stands for the tag that `Train` and `Trained` lack. A failed one has it."""
