"""Cuts the trained values of a model into fragments, and a fragment into slices."""

from collections.abc import Iterable, Iterator, Sequence
from math import prod
from typing import Any, Protocol

import numpy as np

from p2ptrain.protocol.shared_effects import WHOLE, Span
from p2ptrain.trainer.diloco.rule import BLOCK, Values

RUNS_MIN = 64
"""A small model gets shorter runs, so that its fragments are still about equal."""

_TURNS_AT_ONCE = 64


class Fragments:
    """Deals runs of values to the fragments in turn, so each is a sample of every layer.

    The values that do not fill a turn belong to the last fragment.
    """

    def __init__(self, values: int, count: int) -> None:
        self.values = values
        self.count = count
        self._run = max(1, min(BLOCK, values // (count * RUNS_MIN)))
        self._dealt = values - values % (count * self._run)

    def size(self, fragment: int) -> int:
        return self._dealt // self.count + (self.values - self._dealt) * (fragment == self.count - 1)

    def slice(self, fragment: int, span: Span) -> slice:
        size = self.size(fragment)
        return slice(size * span[0] // WHOLE, size * span[1] // WHOLE)

    def views(self, flat: Any, fragment: int) -> list[Any]:
        """Return a fragment's values, in order, as views of a flat tensor or array."""
        runs = flat[: self._dealt].reshape(-1, self.count, self._run)[:, fragment]
        return [runs, flat[self._dealt : self.values]] if fragment == self.count - 1 else [runs]

    def joined(self, fragments: Sequence[Values]) -> Iterator[Values]:
        """Yield all values in the model's order, a few megabytes at a time."""
        size = self._dealt // self.count
        for at in range(0, size, _TURNS_AT_ONCE * self._run):
            runs = [one[at:size][: _TURNS_AT_ONCE * self._run].reshape(-1, self._run) for one in fragments]
            yield np.stack(runs, 1).reshape(-1)
        yield fragments[-1][size:]

    def write(self, flat: Any, fragment: int, values: Any, *, adds: bool) -> None:
        """Replace a fragment of `flat` by `values` of the same type, or add them to it."""
        at = 0
        for view in self.views(flat, fragment):
            part = values[at : at + prod(view.shape)].reshape(view.shape)
            at += prod(view.shape)
            if adds:
                view += part
            else:
                view[...] = part


class LocalWeights(Protocol):
    """The weights that are being trained. Use them only between steps.

    values: how many are trained. Buffers, such as those of batch norm, stay with each member.
    samples: the examples that they have been trained on here.
    """

    @property
    def values(self) -> int: ...

    @property
    def samples(self) -> int: ...

    def read(self, fragments: Fragments, fragment: int) -> Values:
        """Return a copy of a fragment."""

    def write(self, fragments: Fragments, fragment: int, values: Values, *, adds: bool) -> None: ...

    def fill(self, slot: Any, fragments: Fragments, parts: Iterable[Values]) -> None:
        """Fill a slot with the local weights, in which all fragments are replaced."""
