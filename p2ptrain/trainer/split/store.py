"""Slots and blobs of a split model. They stay on disk, and are only ever in float32."""

import torch
from torch import Tensor

from p2ptrain.protocol.effects import Combine, Publish
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import OWN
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
        return disk.copy(self.zeros(), self._vector.flat)

    def combine(self, effect: Combine) -> None:
        if effect.rule != "weighted_sum" or effect.out == OWN:
            raise WeightsError("the weights of a split model can only be added up in a slot")
        check_ranges(effect.ranges, self._spec.count)
        vectors, before = [self.read(ref) for _, ref in effect.terms], self.refs.slots.get(effect.out)
        # The old vector may still be on its way into a blob.
        out = disk.copy(self.zeros(), before) if effect.ranges and before is not None else self.zeros()
        for target, *parts in packing.chunks(self._spec, effect.ranges, out, *vectors):
            target.copy_(combine(effect.rule, [coefficient for coefficient, _ in effect.terms], parts))
        self.refs.put(effect.out, out)

    def is_streamed(self, effect: Publish) -> bool:
        return True

    def _is_in_chunks(self, kind: packing.BlobKind | None) -> bool:
        return True

    def zeros(self) -> Tensor:
        return disk.zeros(self._folder, self._spec.count)
