"""Lets the shared weights read and move the weights of a torch model."""

from collections.abc import Callable

import torch

from p2ptrain.protocol.types import OWN, Slot
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.diloco.rule import Values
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

    def fill(self, slot: Slot, fragments: Fragments, parts: list[Values]) -> None:
        flat = self._store.own()
        for at, values in enumerate(parts):
            fragments.write(flat, at, torch.from_numpy(values).to(flat.device), adds=False)
        self._store.refs.put(slot, flat)
        self._store.extras.mix(slot, [OWN])
