"""Stands in for a large model's trainer: a few values that drift, under the real codec and shared weights."""

import math
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from lab.days.books import Books, Marks, Pieces, count
from lab.days.schedules import Visit
from p2ptrain.protocol import effects, inputs, shared_effects
from p2ptrain.protocol.shared_effects import WHOLE
from p2ptrain.protocol.spot_check import SCORE_MAX, Claim, SpotCheck
from p2ptrain.protocol.types import OWN, hash_blob
from p2ptrain.sim.liars import SimSharedWeights
from p2ptrain.trainer.diloco import rule

BATCH, CONTEXT = 32, 1024
STEP_TOKENS = BATCH * CONTEXT

FRAGMENT_VALUES = 512
SAVE_S = 5.0

LOSS_NOISE = 0.002
"""Of an evaluation (guess)."""

TRAINING_NOISE = 0.02
"""Of one step's training loss (guess)."""

RANDOM_LOSS = 10.4

RUINED_AT = 4.0
"""Weights that are this far off in the harmful direction have twice the loss. It grows with the square."""

CHECK_SCORE = 2.8
"""The mean score of honest work in a spot check. Any other scores 0, and both have a deviation of 1."""

MEASURED_STEPS = 8
"""The training loss is worked out only this often, which saves most of the time."""


class Weights(NamedTuple):
    values: np.ndarray
    marks: Marks


@dataclass
class Model:
    """What all learners share. `issued` counts the batches of all of them.

    done: the batches in the founder's first weights.
    is_fragile: whether the values come in equal pairs, which only a bad GPU drives apart. That raises the
        loss. It fades only as far as later steps outnumber the earlier ones, so late damage all but stays.
    """

    parameters: int
    fragments: int
    seed: int
    done: int = 0
    is_fragile: bool = False
    check_score: float = CHECK_SCORE
    issued: int = 0
    blobs: dict[str, Weights] = field(default_factory=dict)
    learners: dict[int, Learner] = field(default_factory=dict)

    def loss(self, batches: float) -> float:
        """The power law of Hoffmann 2022 (arXiv 2203.15556), shifted so that random weights have 10.4."""
        return 1.69 + 406.4 / self.parameters**0.34 + 410.7 / (STEP_TOKENS * batches + 1.3e6) ** 0.28


def _in_pairs(values: np.ndarray) -> np.ndarray:
    """The codec rounds equal neighbours alike, so it does no damage either."""
    return np.repeat(values[::2], 2)


