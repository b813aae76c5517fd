"""A learner with eight parameters and a closed-form loss, so that thousands fit in one process.

The loss surface is an egg box. Each coordinate is in a basin j at a distance r from its bottom, and loss =
mean(DEPTH * |j| + r^2). Training moves r towards the peer's bias and never leaves the basin. As with real
models trained on parts of the data, a good start matters (restarts) and averaging cancels the biases
(gossip).
"""

import hashlib
import math
import struct
from collections import deque
from collections.abc import Callable, Sequence
from itertools import cycle
from math import remainder
from random import Random
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any, get_args

from p2ptrain.protocol.effects import (
    Adopt,
    Blind,
    Checkpoint,
    Combine,
    Effect,
    Evaluate,
    Fresh,
    Guide,
    Match,
    Publish,
    Split,
    Stage,
    Train,
)
from p2ptrain.protocol.inputs import (
    Adopted,
    Combined,
    Evaluated,
    Input,
    Layer,
    LearnFailed,
    Published,
    Saved,
    Trained,
    TrainerReady,
)
from p2ptrain.protocol.shared_effects import SharedEffect
from p2ptrain.protocol.types import OWN, BlobId, Ranges, Ref, Slot
from p2ptrain.sim.faults import ALIE_DEVIATIONS, CHANGES, SEEN_MAX, Poison

if TYPE_CHECKING:
    from p2ptrain.sim.liars import SimSharedWeights

SIZE = 8
WIDTH = 2.0
DEPTH = 0.25
BIAS = 0.6
NOISE = 0.05
RATE = 0.02
BATCH = 32
EDGE = 0.99
SAVING_S = 0.5
"""The time to write a checkpoint of about 100 MB on a home computer (guess)."""

LAYERS = tuple(Layer(((at, at + 2),), 1.0) for at in range(0, SIZE, 2))

_PACK = struct.Struct(f">{SIZE}d")
_ORIGIN = (0.0,) * SIZE

Vector = tuple[float, ...]
ToyBlobs = dict[Ref, Vector]

ADAPTIVE: dict[str, Callable[..., float]] = {
    "adam_moment": lambda c, v, d: c[0] * v + c[1] * d * d,
    "yogi_moment": lambda c, v, d: v - c[1] * d * d * ((v > d * d) - (v < d * d)),
    "adaptive_step": lambda c, g, m, v: c[0] * g + c[1] * m / (math.sqrt(max(v, 0.0)) + c[2]),
}
"""Element-wise rules, as in the trainer's averaging. All other rules are treated as a weighted sum."""


def toy_loss(vector: Vector) -> float:
    """Return the loss of a point; NaN for a point that is not finite."""
    if not math.isfinite(sum(vector)):
        return math.nan
    total = 0.0
    for x in vector:
        rest = remainder(x, WIDTH)
        total += DEPTH / WIDTH * abs(x - rest) + rest * rest
    return total / SIZE


def random_point(rng: Random) -> Vector:
    """Return a point up to three basins from the centre."""
    return tuple(rng.uniform(-3 * WIDTH, 3 * WIDTH) for _ in range(SIZE))


def blob_of(vector: Vector) -> BlobId:
    return BlobId(Ref(hashlib.sha256(_PACK.pack(*vector)).hexdigest()))


def cut(vector: Vector, other: Vector, ranges: Ranges) -> Vector:
    """Return `vector` within the ranges and `other` outside them. Empty ranges select all of `vector`."""
    if not ranges:
        return vector
    mixed = list(other)
    for begin, end in ranges:
        mixed[begin:end] = vector[begin:end]
    return tuple(mixed)


def take(vector: Vector, ranges: Ranges) -> Vector:
    """Return the values in the ranges, or all values if there are no ranges."""
    return tuple(x for begin, end in ranges or ((0, SIZE),) for x in vector[begin:end])


def weighted_sum(coefficients: Sequence[float], vectors: Sequence[Vector]) -> Vector:
    if len(vectors) == 1 and coefficients[0] == 1.0:
        return vectors[0]
    total: Sequence[float] = _ORIGIN
    for coefficient, vector in zip(coefficients, vectors, strict=True):
        total = [so_far + coefficient * x for so_far, x in zip(total, vector, strict=True)]
    return tuple(total)


