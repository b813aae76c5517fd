"""Slots and blobs of a split model. They stay on disk, and are only ever in float32."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from p2ptrain.protocol.effects import Combine
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import OWN, BlobId, Ranges, Ref
from p2ptrain.trainer.device import SideStream
from p2ptrain.trainer.split.vector import SplitVector
from p2ptrain.trainer.weights import disk, packing
from p2ptrain.trainer.weights.averaging import combine
from p2ptrain.trainer.weights.blobs import BlobStorage, Buffer
from p2ptrain.trainer.weights.store import WeightStore
from p2ptrain.trainer.weights.vector import check_ranges, raw_bytes

CPU = torch.device("cpu")


class DiskStore(WeightStore):
    def __init__(self, vector: SplitVector, blobs: BlobStorage, folder: str) -> None:
        super().__init__(vector, blobs, packing.EXACT, CPU, SideStream(CPU))
        self._folder, self._spec = folder, vector.spec

    def own(self) -> Tensor:
        return disk.copy(self._zeros(), self._vector.flat)

    def combine(self, effect: Combine) -> None:
        if effect.rule != "weighted_sum" or effect.out == OWN:
            raise WeightsError("the weights of a split model can only be added up in a slot")
        check_ranges(effect.ranges, self._spec.count)
        vectors, before = [self.read(ref) for _, ref in effect.terms], self.refs.slots.get(effect.out)
        # The old vector may still be on its way into a blob.
        out = disk.copy(self._zeros(), before) if effect.ranges and before is not None else self._zeros()
        for target, *parts in self._chunks(effect.ranges, out, *vectors):
            target.copy_(combine(effect.rule, [coefficient for coefficient, _ in effect.terms], parts))
        self.refs.put(effect.out, out)

    def encode(self, ref: Ref, ranges: Ranges) -> Iterator[Buffer]:
        """Return the bytes of a blob, which any thread may read. Raises WeightsError."""
        vector = self.own() if ref == OWN else self.refs.get(ref)
        header = packing.header(self._spec, packing.EXACT, None, ranges)
        if not all(math.isfinite(packing.norm(part)) for (part,) in self._chunks(ranges, vector)):
            raise packing.diverged()

        def pieces() -> Iterator[Buffer]:
            yield header
            yield from (raw_bytes(part) for (part,) in self._chunks(ranges, vector))

        return pieces()

    def begin_accept(self, blob: BlobId) -> Callable[[], None]:
        """A blob is checked without a copy, so that a full disk is not blamed on its author."""
        limit, nowhere = self._norm_limit(), torch.empty(self._spec.count, device="meta")

        def check() -> None:
            with self._values(blob, nowhere) as parts:
                packing.check_norm(math.hypot(*(packing.norm(values) for _, values in parts)), limit)

        return check

    def _decode(self, blob: BlobId) -> Tensor:
        vector = self._zeros()
        with self._values(blob, vector) as parts:
            for target, values in parts:
                target.copy_(values)
        packing.check_norm(packing.norm(vector), self._norm_limit())
        return vector

    @contextmanager
    def _values(self, blob: BlobId, vector: Tensor) -> Iterator[Iterator[tuple[Tensor, Tensor]]]:
        """Pair the chunks of a vector with a blob's values for them."""

        def read(at: int, ranges: Ranges) -> Iterator[tuple[Tensor, Tensor]]:
            for (target,) in self._chunks(ranges, vector):
                values = bytearray(content[at : (at := at + target.nbytes)])
                yield target, torch.frombuffer(values, dtype=torch.float32)

        with self._blobs.open(blob) as content:
            disk.track(content.obj)
            kind = packing.kind_of(content)
            if kind is None or kind.codec != packing.EXACT or kind.base is not None:
                raise WeightsError("weights in another format")
            yield read(packing.check_header(content, self._spec, kind), kind.ranges)

    def _chunks(self, ranges: Ranges, *vectors: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Go through these ranges, or all values, in the order of a blob."""
        trained, fixed = packing.split_ranges(self._spec, ranges)
        for begin, end in (*fixed, *trained):
            yield from disk.chunks(*(one[begin:end] for one in vectors))

    def _zeros(self) -> Tensor:
        return disk.zeros(self._folder, self._spec.count)
