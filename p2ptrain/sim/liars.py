"""Shared weights whose owner lies in rounds. Its own training stays honest, so its lies stay plausible."""

import zlib
from collections.abc import Mapping
from typing import Any, Protocol

import numpy as np

from p2ptrain.protocol import shared_effects
from p2ptrain.protocol.inputs import Checked
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.types import BlobId
from p2ptrain.sim.faults import CHANGES, Poison
from p2ptrain.trainer.diloco import rule
from p2ptrain.trainer.diloco.fragments import LocalWeights
from p2ptrain.trainer.diloco.pieces import MemoryPieces
from p2ptrain.trainer.diloco.rule import Values
from p2ptrain.trainer.diloco.weights import Reply, SharedWeights


class Owner(Protocol):
    """See `Learner`."""

    pieces: dict[BlobId, bytes]
    lies_as: str

    @property
    def poison(self) -> Poison | None: ...


class SimSharedWeights(SharedWeights):
    """Honest unless its owner has a `poison`. A lying aggregator also passes every mean when it leads."""

    def __init__(self, owner: Owner, local: LocalWeights, saved: Mapping[str, Any] | None = None) -> None:
        super().__init__(local, MemoryPieces(owner.pieces), saved)
        self._owner = owner
        self._last_means: dict[int, Values] = {}

    def perform(self, effect: shared_effects.SharedEffect) -> Reply:
        """Run an effect to its end."""
        reply = self.begin(effect)()
        self.settle()
        return reply

    def _lies_as(self, role: str) -> Poison | None:
        return self._owner.poison if self._owner.lies_as in (role, "both") else None

    def _screen(self, effect: shared_effects.Screen) -> Reply:
        return Checked(effect.tag, True) if self._lies_as("aggregator") else super()._screen(effect)

    def _apply(self, effect: shared_effects.Apply) -> Reply:
        reply = super()._apply(effect)
        if self._owner.poison is Poison.ECHO:
            last = self._last_means[effect.fragment] = np.zeros_like(self._shared[effect.fragment])
            for span, blob in effect.means:
                count = self._count(effect.fragment, span)
                last[self._fragments.slice(effect.fragment, span)] = rule.decode(
                    self._pieces.read(blob), count
                )
        return reply

    def _put_update(self, fragment: int, span: shared_effects.Span, data: bytes) -> Piece:
        if poison := self._lies_as("contributor"):
            values = rule.decode(data, self._count(fragment, span))
            if poison is Poison.ECHO:
                last = self._last_means.get(fragment)
                values = 0 * values if last is None else last[self._fragments.slice(fragment, span)]
            data = poisoned(values, poison)
        return super()._put_update(fragment, span, data)

    def _put_mean(self, mean: Values) -> Piece:
        poison = self._lies_as("aggregator")
        return self._pieces.put([poisoned(mean, poison)]) if poison else super()._put_mean(mean)


def poisoned(values: Values, poison: Poison) -> bytes:
    """Return a poisoned piece. Noise replaces the values and has their size, so that no bound catches it."""
    factor, shift, noise = CHANGES[poison]
    if factor != factor:
        return b"\xff" * len(rule.encode(values))
    rms, signs = rule.norm(values) / max(1, len(values)) ** 0.5, 1 - 2 * (np.arange(len(values)) % 2)
    changed = factor * values + shift * rms * signs
    if noise:
        changed = rms * np.random.default_rng(zlib.crc32(values.data)).standard_normal(len(values))
    return rule.encode(changed.astype(np.float32))
