"""The weights that a strategy can refer to: the local weights, slots and blobs."""

import math
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Protocol

import torch
from torch import Tensor

from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Combine, Publish
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import ANCHOR, OWN, SNAPSHOT, BlobId, Ranges, Ref, Slot, is_blob
from p2ptrain.trainer.data.row_names import pack
from p2ptrain.trainer.device import SideStream
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.training.memory import free_bytes
from p2ptrain.trainer.weights import codecs, disk, packing
from p2ptrain.trainer.weights import vector as vector_ops
from p2ptrain.trainer.weights.averaging import combine
from p2ptrain.trainer.weights.blobs import BlobStorage
from p2ptrain.trainer.weights.carried import CarriedExtras
from p2ptrain.trainer.weights.vector import Vector

CACHE_BYTES_MAX = 512 * limits.MIB
"""Size of the decoded blob cache: one decision's candidates at ten million parameters (guess)."""

ON_DISK_BYTES = 64 * limits.MIB

VECTORS_ROOM = 40
"""Vectors are kept on a GPU with room for this many. Activations need most of the rest (guess)."""


def storage_device(device: torch.device, flat: Tensor) -> torch.device:
    """Return the device for stored vectors: the GPU if it has room, or else the CPU."""
    has_room = device.type == "cuda" and free_bytes(device) > VECTORS_ROOM * flat.nbytes
    return device if has_room else torch.device("cpu")


class WeightCache:
    """Slots and an LRU cache of decoded blobs. The vectors it returns are read-only."""

    def __init__(self, decode: Callable[[BlobId], Tensor]) -> None:
        self.slots: dict[Slot, Tensor] = {}
        self._predecoded: dict[Ref, Tensor] = {}
        self._decode = decode
        self._decoded: OrderedDict[Ref, Tensor] = OrderedDict()

    def get(self, ref: Ref) -> Tensor:
        """Return a slot's or blob's weights. Raises WeightsError if they are missing or invalid."""
        if not is_blob(ref):
            if ref not in self.slots:
                raise WeightsError(f"there are no weights called `{ref}`")
            return self.slots[Slot(ref)]
        if ref not in self._decoded:
            predecoded = self._predecoded.pop(ref, None)
            self._decoded[ref] = self._decode(BlobId(ref)) if predecoded is None else predecoded
        self._decoded.move_to_end(ref)
        vector = self._decoded[ref]
        while len(self._decoded) > 1 and sum(v.nbytes for v in self._decoded.values()) > CACHE_BYTES_MAX:
            self._decoded.popitem(last=False)
        return vector

    def add_decoded(self, blob: BlobId, vector: Tensor) -> None:
        """Add a blob that another thread has decoded."""
        self._predecoded[blob] = vector

    def put(self, slot: Slot, vector: Tensor) -> None:
        """Fill a slot. Raises WeightsError if the name is invalid or there are too many slots."""
        if slot == OWN or is_blob(slot):
            raise WeightsError(f"`{slot}` is not a slot that can be filled")
        if slot not in self.slots and len(self.slots) >= limits.SLOTS_MAX:
            raise WeightsError(f"all {limits.SLOTS_MAX} slots are in use, so none is left for `{slot}`")
        self.slots[slot] = vector

    def change(self, slot: Slot, ranges: Ranges, values: Tensor, count: int) -> None:
        """Write these ranges of a slot. A new slot has `count` zeros to start with."""
        held = self.slots.get(slot)
        if len(values) == count:
            vector = values
        else:  # copy on write: the old vector may still be in use
            vector = torch.zeros(count, device=values.device) if held is None else held.clone()
            vector_ops.put_ranges(vector, ranges, values)
        self.put(slot, vector)

    def forget(self, blob: BlobId) -> None:
        self._predecoded.pop(blob, None)
        self._decoded.pop(blob, None)

    def forget_decoded(self) -> None:
        """Free the cache. Its blobs are decoded again when they are needed."""
        self._predecoded.clear()
        self._decoded.clear()


