"""A learner for rounds with enough values for directions to show, and with steps that cost nothing."""

import hashlib
import math

import numpy as np

from p2ptrain.protocol import effects, inputs, shared_effects
from p2ptrain.protocol.types import OWN
from p2ptrain.sim.liars import SimSharedWeights

VALUES, BATCH, RATE, NOISE = 1 << 14, 4, 0.01, 0.02


class WideLearner:
    """Descends a bowl around the origin, with noise that shrinks with the batch."""

    values, layers, pipeline_bytes, poison, lies_as = VALUES, (), 0, None, "both"

    def __init__(self, number, blobs):
        self.pieces, self._blobs, self._rng = {}, blobs, np.random.default_rng(number)
        self._saved = np.random.default_rng(99).standard_normal(VALUES, np.float32), 0, 0, b"", {}

    def ready(self):
        own, self.step, self.samples, memory, shared = self._saved
        self.own, self._slots, self._shared = own.copy(), {}, SimSharedWeights(self, self, shared)
        return inputs.TrainerReady(self.step, self.samples, VALUES, 4 * VALUES, memory, VALUES, batch=BATCH)

    def score(self, split=None):
        return float(np.mean(self.own**2)), None

    def accept(self, blob, source):
        return ""

    def perform(self, effect):
        match effect:
            case effects.Train(steps=steps):
                batch = effect.batch or BATCH
                noise = (
                    self._rng.standard_normal(VALUES, np.float32) * NOISE * math.sqrt(steps * BATCH / batch)
                )
                self.own = self.own * np.float32((1 - RATE) ** steps) + noise.astype(np.float32)
                self.step, self.samples = self.step + steps, self.samples + steps * batch
                return inputs.Trained(self.step, self.samples, self.score()[0], 0.0)
            case effects.Evaluate():
                losses = tuple(float(np.mean(self._find(ref) ** 2)) for ref in effect.refs)
                zeros = (0.0,) * len(losses)
                return inputs.Evaluated(effect.tag, losses, zeros, zeros, zeros, 0)
            case effects.Combine():
                self._slots[effect.out] = sum(np.float32(by) * self._find(ref) for by, ref in effect.terms)
            case effects.Adopt():
                self.own = self._find(effect.ref).copy()
                return inputs.Adopted(effect.tag)
            case effects.Publish():
                blob = hashlib.md5(self._find(effect.ref).data).hexdigest() * 2
                self._blobs[blob] = self._find(effect.ref).copy()
                return inputs.Published(effect.tag, blob, 4 * VALUES)
            case effects.Checkpoint():
                self._saved = self.own.copy(), self.step, self.samples, effect.memory, self._shared.state()
                return inputs.Saved(self.step, 0.5)
            case _ if isinstance(effect, shared_effects.SharedEffect):
                return self._shared.perform(effect)
        return None

    def _find(self, ref):
        return self.own if ref == OWN else self._slots[ref] if ref in self._slots else self._blobs[ref]

    def read(self, fragments, fragment):
        return np.concatenate([view.ravel() for view in fragments.views(self.own, fragment)])

    def write(self, fragments, fragment, values, *, adds):
        fragments.write(self.own, fragment, values, adds=adds)

    def fill(self, slot, fragments, parts):
        self._slots[slot] = np.zeros(VALUES, np.float32)
        for at, values in enumerate(parts):
            fragments.write(self._slots[slot], at, values, adds=False)