class ToyLearner:
    """A `Learner` for the toy loss.

    Args:
        seed: seeds the initial weights, which all peers share.
        own_seed: seeds this peer's bias and noise.
        blobs: the published weights of all peers, by id.
    """

    layers = LAYERS
    pipeline_bytes = _PACK.size

    def __init__(self, seed: int, own_seed: int, blobs: ToyBlobs) -> None:
        self.poison: Poison | None = None
        self.lies_as = "both"
        self.pieces: dict[BlobId, bytes] = {}
        self._shared: SimSharedWeights | None = None
        self._saved_shared: dict[str, Any] = {}
        self._extra_samples = self._saved_extra = 0
        """Examples beyond `BATCH` per step."""
        self._rng = Random(own_seed)
        self._bias = tuple(self._rng.uniform(-BIAS, BIAS) for _ in range(SIZE))
        self._goal = self._bias
        self._own = random_point(Random(seed))
        self._slots: dict[Ref, Vector] = {}
        self._blobs = blobs
        self._seen: deque[Vector] = deque(maxlen=SEEN_MAX)
        self._lr_scale = 1.0
        self._step = 0
        self._part = own_seed % len(LAYERS)
        """The layer that holds this peer's outputs in vertical training."""
        self._saved: tuple[Vector, int, float, bytes] = (self._own, 0, 1.0, b"")

    def ready(self) -> TrainerReady:
        self._own, self._step, self._lr_scale, memory = self._saved
        self._shared, self._extra_samples = None, self._saved_extra
        return TrainerReady(
            self._step, self.samples, SIZE, _PACK.size, memory, SIZE, LAYERS, part=self._part, batch=BATCH
        )

    @property
    def samples(self) -> int:
        return self._step * BATCH + self._extra_samples

    def weights(self) -> Vector:
        return self._own

    def put(self, slot: Ref | None, values: Vector) -> None:
        if slot is None:
            self._own = values
        else:
            self._slots[slot] = values

    def score(self, split: Split = Split.TEST) -> tuple[float, float | None]:
        return toy_loss(self._own), None

    def accept(self, blob: BlobId, source: object) -> str:
        if not all(map(math.isfinite, self._blobs[blob])):
            return "weights are not finite"
        if self.poison is Poison.ALIE:
            self._seen.append(self._blobs[blob])
        return ""

    def perform(self, effect: Effect) -> Input | None:
        handler = HANDLERS.get(type(effect))
        return getattr(self, handler)(effect) if handler is not None else None

    @property
    def step(self) -> int:
        return self._step

    def step_pipeline(self, pipeline: Sequence[tuple[ToyLearner, Stage]]) -> list[Trained]:
        """Move each stage's layers towards the bias of the first stage, which supplies the examples."""
        taken: list[Trained] = []
        for learner, stage in pipeline:
            learner._goal = self._bias
            trained = learner.perform(Train(1, guide=Guide(layers=stage.layers)))
            learner._goal = learner._bias
            assert isinstance(trained, Trained)
            taken.append(trained)
        return taken

    def contribution(self, ref: Ref, ranges: Ranges) -> Vector | None:
        vector = self._find(ref)
        if vector is None or not math.isfinite(sum(vector)):
            return None
        return take(self._poisoned(vector), ranges)

    def mean(self, parts: Sequence[tuple[float, Vector]]) -> Vector | None:
        total = sum(weight for weight, _ in parts)
        if not total > 0:
            return None
        shares = [(weight / total, vector) for weight, vector in parts if weight]
        mean = tuple(sum(share * vector[at] for share, vector in shares) for at in range(len(parts[0][1])))
        return mean if math.isfinite(sum(mean)) else None

    def take_over(self, out: Slot, ranges: Ranges, values: Vector) -> str:
        whole, left = list(self._slots.get(out, _ORIGIN)), iter(values)
        for begin, end in ranges or ((0, SIZE),):
            whole[begin:end] = [next(left) for _ in range(begin, end)]
        self._slots[out] = tuple(whole)
        return ""

    def _restart(self, effect: Fresh) -> Input:
        point = random_point(Random(effect.seed))
        if effect.out != OWN:
            self._slots[effect.out] = point
            return Combined("fresh")
        self._own, self._lr_scale = point, effect.lr_scale
        return Adopted("fresh")

    def _publish(self, effect: Publish) -> Input:
        vector = self._find(effect.ref)
        if vector is None or (effect.base is not None and self._find(effect.base) is None):
            return LearnFailed(effect.tag, "no such weights")
        vector = self._compressed(cut(self._poisoned(vector), _ORIGIN, effect.ranges), effect.codec)
        blob = blob_of(vector)
        self._blobs[blob] = vector
        values = sum([end - begin for begin, end in effect.ranges]) or SIZE
        return Published(effect.tag, blob, values * _PACK.size // SIZE)

    def _compressed(self, vector: Vector, codec: str | None) -> Vector:
        return vector

    def _share(self, effect: SharedEffect) -> Input | None:
        if self._shared is None:
            from p2ptrain.sim.liars import SimSharedWeights  # other strategies need no numpy
            from p2ptrain.sim.toy_shared import ToyWeights

            self._shared = SimSharedWeights(self, ToyWeights(self), self._saved_shared)
        return self._shared.perform(effect)

    def _save(self, effect: Checkpoint) -> Input:
        self._saved_shared = self._shared.state() if self._shared else self._saved_shared
        self._saved_extra = self._extra_samples
        self._saved = (self._own, self._step, self._lr_scale, effect.memory)
        return Saved(self._step, SAVING_S)

    def _match(self, effect: Match) -> Input:
        return Combined(effect.tag)

    def _blind(self, effect: Blind) -> Input:
        names = random_point(Random(f"{self._bias} {effect.names}"))
        self._blobs[blob_of(names)] = names
        return Published(effect.tag, blob_of(names), _PACK.size)

    def _poisoned(self, vector: Vector) -> Vector:
        if self.poison is None:
            return vector
        if self.poison is Poison.ALIE and len(self._seen) > 1:
            return tuple(
                fmean(seen) - ALIE_DEVIATIONS * stdev(seen) for seen in zip(*self._seen, strict=True)
            )
        factor, shift, noise = CHANGES[self.poison]
        step = shift * math.hypot(*vector) / math.sqrt(SIZE)
        moves, rng = cycle((step, -step)), Random(_PACK.pack(*vector)) if noise else None
        return tuple(
            factor * x + move + (noise * rng.gauss(0.0, 1.0) if rng else 0.0)
            for x, move in zip(vector, moves, strict=False)
        )

    def _find(self, ref: Ref) -> Vector | None:
        if ref == OWN:
            return self._own
        return self._slots.get(ref) or self._blobs.get(ref)

    def _train(self, effect: Train) -> Trained | LearnFailed:
        steps, guide = effect.steps, effect.guide
        if math.isfinite(sum(self._own)):
            if guide is None:
                self._own = self._moved(steps, self._goal)
            elif not self._train_guided(steps, guide):
                return LearnFailed("train", "no such weights")
        self._step += steps
        self._extra_samples += steps * ((effect.batch or BATCH) - BATCH)
        return Trained(self._step, self.samples, toy_loss(self._own), 0.0)

    def _moved(self, steps: int, goal: Vector) -> Vector:
        """Return the weights after `steps` steps: closer to the goal, and in the same basin."""
        stay = (1 - RATE * min(self._lr_scale, 10.0)) ** steps
        noise = NOISE * math.sqrt(1 - stay * stay)
        random = self._rng.random
        moved = []
        for x, to in zip(self._own, goal, strict=True):
            rest = remainder(x, WIDTH)
            after = to + (rest - to) * stay + noise * (2 * random() - 1)
            if not -EDGE < after < EDGE:
                after = min(max(after, -EDGE), EDGE)
            moved.append(x - rest + after)
        return tuple(moved)

    def _train_guided(self, steps: int, guide: Guide) -> bool:
        """Take guided steps. Return False if the guide refers to missing weights."""
        shift = _ORIGIN if guide.shift is None else self._find(guide.shift)
        towards = self._own if guide.towards is None else self._find(guide.towards)
        if shift is None or towards is None:
            return False
        rate = RATE * min(self._lr_scale, 10.0)
        goal = tuple(to + one / rate for to, one in zip(self._goal, shift, strict=True))
        moved = self._moved(steps, goal)
        if guide.pull:
            stay = (1 - rate * min(guide.pull, 1.0)) ** steps
            moved = tuple(to + (x - to) * stay for x, to in zip(moved, towards, strict=True))
        own = None if guide.others is None else (self._part, self._part + 1)
        first, last = guide.layers or own or (0, len(LAYERS))
        self._own = cut(moved, self._own, tuple(at for layer in LAYERS[first:last] for at in layer.ranges))
        return True

    def _evaluate(self, effect: Evaluate) -> Input:
        found = [cut(vector, self._own, effect.ranges) for vector in map(self._find, effect.refs) if vector]
        if len(found) < len(effect.refs):
            return LearnFailed(effect.tag, "no such weights")
        zeros = (0.0,) * len(found)
        none = (math.nan,) * len(found)
        origin = self._find(effect.origin) if effect.origin else None
        distances = tuple([math.dist(origin or found[0], vector) for vector in found])
        examples = 1000 if effect.split is Split.TEST else effect.examples_max
        losses = tuple(map(toy_loss, found))
        return Evaluated(effect.tag, losses, zeros, none, distances, examples, differences=zeros)

    def _combine(self, effect: Combine) -> Input | None:
        found = [vector for _, ref in effect.terms if (vector := self._find(ref))]
        if len(found) < len(effect.terms):
            return LearnFailed(effect.tag, "no such weights")
        coefficients = [coefficient for coefficient, _ in effect.terms]
        if effect.rule in ADAPTIVE:
            vector = tuple(ADAPTIVE[effect.rule](coefficients, *one) for one in zip(*found, strict=True))
        else:
            vector = weighted_sum(coefficients, found)
        if effect.ranges:
            vector = cut(vector, self._find(effect.out) or _ORIGIN, effect.ranges)
        if effect.out == OWN:
            self._own = vector
        else:
            self._slots[effect.out] = vector
        return None if effect.quiet else Combined(effect.tag)

    def _adopt(self, effect: Adopt) -> Input:
        vector = self._find(effect.ref)
        if vector is None:
            return LearnFailed(effect.tag, "no such weights")
        self._own = cut(vector, self._own, effect.ranges)
        if effect.lr_scale is not None:
            self._lr_scale = effect.lr_scale
        return Adopted(effect.tag)


HANDLERS: dict[type[Effect], str] = {
    Train: "_train",
    Evaluate: "_evaluate",
    Combine: "_combine",
    Adopt: "_adopt",
    Fresh: "_restart",
    Publish: "_publish",
    Checkpoint: "_save",
    Blind: "_blind",
    Match: "_match",
    **dict.fromkeys(get_args(SharedEffect), "_share"),
}
"""Method names, so that subclasses can override them. Other effects are ignored."""
