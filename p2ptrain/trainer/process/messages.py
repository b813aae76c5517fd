"""The pipe protocol between the daemon and its trainer process. Does not import torch.

A frame is a length (u32, big-endian) and a msgpack body. The daemon sends `Setup` and then commands; the
trainer sends replies.
"""

import os
import signal
import struct
import sys
from collections.abc import Callable
from enum import StrEnum
from io import BufferedReader
from typing import Annotated, Any, BinaryIO, Literal

import msgspec
from msgspec import Meta, Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import (
    Adopt,
    Checkpoint,
    Combine,
    Drop,
    Evaluate,
    Fresh,
    Halt,
    Match,
    Publish,
    Solve,
    Stage,
    Summarise,
    Train,
)
from p2ptrain.protocol.errors import LocalProtocolError
from p2ptrain.protocol.experiment import Experiment
from p2ptrain.protocol.inputs import (
    Adopted,
    Checked,
    Combined,
    Encoded,
    Evaluated,
    LearnFailed,
    Published,
    Saved,
    Shared,
    Solved,
    SpotChecked,
    Staged,
    Summarised,
    Trained,
    TrainerReady,
)
from p2ptrain.protocol.manifest import CLASSES, KEEP, Formation, Manifest, Settings
from p2ptrain.protocol.messages import Natural
from p2ptrain.protocol.shared_effects import SharedEffect
from p2ptrain.protocol.spot_check import SpotCheck
from p2ptrain.protocol.traits import Traits
from p2ptrain.protocol.types import BlobId, Ranges, Ref, Slot
from p2ptrain.trainer.process.statements import Statement, SwarmNews

HEAD_BYTES = 4
FRAME_BYTES_MAX = limits.MIB
"""Several times the limit on a strategy's memory. Weights go through files, never through the pipe."""

STREAM_CHUNK_BYTES = 512 * limits.KIB
"""Pipeline streams are sent in chunks of this size, so that other frames can interleave."""

IMAGES_MAX, IMAGE_SIDE_MAX, IMAGE_BYTES_MAX, LABEL_CHARS_MAX = 8, 96, 4096, 40
"""The limits of a gallery, which members pass on to each other: two rows of thumbnails."""

Duty = Annotated[float, Meta(gt=0, le=1)]

TrainerEffect = (
    Fresh | Train | Stage | Halt | Evaluate | Combine | Adopt | Publish | Match | Checkpoint | Drop
) | (SharedEffect | SpotCheck | Summarise | Solve)
Outcome = (
    TrainerReady | Trained | Staged | Evaluated | Combined | Adopted | Published | Saved | LearnFailed
) | (Shared | Encoded | Checked | SpotChecked | Summarised | Solved)
"""The node inputs that an engine produces."""

_encoder = msgspec.msgpack.Encoder()


class PartitionPlan(Struct, frozen=True, kw_only=True):
    """The manifest's settings for dividing the data, which are documented there."""

    seed: Natural = 0
    parts: Annotated[int, Meta(ge=1)] = 1
    pool: Natural = 0
    skew: Annotated[float, Meta(ge=0)] = 0.0
    balance: Annotated[float, Meta(ge=0, le=1)] | None = None
    classes: Annotated[int, Meta(ge=1)] = CLASSES
    uneven: Annotated[float, Meta(ge=0)] = 0.0
    formation: Formation = "static"
    keep: Annotated[float, Meta(ge=0, lt=1)] = KEEP
    disjoint: bool = False

    @property
    def by_class(self) -> bool:
        """Whether the classes of the examples must be known."""
        return self.skew > 0 or self.balance is not None


