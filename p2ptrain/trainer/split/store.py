"""Slots and blobs of a split model. They stay on disk, and are only ever in float32."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from p2ptrain.protocol.effects import Combine, Publish
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import OWN, BlobId, Ranges
from p2ptrain.trainer.device import SideStream
from p2ptrain.trainer.split.vector import SplitVector
from p2ptrain.trainer.weights import disk, packing
from p2ptrain.trainer.weights.averaging import combine
from p2ptrain.trainer.weights.blobs import BlobStorage
from p2ptrain.trainer.weights.store import WeightStore
from p2ptrain.trainer.weights.vector import check_ranges

CPU = torch.device("cpu")


class DiskStore(WeightStore):
    def __init__(self, vector: SplitVector, blobs: BlobStorage, folder: str) -> None:
        super().__init__(vector, blobs, packing.EXACT, CPU, SideStream(CPU), folder)
        self._spec = vector.spec

    def own(self) -> Tensor:
        return disk.copy(self._zeros(), self._vector.flat)

    def combine(self, effect: Combine) -> None:
        if effect.rule != "weighted_sum" or effect.out == OWN:
            raise WeightsError("the weights of a split model can only be added up in a slot")
        check_ranges(effect.ranges, self._spec.count)
        vectors, before = [self.read(ref) for _, ref in effect.terms], self.refs.slots.get(effect.out)
        # The old vector may still be on its way into a blob.
        out = disk.copy(self._zeros(), before) if effect.ranges and before is not None else self._zeros()
        for target, *parts in packing.chunks(self._spec, effect.ranges, out, *vectors):
            target.copy_(combine(effect.rule, [coefficient for coefficient, _ in effect.terms], parts))
        self.refs.put(effect.out, out)

    def is_streamed(self, effect: Publish) -> bool:
        return True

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
            for (target,) in packing.chunks(self._spec, ranges, vector):
                values = bytearray(content[at : (at := at + target.nbytes)])
                yield target, torch.frombuffer(values, dtype=torch.float32)

        with self._blobs.open(blob) as content:
            disk.track(content.obj)
            kind = packing.kind_of(content)
            if kind is None or kind.codec != packing.EXACT or kind.base is not None:
                raise WeightsError("weights in another format")
            yield read(packing.check_header(content, self._spec, kind), kind.ranges)

    def _zeros(self) -> Tensor:
        return disk.zeros(self._folder, self._spec.count)