class WeightStore:
    """Resolves references to vectors, which are kept on the device `home`.

    A large model's snapshot, anchor and whole blobs are only ever read in chunks, so they wait in `folder`.

    Attributes:
        extras: those that go with each of the vectors.
        usual_norm: a floor for the local norm when checking peers' weights.
    """

    usual_norm = 0.0

    def __init__(
        self,
        vector: Vector,
        blobs: BlobStorage,
        codec: str,
        home: torch.device,
        side_stream: SideStream,
        folder: str = "",
    ) -> None:
        self._vector, self._blobs, self._codec = vector, blobs, codec
        self.home, self._side_stream = home, side_stream
        self._folder = folder
        self._is_large = bool(folder) and home.type == "cpu" and vector.flat.nbytes > ON_DISK_BYTES
        self._start_norm = packing.norm(vector.flat)
        self.refs = WeightCache(self._decode)
        self.extras = CarriedExtras(vector, blobs)

    def own(self) -> Tensor:
        """Return a copy of the local weights."""
        return self._vector.flat.to(self.home, copy=True)

    def stored(self, values: Tensor, home: torch.device | str) -> Tensor:
        """Return a copy for use in chunks: a large model's on disk, unless that is full; else at `home`."""
        with suppress(WeightsError):
            if self._is_large:
                return disk.clone(self._folder, values)
        return values.to(home, copy=True)

    def zeros(self) -> Tensor:
        """Like `stored`, for a new vector."""
        with suppress(WeightsError):
            if self._is_large:
                return disk.zeros(self._folder, self._vector.spec.count)
        return torch.zeros(self._vector.spec.count, device=self.home)

    def kept(self, ref: Ref) -> Tensor:
        """Return a stable snapshot of the weights on the training device."""
        return (self.own() if ref == OWN else self.refs.get(ref)).to(self._vector.flat.device)

    def read(self, ref: Ref) -> Tensor:
        """Return weights for immediate use. They may change with the next step."""
        return self._vector.flat.to(self.home) if ref == OWN else self.refs.get(ref)

    def numbers(self, ref: Ref, ranges: Ranges) -> Tensor:
        """Return a snapshot of these ranges, or of all values. Raises WeightsError if they are missing."""
        count = self._vector.spec.count
        vector_ops.check_ranges(ranges, count)
        return vector_ops.take_ranges(
            self.own() if ref == OWN else self.refs.get(ref), ranges or ((0, count),)
        )

    def fill(self, out: Slot, ranges: Ranges, values: Tensor) -> None:
        """Write a peer's values into a slot. Raises WeightsError if their count or norm is invalid."""
        count = self._vector.spec.count
        vector_ops.check_ranges(ranges, count)
        ranges = ranges or ((0, count),)
        if len(values) != vector_ops.count_values(ranges):
            raise WeightsError(f"{len(values)} values instead of {vector_ops.count_values(ranges)}")
        trained = vector_ops.count_values(vector_ops.clip_ranges(ranges, 0, self._vector.spec.trainable))
        for part, limit in (
            (values[:trained], self._norm_limit()),
            (values[trained:], packing.BUFFER_NORM_MAX),
        ):
            if not (length := packing.norm(part)) <= limit:
                raise WeightsError(f"weights with norm {length:.3g}")
        values = values.to(self.home)
        self._vector.keep_constants(values, ranges)
        self.refs.change(out, ranges, values, count)
        self.extras.mix(out, [OWN])

    def combine(self, effect: Combine) -> None:
        """Store a weighted sum of weights.

        Raises WeightsError if the effect is invalid, or its weights are missing.
        """
        self._combine(effect)
        if effect.out != OWN or not effect.ranges:
            self.extras.combine(effect)
        if effect.out == OWN:
            self._vector.spread()

    def _combine(self, effect: Combine) -> None:
        spec = self._vector.spec
        is_copy = (effect.terms, effect.ranges) == (((1.0, OWN),), ())
        if self._is_large and is_copy and effect.out in (SNAPSHOT, ANCHOR):
            self.refs.slots.pop(effect.out, None)
            return self.refs.put(effect.out, self.stored(self._vector.flat, self.home))
        if effect.out == OWN and [ref for _, ref in effect.terms] == [OWN, ANCHOR] and not effect.ranges:
            return self._pull(*(coefficient for coefficient, _ in effect.terms))
        vector_ops.check_ranges(effect.ranges, spec.count)
        ranges = effect.ranges or ((0, spec.count),)
        coefficients = [coefficient for coefficient, _ in effect.terms]
        vectors = [vector_ops.take_ranges(self.read(ref), ranges) for _, ref in effect.terms]
        trained = vector_ops.count_values(vector_ops.clip_ranges(ranges, 0, spec.trainable))
        combined = combine(effect.rule, coefficients, vectors, trained)
        if len(vectors) > 1 or coefficients != [1.0]:
            self._vector.keep_constants(combined, ranges)
        if effect.out == OWN:
            vector_ops.put_ranges(self._vector.flat, ranges, combined)
        else:
            self.refs.change(effect.out, ranges, combined, spec.count)

    def _pull(self, kept: float, added: float) -> None:
        """Mix the anchor into the local weights a chunk at a time, since the model may fill its GPU."""
        for own, anchor in disk.chunks(self._vector.flat, self.refs.get(ANCHOR)):
            own.mul_(kept).add_(anchor.to(own.device), alpha=added)
        self._vector.keep_constants(self._vector.flat, ((0, self._vector.spec.count),))

    def is_streamed(self, effect: Publish) -> bool:
        """Return whether to write these weights a chunk at a time."""
        is_exact = codecs.find(effect.codec or self._codec).name == packing.EXACT
        return self._is_large and is_exact and effect.base is None

    def accept(self, blob: BlobId) -> None:
        """Check and decode a downloaded blob. See `Engine.accept`."""
        with suppress(packing.BaseMissingError):
            self.refs.get(blob)

    def begin_accept(self, blob: BlobId) -> Callable[[], None]:
        """Return the slow part of `accept`, for any thread to run. See `Engine.begin_accept`."""
        kind = self._kind(blob)
        if self._is_in_chunks(kind):  # without a copy, so that a full disk is not blamed on its author
            nowhere = torch.empty(self._vector.spec.count, device="meta")
            return partial(self._read_in_chunks, blob, nowhere, self._norm_limit())
        if kind is not None and kind.base is not None:  # only this thread may look up its base
            self.accept(blob)
            return lambda: None
        limit, event = self._norm_limit(), self._side_stream.now()

        def check() -> None:
            with self._side_stream.after(event):
                vector = self._side_stream.hand_over(self._checked(blob, limit))
            self.refs.add_decoded(blob, vector)

        return check

    def base(self, blob: BlobId) -> Tensor:
        """Return a delta's base. Raises WeightsError if it is missing or is itself a delta."""
        with self._blobs.open(blob) as content:
            if packing.base_of(content) is not None:
                raise WeightsError("a delta cannot build on another delta", "use full weights as its base")
        return self.refs.get(blob)

    def _kind(self, blob: BlobId) -> packing.BlobKind | None:
        with self._blobs.open(blob) as content:
            return packing.kind_of(content)

    def _is_in_chunks(self, kind: packing.BlobKind | None) -> bool:
        return self._is_large and kind is not None and kind.is_exact

    def _read_in_chunks(self, blob: BlobId, vector: Tensor, limit: float) -> None:
        has_extras = bool(self._vector.extras.bytes_max)
        with self._blobs.open(blob) as content:
            disk.track(content.obj)
            packing.decode_in_chunks(content, self._vector.spec, vector, limit, has_extras=has_extras)
        self.extras.accept(blob)

    def _decode(self, blob: BlobId) -> Tensor:
        if self._is_in_chunks(self._kind(blob)):
            self._read_in_chunks(blob, vector := self.zeros(), self._norm_limit())
            return vector
        return self._checked(blob, self._norm_limit(), self.base)

    def _checked(self, blob: BlobId, limit: float, find: Callable[[BlobId], Tensor] | None = None) -> Tensor:
        spec, has_extras = self._vector.spec, bool(self._vector.extras.bytes_max)
        with self._blobs.open(blob) as content:
            vector = packing.decode(content, spec, self._codec, limit, find, has_extras=has_extras)
        self.extras.accept(blob)
        return vector.to(self.home)

    def _norm_limit(self) -> float:
        own = packing.norm(self._vector.flat)
        return packing.norm_limit(max(self.usual_norm, own if math.isfinite(own) else self._start_norm))


