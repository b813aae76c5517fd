"""Lets the toy learner use the real shared weights and their codec. Only this part of it needs numpy."""

from collections.abc import Iterable
from typing import Protocol

import numpy as np

from p2ptrain.protocol.types import Ref
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.diloco.rule import Values


class Toy(Protocol):
    @property
    def samples(self) -> int: ...

    def weights(self) -> tuple[float, ...]: ...

    def put(self, slot: Ref | None, values: tuple[float, ...]) -> None:
        """Fill a slot, or replace the local weights."""


class ToyWeights:
    """See `LocalWeights`."""

    def __init__(self, toy: Toy) -> None:
        self._toy, self.values = toy, len(toy.weights())

    @property
    def samples(self) -> int:
        return self._toy.samples

    def read(self, fragments: Fragments, fragment: int) -> Values:
        views = fragments.views(np.array(self._toy.weights(), np.float32), fragment)
        return np.concatenate([view.ravel() for view in views])

    def write(self, fragments: Fragments, fragment: int, values: Values, *, adds: bool) -> None:
        flat = np.array(self._toy.weights())
        fragments.write(flat, fragment, values, adds=adds)
        self._toy.put(None, tuple(flat.tolist()))

    def fill(self, slot: Ref, fragments: Fragments, parts: Iterable[Values]) -> None:
        flat = np.zeros(self.values)
        for at, values in enumerate(parts):
            fragments.write(flat, at, values, adds=False)
        self._toy.put(slot, tuple(flat.tolist()))
