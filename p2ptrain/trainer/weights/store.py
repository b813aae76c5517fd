"""What the trainer writes for the daemon: numbers of weights, plain f32, for rings; names of rows.

All weights that a strategy can name: the own ones in training, slots, and blobs.

The weights that a trainer can name besides its own: slots and blobs, as vectors.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import torch
from torch import Tensor

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import OWN, BlobId, Ranges, Ref, Slot, is_blob
from p2ptrain.trainer.data.row_names import pack
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.training.cuda import Aside
from p2ptrain.trainer.training.micro_batches import free_bytes
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights import vector as pieces
from p2ptrain.trainer.weights.blobs import Blobs
from p2ptrain.trainer.weights.vector import Vector

CACHE_BYTES_MAX = 512 * limits.MIB
"""Decoded blobs kept at hand; the others are decoded again from their files. Guess: the candidates of
one decision, for nets of ten million numbers."""


VECTORS_ROOM = 40
"""A GPU with room for so many vectors keeps those at hand that a strategy works with. Guess: activations
take most of the rest."""


def home_of(device: torch.device, flat: Tensor) -> torch.device:
    """Return where vectors are kept: on a GPU that has room for many, else in the computer's memory."""
    has_room = device.type == "cuda" and free_bytes(device) > VECTORS_ROOM * flat.nbytes
    return device if has_room else torch.device("cpu")


class Refs:
    """Vectors by name. Whoever gets one does not change it.

    Args:
        decode: reads a blob, or raises WeightsError.
    """

    def __init__(self, decode: Callable[[BlobId], Tensor]) -> None:
        self.slots: dict[Slot, Tensor] = {}
        self._brought: dict[Ref, Tensor] = {}
        self._decode = decode
        self._decoded: OrderedDict[Ref, Tensor] = OrderedDict()

    def get(self, ref: Ref) -> Tensor:
        """Return the weights of a slot or blob.

        Raises:
            WeightsError: they are not here, or do not fit.
        """
        if not is_blob(ref):
            if ref not in self.slots:
                raise WeightsError(f"there are no weights called `{ref}`")
            return self.slots[Slot(ref)]
        if ref not in self._decoded:
            brought = self._brought.pop(ref, None)
            self._decoded[ref] = self._decode(BlobId(ref)) if brought is None else brought
        self._decoded.move_to_end(ref)
        vector = self._decoded[ref]
        while len(self._decoded) > 1 and sum(v.nbytes for v in self._decoded.values()) > CACHE_BYTES_MAX:
            self._decoded.popitem(last=False)
        return vector

    def bring(self, blob: BlobId, vector: Tensor) -> None:
        """Take a decoded blob over from another thread."""
        self._brought[blob] = vector

    def put(self, slot: Slot, vector: Tensor) -> None:
        """Fill a slot.

        Raises:
            WeightsError: it is no name for a slot, or there are too many.
        """
        if slot == OWN or is_blob(slot):
            raise WeightsError(f"`{slot}` is not a slot that can be filled")
        if slot not in self.slots and len(self.slots) >= limits.SLOTS_MAX:
            raise WeightsError(f"there are {limits.SLOTS_MAX} slots already, none is left for `{slot}`")
        self.slots[slot] = vector

    def change(self, slot: Slot, ranges: Ranges, numbers: Tensor, count: int) -> None:
        """Put numbers into these places of a slot of `count`; elsewhere it stays, or has zeros.

        Raises:
            WeightsError: as `put`.
        """
        held = self.slots.get(slot)
        if len(numbers) == count:
            vector = numbers
        else:  # whoever was given the old vector keeps it
            vector = torch.zeros(count, device=numbers.device) if held is None else held.clone()
            pieces.put(vector, ranges, numbers)
        self.put(slot, vector)

    def forget(self, blob: BlobId) -> None:
        """Let go of a decoded blob."""
        self._brought.pop(blob, None)
        self._decoded.pop(blob, None)


