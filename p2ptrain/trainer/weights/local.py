"""Lets the shared weights read and move the weights of a torch model."""

from collections.abc import Callable, Iterable

import torch

from p2ptrain.protocol.types import OWN, Slot
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.diloco.rule import Values
from p2ptrain.trainer.weights import disk
from p2ptrain.trainer.weights.store import WeightStore
from p2ptrain.trainer.weights.vector import Vector


class ModelWeights:
    """See `LocalWeights`."""

    def __init__(self, vector: Vector, store: WeightStore, samples: Callable[[], int]) -> None:
        self._vector, self._store, self._samples = vector, store, samples
        self.values = vector.spec.trainable

    @property
    def samples(self) -> int:
        return self._samples()

    def read(self, fragments: Fragments, fragment: int) -> Values:
        views = fragments.views(self._vector.flat, fragment)
        return torch.cat([view.reshape(-1) for view in views]).cpu().numpy()

    def write(self, fragments: Fragments, fragment: int, values: Values, *, adds: bool) -> None:
        flat = self._vector.flat
        before = flat._version
        fragments.write(flat, fragment, torch.from_numpy(values).to(flat.device), adds=adds)
        patched, key = self._vector.patched, (fragments.count, fragment)
        patched[key] = patched.get(key, 0) + flat._version - before

    def fill(self, slot: Slot, fragments: Fragments, parts: Iterable[Values]) -> None:
        if not isinstance(parts, list):  # they are being read from a snapshot, and RAM has no room for all
            parts = [self._store.stored(torch.from_numpy(one), "cpu").numpy() for one in parts]
        flat, at = self._store.zeros(), 0
        for values in fragments.joined(parts):  # in order, or a disk would write each page many times
            disk.copy(flat[at : (at := at + len(values))], torch.from_numpy(values))
        disk.copy(flat[at:], self._vector.flat[at:])
        self._store.refs.put(slot, flat)
        self._store.extras.mix(slot, [OWN])