class EngineLike(Protocol):
    """The part of `Engine` that `transfer_file` needs."""

    @property
    def names(self) -> list[bytes]: ...

    @property
    def weights(self) -> WeightStore: ...


def transfer_file(
    engine: EngineLike, command: messages.ExportValues | messages.ImportValues | messages.ExportRowNames
) -> messages.Transferred:
    """Exchange raw f32 values or row names with the daemon through a file."""
    try:
        if isinstance(command, messages.ExportRowNames):
            Path(command.path).write_bytes(b"".join(pack(engine.names)))
            return messages.Transferred(command.tag, len(engine.names))
        if isinstance(command, messages.ExportValues):
            values = engine.weights.numbers(command.ref, command.ranges).cpu().contiguous()
            if not math.isfinite(packing.norm(values)):
                raise WeightsError("the weights are not finite")
            Path(command.path).write_bytes(values.numpy().data.cast("B"))
        else:
            size = Path(command.path).stat().st_size
            values = torch.empty(size // 4)
            with Path(command.path).open("rb") as file:
                file.readinto(values.numpy().data.cast("B"))
            engine.weights.fill(command.out, command.ranges, values)
    except WeightsError as error:
        return messages.Transferred(command.tag, 0, error.message)
    except OSError as error:
        return messages.Transferred(command.tag, 0, f"the values could not be transferred: {error.strerror}")
    return messages.Transferred(command.tag, len(values))