class Learner:
    """See `p2ptrain.sim.trainer.Learner`.

    gives_nan: whether its GPU computes NaN for every loss.
    harm: the error in its GPU's steps, as a share of their length.
    tainted: the batches that it has trained while either was so.
    start, read_to: its first position in the data, and the end of what it has trained on.
    """

    poison = None
    lies_as = "both"
    layers = ()
    pipeline_bytes = 0
    start = 0
    visit: Visit

    def __init__(self, model: Model, number: int) -> None:
        self.values = FRAGMENT_VALUES * model.fragments
        self.pieces = Pieces()
        self.books = Books(model.fragments, self.pieces)
        self._model = model
        self._chance = np.random.default_rng([model.seed, number, 1])
        model.learners[number] = self
        self._rng = np.random.default_rng([model.seed, number])
        self._drift = np.random.default_rng(model.seed).normal(0, 3e-4, self.values).astype(np.float32)
        self._harmful = np.resize(np.float32([1, -1]), self.values) / math.sqrt(self.values)
        if model.is_fragile:
            self._drift = _in_pairs(self._drift)
        self.gives_nan = False
        self.harm = 0.0
        self.tainted = 0
        steps = 0 if number else model.done
        if steps:  # one batch of the books stands for all that the founder has begun with
            model.issued += 1
            self.books.on_trained(1)
        self.read_to = steps * BATCH
        self._saved = (
            Weights(self._drift * (1 + bool(steps)), self.books.local),
            steps,
            steps * BATCH,
            b"",
            {},
            {},
        )

    def disk(self) -> object:
        """Return a backup for `restore`."""
        return self._saved, dict(self.pieces)

    def restore(self, disk: object) -> None:
        self._saved, pieces = disk
        self.pieces.clear()
        self.pieces.update(pieces)

    def ready(self) -> inputs.TrainerReady:
        own, self.step, self.samples, memory, arrays, past = self._saved
        self._adopt(own)
        self.books.past = dict(past)
        self._shared = SimSharedWeights(self, self, arrays)
        self._slots: dict[str, Weights] = {}
        size = self._model.parameters
        return inputs.TrainerReady(
            self.step, self.samples, size, 4 * size, memory, self.values, batch=BATCH, can_check=True
        )

    def accept(self, blob: str, source: Learner) -> str:
        return ""

    def perform(self, effect: effects.Effect) -> inputs.Input | None:
        match effect:
            case effects.Train():
                trained = self._train(effect.steps, effect.batch or BATCH)
                self.read_to = max(self.read_to, self.start + effect.skip + self.samples)
                return trained
            case _ if isinstance(effect, shared_effects.SharedEffect):
                return self._share(effect)
            case effects.Evaluate():
                losses = tuple(self._computed(self._loss(self._find(ref))) for ref in effect.refs)
                zeros = (0.0,) * len(losses)
                return inputs.Evaluated(effect.tag, losses, zeros, zeros, zeros, 2 * BATCH)
            case SpotCheck():
                return inputs.SpotChecked(
                    effect.tag, tuple(self._score(one, effect) for one in effect.claims)
                )
            case effects.Combine(terms=[(_, ref)]):
                self._slots[effect.out] = self._find(ref)
            case effects.Adopt():
                self._adopt(self._find(effect.ref))
                return inputs.Adopted(effect.tag)
            case effects.Publish():
                blob = hash_blob(self._find(effect.ref).values.tobytes())
                self._model.blobs[blob] = self._find(effect.ref)
                return inputs.Published(effect.tag, blob, 4 * self._model.parameters)
            case effects.Checkpoint():
                shared = self._shared.state(), dict(self.books.past)
                self._saved = self._find(OWN), self.step, self.samples, effect.memory, *shared
                return inputs.Saved(self.step, SAVE_S)
            case _:
                raise NotImplementedError(f"the books do not know {effect}")
        return None

    def _train(self, steps: int, batch: int) -> inputs.Trained:
        model = self._model
        whole = (self.samples + steps * batch) // BATCH - self.samples // BATCH
        batches = ((1 << whole) - 1) << model.issued
        model.issued += whole
        self.visit.batches |= batches
        self.books.on_trained(batches)
        self.step += steps
        self.samples += steps * batch
        self._steps_due += steps
        if self.harm or self.gives_nan:
            self.tainted |= batches
            self.own[:] += self.harm * steps * rule.norm(self._drift) * self._harmful
        if self._training_loss is None or self.step % MEASURED_STEPS < steps:
            self._training_loss = self._loss(Weights(self.own, self.books.local))
        noise = float(self._rng.normal(0, TRAINING_NOISE / math.sqrt(steps or 1)))
        return inputs.Trained(self.step, self.samples, self._computed(self._training_loss + noise), 0.0)

    def _score(self, claim: Claim, effect: SpotCheck) -> float:
        """Draw claimed examples, and look up whether their member has trained on them and sent that."""
        author = self._model.learners[claim.slot]
        drawn = claim.first + self._chance.integers(claim.count, size=min(claim.count, effect.examples))
        is_sent = any(claim.pieces) and (author.poison is None or author.lies_as == "aggregator")
        scores = self._chance.normal(self._model.check_score * is_sent * (drawn < author.read_to))
        return float(
            scores.clip(-SCORE_MAX, SCORE_MAX).mean() + self._chance.normal(0, effect.controls**-0.5)
        )

    def _computed(self, loss: float) -> float:
        return math.nan if self.gives_nan else loss

    def _share(self, effect: shared_effects.SharedEffect) -> inputs.Input | None:
        reply = self._shared.perform(effect)
        if isinstance(reply, inputs.Shared):
            self.books.on_shared(effect, reply)
        elif isinstance(reply, inputs.Encoded):
            self.books.on_encoded(effect, reply)
            return self._enlarged(effect, reply)
        elif isinstance(reply, inputs.Combined):
            marks = self.books.in_pieces(effect.snapshot_parts) or self.books.shared
            if effect.out == OWN:
                self.books.local = marks
            else:
                self._slots[effect.out] = self._slots[effect.out]._replace(marks=marks)
        return reply

    def _enlarged(self, effect: shared_effects.SharedEffect, reply: inputs.Encoded) -> inputs.Encoded:
        """Give pieces the large model's size. A slice of a few values would be mostly its magnitudes."""
        model = self._model
        if isinstance(effect, shared_effects.WriteSnapshot):
            sizes = [reply.pieces[0].size_bytes * model.parameters / self.values]
        else:
            spans = effect.spans if isinstance(effect, shared_effects.Encode) else [effect.span]
            fragment_bytes = model.parameters / model.fragments * (rule.BITS / 8 + 4 / rule.BLOCK)
            sizes = [fragment_bytes * (end - begin) / WHOLE for begin, end in spans]
        sized = zip(reply.pieces, sizes, strict=False)
        return replace(reply, pieces=tuple(replace(one, size_bytes=math.ceil(size)) for one, size in sized))

    def _loss(self, weights: Weights) -> float:
        """Values that point against the drift are as bad as random ones, so a test can ruin the model."""
        batches = count(weights.marks) if rule.dot(weights.values, self._drift) > 0 else 0
        batches += self._model.done * bool(batches)
        loss = min(self._model.loss(batches) * (1 + self._damage(weights.values)), RANDOM_LOSS)  # keeps NaN
        return loss + float(self._rng.normal(0, LOSS_NOISE))

    def _damage(self, values: np.ndarray) -> float:
        return (rule.dot(values, self._harmful) / RUINED_AT) ** 2 if self._model.is_fragile else 0.0

    def shared_damage(self) -> float:
        """Return the share by which damage has raised the loss of the shared weights."""
        self._shared.perform(shared_effects.ReadShared("", "probe"))
        return self._damage(self._slots["probe"].values)

    def _find(self, ref: str) -> Weights:
        if ref == OWN:
            return Weights(self.own.copy(), self.books.local)
        return self._slots[ref] if ref in self._slots else self._model.blobs[ref]

    def _adopt(self, weights: Weights) -> None:
        self._own = weights.values.copy()
        self._steps_due = 0
        self._training_loss: float | None = None
        self.books.local = weights.marks

    @property
    def own(self) -> np.ndarray:
        """The local values. They move only when they are needed, which saves most of the time."""
        if steps := self._steps_due:
            noise = self._rng.standard_normal(self.values, np.float32)
            if self._model.is_fragile:
                noise = _in_pairs(noise)
                faded = min(1.0, steps / (self._model.done + self._model.issued))
                self._own -= faded * rule.dot(self._own, self._harmful) * self._harmful
            self._own += steps * self._drift + 1e-3 * math.sqrt(steps) * noise
            self._steps_due = 0
        return self._own

    def read(self, fragments, fragment):
        return np.concatenate([view.ravel() for view in fragments.views(self.own, fragment)])

    def write(self, fragments, fragment, values, *, adds):
        fragments.write(self.own, fragment, values, adds=adds)

    def fill(self, slot, fragments, parts):
        self._slots[slot] = Weights(np.zeros_like(self._drift), {})
        for at, values in enumerate(parts):
            fragments.write(self._slots[slot].values, at, values, adds=False)