class Setup(PartitionPlan, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The trainer's startup parameters.

    task, task_version, pins_version, experiment, task_config, traits, codec, format: as in the manifest.
    steps: the length of the learning rate's schedule.
    columns: partition the data by columns instead of rows.
    answers: with `columns`, whether `all` peers have the labels or only the first `one`.
    costs: report each layer's FLOPs, which takes seconds, instead of its size.
    slot: this node's index in the swarm. It determines its part of the data and the batch order.
    peer_seed: seeds the randomness that differs between peers.
    device: `auto` or a torch device name.
    threads: CPU threads for the process; 0 picks the fastest.
    precision: `auto` picks the fastest.
    compile: `auto` compiles a language model if that pays.
    memory, gpu_memory: limits in bytes for CPU training and for each GPU; 0 for none.
    duty: the fraction of time that the device works.
    data: dataset folders (see `data/folders.py`); empty to use the environment.
    file_folder: see `swarm_files.py`.
    own_data: the user's file or folder for this swarm.
    split: hold only a pipeline's stage in memory, for this many micro-batches a step; 0 holds all layers.
    data_cap: the bytes of fetched shards that stay on disk; 0 for no limit.
    is_watched: send `TrainerActivity` every few seconds, even if it has not changed.
    divides_data: as in the traits, and only under `diloco`.
    is_stage: it trains in a pipeline, and so takes no steps of its own.
    """

    task: str
    task_config: Settings = {}
    peer_seed: Natural = 0
    slot: Natural = 0
    columns: bool = False
    answers: Literal["one", "all"] = "all"
    costs: bool = True
    steps: Natural = 0
    codec: str = "f32"
    format: int = 2
    device: str = "auto"
    threads: Natural = 0
    precision: Literal["auto", "f32", "tf32", "bf16", "fp16"] = "f32"
    compile: bool | Literal["auto"] = False
    memory: Natural = 0
    gpu_memory: Natural = 0
    duty: Duty = 1.0
    data: str = ""
    blob_folder: str = ""
    checkpoint_folder: str = ""
    file_folder: str = ""
    own_data: str = ""
    split: Natural = 0
    data_cap: Natural = 0
    is_watched: bool = False
    divides_data: bool = False
    is_stage: bool = False
    task_version: str = "1"
    pins_version: bool = False
    experiment: Experiment | None = None
    traits: Traits = Traits()

    @property
    def holds_frozen(self) -> bool:
        """Whether checkpoints and exchanged weights include the frozen parameters."""
        return self.format == 1

    @classmethod
    def of(cls, manifest: Manifest, **local: Any) -> Setup:
        """Return a member's setup: the manifest's fields of the same name, and the `local` ones."""
        names = [name for name in cls.__struct_fields__ if name in Manifest.__struct_fields__]
        shared = {name: getattr(manifest, name) for name in names}
        shared["steps"] = manifest.steps or manifest.swarm_steps
        shared["divides_data"] = manifest.has_history and manifest.traits.divides_data
        shared["is_stage"] = manifest.strategy == "pipeline"
        return cls(columns=manifest.by_columns, answers=manifest.answers, **shared, **local)


# -- commands --------------------------------------------------------------------------------------


class CheckBlob(Struct, frozen=True, tag=True):
    """Validate a blob in the blob folder. The reply is `BlobAccepted` or `BlobRefused`."""

    blob: BlobId


class ExportValues(Struct, frozen=True, tag=True):
    """Write these ranges, or all values, to a file as raw f32. The reply is `Transferred`."""

    tag: str
    ref: Ref
    path: str
    ranges: Ranges = ()


class ImportValues(Struct, frozen=True, tag=True):
    """Validate a file of raw f32 and load it into these ranges of a slot. The reply is `Transferred`."""

    tag: str
    out: Slot
    path: str
    ranges: Ranges = ()


class ExportRowNames(Struct, frozen=True, tag=True):
    """Write the hashed local row names to a file as a blob. The reply is `Transferred`."""

    tag: str
    path: str


class PipelineSide(StrEnum):
    """A neighbour in a pipeline; see `effects.Stage`."""

    BEFORE = "before"
    AFTER = "after"


class StreamReceived(Struct, frozen=True, tag=True):
    """Bytes from a neighbour for the `Stage` with this tag. There is no reply."""

    tag: str
    side: PipelineSide
    data: bytes


class StreamClosed(Struct, frozen=True, tag=True):
    """A neighbour's stream has closed, which ends the stage. The reply is `Staged`."""

    tag: str
    side: PipelineSide
    reason: str
    is_at_fault: bool


class SetLimits(Struct, frozen=True, tag=True):
    """Change the resource limits; see `Setup`. 0 threads restores the initial count. There is no reply."""

    duty: Duty = 1.0
    threads: Natural = 0
    gpu_memory: Natural = 0


class SampleRequest(Struct, frozen=True, tag=True):
    """Run the task's `sample` on the current weights. `wants_images` prefers its `gallery`, if it has one.

    With `wants_sentence`, the reply's text is the sample's first whole sentence, or empty.
    """

    prompt: str
    wants_images: bool = False
    wants_sentence: bool = False
    temperature: float | None = None


class ShareFrozen(Struct, frozen=True, tag=True):
    """Add the frozen weights to the swarm's files for a member that lacks them. There is no reply."""


class ShardReply(Struct, frozen=True, tag=True):
    """A requested shard is on disk, or `reason` says why not."""

    reference: str
    reason: str = ""


class Interrupt(Struct, frozen=True, tag=True):
    """Give up compiling, so that the commands before `Quit` need not wait for it. There is no reply."""


class Quit(Struct, frozen=True, tag=True):
    """Finish pending writes and exit."""


FileCommand = CheckBlob | ExportValues | ImportValues | ExportRowNames
StreamEvent = StreamReceived | StreamClosed
Command = (
    TrainerEffect
    | FileCommand
    | StreamEvent
    | SetLimits
    | SampleRequest
    | ShareFrozen
    | ShardReply
    | SwarmNews
    | Interrupt
    | Quit
)


# -- replies -----------------------------------------------------------------------------------------


class BlobAccepted(Struct, frozen=True, tag=True):
    """The blob fits this model and all its values are finite."""

    blob: BlobId


class BlobRefused(Struct, frozen=True, tag=True):
    """The blob must not be used."""

    blob: BlobId
    reason: str


class Transferred(Struct, frozen=True, tag=True):
    """The count of values or names written or read, or the `reason` for a failure."""

    tag: str
    numbers: int
    reason: str = ""


class StreamSend(Struct, frozen=True, tag=True):
    """Bytes for a neighbour from the `Stage` with this tag."""

    tag: str
    side: PipelineSide
    data: bytes


class LabelledImage(Struct, frozen=True):
    """A thumbnail with the model's prediction and the true label."""

    jpeg: Annotated[bytes, Meta(max_length=IMAGE_BYTES_MAX)]
    predicted: Annotated[str, Meta(max_length=LABEL_CHARS_MAX)]
    probability: Annotated[float, Meta(ge=0, le=1)]
    label: Annotated[str, Meta(max_length=LABEL_CHARS_MAX)]


class SampleReply(Struct, frozen=True, tag=True):
    """The model's output at `step`, or the `reason` and `hint` for a failure.

    seconds: the time for writing the text, without the wait for the trainer.
    """

    step: int
    text: str = ""
    reason: str = ""
    hint: str = ""
    images: tuple[LabelledImage, ...] = ()
    seconds: float = 0.0


class DeviceInfo(Struct, frozen=True):
    """A training device. place: such as `cuda:0`. uuid: the driver's `GPU-…`, or empty."""

    place: str
    name: str
    uuid: str = ""


class TrainerInfo(Struct, frozen=True, tag=True):
    """Where the trainer runs. Sent before `TrainerReady`.

    pid: the process that computes, which on Windows is not the one that was started.
    warning: why a GPU is unused. data: the dataset's `summary`. writes_text: the task has a `text`.
    """

    devices: tuple[DeviceInfo, ...]
    pid: int = 0
    warning: str = ""
    data: str = ""
    writes_text: bool = False


class FileRequest(Struct, frozen=True, tag=True):
    """The trainer is waiting for one of the swarm's files. `what` describes it for the user."""

    blob: BlobId
    size_bytes: int
    what: str


class ShardRequest(Struct, frozen=True, tag=True):
    """Try once to fetch part of the swarm's data; see `storage/index.py`. The reply is `ShardReply`."""

    reference: str


class Hashed(Struct, frozen=True, tag=True):
    """A new blob's concatenated chunk digests, which save the daemon from hashing it again."""

    blob: BlobId
    size_bytes: int
    digests: bytes


class TrainerNotice(Struct, frozen=True, tag=True):
    """A message for the user."""

    text: str


class TrainerActivity(Struct, frozen=True, tag=True):
    """What the trainer has been busy with for some seconds; empty once that is over. See `activity.py`.

    stalled: why it takes no steps, if it does not.
    slowed: why its GPU takes slower steps than it could.
    busy_s: how long it has been at one piece of work, such as a step.
    """

    text: str
    warning: str = ""
    stalled: str = ""
    slowed: tuple[str, ...] = ()
    busy_s: float = 0.0


class Crashed(Struct, frozen=True, tag=True):
    """The trainer is exiting with an error. `hint` may be empty. With `is_final`, it is not restarted.

    code: the state that the other members are shown, such as `no_memory`; see `display/roster.py`.
    """

    reason: str
    hint: str = ""
    lacks_memory: bool = False
    is_final: bool = False
    code: str = "crashed"


TrainerReply = (
    Outcome
    | BlobAccepted
    | BlobRefused
    | Hashed
    | Transferred
    | StreamSend
    | SampleReply
    | TrainerInfo
    | FileRequest
    | ShardRequest
    | TrainerNotice
    | TrainerActivity
    | Statement
    | Crashed
)


# -- framing -----------------------------------------------------------------------------------------


decode_setup = msgspec.msgpack.Decoder(Setup).decode
decode_command: Callable[[bytes], Command] = msgspec.msgpack.Decoder(Command).decode
decode_reply: Callable[[bytes], TrainerReply] = msgspec.msgpack.Decoder(TrainerReply).decode


def frame(value: object) -> bytes:
    """Encode a frame. Raises LocalProtocolError if it is too large."""
    body = _encoder.encode(value)
    if len(body) > FRAME_BYTES_MAX:
        raise LocalProtocolError(f"a {type(value).__name__} of {len(body)} bytes does not fit in a frame")
    return struct.pack(">I", len(body)) + body


def body_bytes(head: bytes) -> int:
    """Return the body length from a frame header. Raises LocalProtocolError if it is too large."""
    size: int = struct.unpack(">I", head)[0]
    if size > FRAME_BYTES_MAX:
        raise LocalProtocolError("invalid frame on the pipe between daemon and trainer")
    return size


def read_body(stream: BinaryIO) -> bytes | None:
    """Wait for the next frame and return its body, or None when the other side is gone."""
    head = stream.read(HEAD_BYTES)
    if len(head) < HEAD_BYTES:
        return None
    size = body_bytes(head)
    body = stream.read(size)
    return body if len(body) == size else None


def take_pipes() -> tuple[BufferedReader, BinaryIO]:
    """Take exclusive use of stdin and stdout. Other code then prints to stderr and reads nothing."""
    reading, writing = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    nothing = os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)
    os.close(nothing)
    os.dup2(2, 1)
    return reading, writing


def ignore_signals() -> None:
    """Leave Ctrl+C and hangups, which reach the whole process group, to the daemon."""
    for name in ("SIGINT", "SIGTERM", "SIGHUP"):
        if number := getattr(signal, name, None):  # Windows lacks some
            signal.signal(number, signal.SIG_IGN)
    # A task's process pool ends its workers with SIGTERM. An ignored signal would outlast their exec.
    signal.signal(signal.SIGTERM, lambda *_: None)
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