class NamedWeights:
    """Vectors by name.

    Args:
        vector: the own weights.
        blobs: where published and fetched weights lie.
        codec: how whole weights are written.
        home: where vectors are kept.
        aside: the place for work beside training.

    Attributes:
        refs: slots and decoded blobs.
        usual_norm: foreign weights may be of this length, however short the own ones are.
    """

    usual_norm = 0.0

    def __init__(self, vector: Vector, blobs: Blobs, codec: str, home: torch.device, aside: Aside) -> None:
        self._vector, self._blobs, self._codec = vector, blobs, codec
        self.home, self._aside = home, aside
        self._start_norm = packing.norm(vector.flat)
        self.refs = Refs(self._decode)

    def own(self) -> Tensor:
        """Return a copy of the own weights."""
        return self._vector.flat.to(self.home, copy=True)

    def kept(self, ref: Ref) -> Tensor:
        """Return any weights as they are now, on the device; they stay like that."""
        return (self.own() if ref == OWN else self.refs.get(ref)).to(self._vector.flat.device)

    def read(self, ref: Ref) -> Tensor:
        """Return any weights, to be read at once."""
        return self._vector.flat.to(self.home) if ref == OWN else self.refs.get(ref)

    def numbers(self, ref: Ref, ranges: Ranges) -> Tensor:
        """Return some numbers of any weights, or all, as they are now: nobody changes them any more.

        Raises:
            WeightsError: they are not here.
        """
        count = self._vector.spec.count
        pieces.check(ranges, count)
        return pieces.take(self.own() if ref == OWN else self.refs.get(ref), ranges or ((0, count),))

    def fill(self, out: Slot, ranges: Ranges, numbers: Tensor) -> None:
        """Put numbers from elsewhere into a slot; where nothing else is in it, there are zeros.

        Raises:
            WeightsError: they are too few or too many, not finite, or absurdly large.
        """
        count = self._vector.spec.count
        pieces.check(ranges, count)
        ranges = ranges or ((0, count),)
        if len(numbers) != pieces.size(ranges):
            raise WeightsError(f"{len(numbers)} numbers for {pieces.size(ranges)} places")
        length = packing.norm(numbers)
        if not length <= self._norm_limit():
            raise WeightsError(f"weights of length {length:.3g}")
        self.refs.change(out, ranges, numbers.to(self.home), count)

    def accept(self, blob: BlobId) -> None:
        """Check weights that were fetched; a delta may come before its base.

        Raises:
            WeightsError: they are not of this model, not finite, or absurdly large.
        """
        with suppress(packing.BaseGoneError):
            self.refs.get(blob)

    def begin_accept(self, blob: BlobId) -> Callable[[], None]:
        """Begin to check weights that were fetched, as `accept` does; any thread may do the rest.

        Raises:
            WeightsError: as `accept`; what is returned raises it too.
        """
        with self._blobs.open(blob) as content:
            is_delta = packing.base_of(content) is not None
        if is_delta:  # its base is among what only this thread touches
            self.accept(blob)
            return lambda: None
        spec, limit, moment = self._vector.spec, self._norm_limit(), self._aside.now()

        def check() -> None:
            with self._blobs.open(blob) as content, self._aside.after(moment):
                vector = self._aside.give(packing.decode(content, spec, self._codec, limit).to(self.home))
            self.refs.bring(blob, vector)

        return check

    def base(self, blob: BlobId) -> Tensor:
        """Return what a delta builds on.

        Raises:
            WeightsError: it is not here, or a delta itself.
        """
        with self._blobs.open(blob) as content:
            if packing.base_of(content) is not None:
                raise WeightsError("a delta cannot build on another delta", "name whole weights as its base")
        return self.refs.get(blob)

    def _decode(self, blob: BlobId) -> Tensor:
        spec, limit = self._vector.spec, self._norm_limit()
        with self._blobs.open(blob) as content:
            return packing.decode(content, spec, self._codec, limit, self.base).to(self.home)

    def _norm_limit(self) -> float:
        own = packing.norm(self._vector.flat)
        return packing.norm_limit(max(self.usual_norm, own if math.isfinite(own) else self._start_norm))


class Holder(Protocol):
    """What an engine offers."""

    @property
    def names(self) -> list[bytes]: ...

    @property
    def weights(self) -> NamedWeights: ...


def move(holder: Holder, command: messages.Export | messages.Import | messages.Name) -> messages.Moved:
    """Write a file, or read one; say how many numbers or names, or why not."""
    try:
        if isinstance(command, messages.Name):
            Path(command.path).write_bytes(b"".join(pack(holder.names)))
            return messages.Moved(command.tag, len(holder.names))
        if isinstance(command, messages.Export):
            numbers = holder.weights.numbers(command.ref, command.ranges).cpu().contiguous()
            if not math.isfinite(float(numbers.double().square().sum())):
                raise WeightsError("the weights are not finite")
            Path(command.path).write_bytes(numbers.numpy().data.cast("B"))
        else:
            size = Path(command.path).stat().st_size
            numbers = torch.empty(size // 4)
            with Path(command.path).open("rb") as file:
                file.readinto(numbers.numpy().data.cast("B"))
            holder.weights.fill(command.out, command.ranges, numbers)
    except WeightsError as error:
        return messages.Moved(command.tag, 0, error.message)
    except OSError as error:
        return messages.Moved(command.tag, 0, f"the numbers could not be moved: {error.strerror}")
    return messages.Moved(command.tag, len(numbers))
