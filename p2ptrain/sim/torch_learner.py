"""A learner for real tasks: the trainer's engine, driven by the simulator."""

import dataclasses
import math
import zlib
from collections import deque
from collections.abc import Iterable, Sequence
from functools import cached_property, partial

import torch
from msgspec.structs import replace
from torch import Tensor

from p2ptrain.coordination.contract import weighs_layers
from p2ptrain.node.strategies import load, settings
from p2ptrain.protocol.effects import Blind, Checkpoint, Drop, Effect, Evaluate, Halt, Publish, Split, Stage
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import Evaluated, Input, Layer, Published, Trained, TrainerReady
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN, BlobId, Ranges, Ref, Slot
from p2ptrain.sim.faults import ALIE_DEVIATIONS, CHANGES, SEEN_MAX, Poison
from p2ptrain.sim.liars import SimSharedWeights
from p2ptrain.sim.trainer import Learner
from p2ptrain.trainer.data.row_names import are_names, pack, unpack
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.file_tasks import with_traits
from p2ptrain.trainer.learner import LearnerParts, parts_of_task
from p2ptrain.trainer.process.messages import PipelineSide, Setup, TrainerEffect
from p2ptrain.trainer.seeds import derive_seed
from p2ptrain.trainer.training.pipeline_stage import PipelineStage
from p2ptrain.trainer.weights import codecs
from p2ptrain.trainer.weights import vector as vector_ops
from p2ptrain.trainer.weights.blobs import Buffer, MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from p2ptrain.trainer.weights.packing import EXACT, kind_of

SCORE = "score"
"""The tag of evaluations requested by the simulator rather than the node."""


def setup_of(manifest: Manifest, number: int, device: str = "cpu") -> Setup:
    """Return the trainer setup for the n-th member. Its work is too small to gain from more threads."""
    costs = weighs_layers(settings(load(manifest.strategy), manifest))
    return Setup.of(
        with_traits(manifest), peer_seed=number, slot=number, device=device, threads=1, costs=costs
    )


def _parts(setup: Setup) -> LearnerParts:
    """All members share one device, so each stores its other weights in RAM."""
    return dataclasses.replace(parts_of_task(setup), home=torch.device("cpu"))


class PoisonedBlobs(MemoryBlobs):
    """A blob store that applies `poison`, if set, before hashing, so that poisoned blobs have valid ids."""

    def __init__(self) -> None:
        super().__init__()
        self.poison: Poison | None = None
        self.seen: deque[Tensor] = deque(maxlen=SEEN_MAX)
        self.trained = 0

    def put(self, parts: Iterable[Buffer]) -> tuple[BlobId, int]:
        parts = tuple(parts)
        if self.poison is None or are_names(parts[0]):
            return super().put(parts)
        header, fixed, trained, *extras = parts
        kind = kind_of(header)
        assert kind is not None
        count = (
            vector_ops.count_values(vector_ops.clip_ranges(kind.ranges, 0, self.trained))
            if kind.ranges
            else self.trained
        )
        fixed = self._poisoned(fixed, codecs.find(EXACT), len(fixed) // 4)
        return super().put((header, fixed, self._poisoned(trained, codecs.find(kind.codec), count), *extras))

    def _poisoned(self, data: Buffer, codec: codecs.Codec, count: int) -> Buffer:
        if self.poison is None or count == 0:
            return data
        vector = codec.decode(torch.frombuffer(bytearray(data), dtype=torch.uint8), count)
        changed = poisoned(vector, self.poison, [other[:count] for other in self.seen])
        if not bool(changed.isfinite().all()):
            return b"\xff" * len(data)  # NaN in every codec
        return codec.encode(changed).numpy().data


def poisoned(vector: Tensor, poison: Poison, seen: Sequence[Tensor] = ()) -> Tensor:
    """Return poisoned weights. `seen` holds other peers' weights, for the ALIE attack."""
    if poison is Poison.ALIE and len(seen) > 1 and all(len(other) == len(vector) for other in seen):
        others = torch.stack(tuple(seen))
        return others.mean(dim=0) - ALIE_DEVIATIONS * others.std(dim=0)
    factor, shift, noise = CHANGES[poison]
    signs = 1 - 2 * (torch.arange(len(vector)) % 2)
    changed = factor * vector + shift * vector.square().mean().sqrt() * signs
    if noise:
        generator = torch.Generator().manual_seed(zlib.crc32(vector.numpy().tobytes()))
        changed += noise * torch.randn(len(vector), generator=generator)
    return changed


def pump(parts: Sequence[PipelineStage]) -> int:
    """Move frames between stages until each has taken a step or is stuck. Return the bytes sent."""
    goals, sent_bytes = [part.taken + 1 for part in parts], 0
    while any(part.taken < goal and part.work() for part, goal in zip(parts, goals, strict=True)):
        for at, part in enumerate(parts):
            while part.outbox:
                side, frame = part.outbox.popleft()
                sent_bytes += len(frame)
                if side is PipelineSide.AFTER:
                    parts[at + 1].receive(PipelineSide.BEFORE, frame)
                else:
                    parts[at - 1].receive(PipelineSide.AFTER, frame)
    return sent_bytes


def _loss(part: PipelineStage, before: float) -> float:
    """Return the loss of the last step; NaN if there was none."""
    is_broken = part.answer is not None and part.answer.reason
    return math.nan if is_broken else part.loss_sum - before


class TorchLearner:
    """A `Learner` backed by a real engine. Its checkpoints and blobs survive a crash, as files would."""

    def __init__(self, manifest: Manifest, number: int, device: str = "cpu") -> None:
        self.blobs = PoisonedBlobs()
        self.pieces: dict[BlobId, bytes] = {}
        self.lies_as = "both"
        self._setup = setup_of(manifest, number, device)
        self._checkpoints = MemoryCheckpoints()
        self._engine = self._build()
        self.blobs.trained = self._engine.ready().parameters
        self._has_started = False
        self._stage: Stage | None = None
        self.pipeline_bytes = 0
        self._tested: tuple[Split, Evaluated] | None = None

    def ready(self) -> TrainerReady:
        self._tested = None
        if self._has_started:  # the first start uses the engine that is already there
            self._engine = self._build()
        self._has_started = True
        return self._engine.ready()

    @cached_property
    def layers(self) -> tuple[Layer, ...]:
        """The layers with their FLOPs. Counting those takes seconds, and few strategies need them."""
        engine = self._engine if self._setup.costs else Engine(replace(self._setup, costs=True), self.blobs)
        return engine.ready().layers

    @property
    def poison(self) -> Poison | None:
        return self.blobs.poison

    @poison.setter
    def poison(self, poison: Poison | None) -> None:
        self.blobs.poison = poison

    @property
    def balance(self) -> float | None:
        """The class balance of this peer's part, or None if the data is not divided by class."""
        return self._engine.balance

    def accept(self, blob: BlobId, source: Learner) -> str:
        if isinstance(source, TorchLearner):
            self.blobs.share_from(blob, source.blobs)
        try:
            self._engine.accept(blob)
        except WeightsError as error:
            return error.message
        if self.poison is Poison.ALIE:
            self.blobs.seen.append(self._engine.weights.numbers(blob, ()))
        return ""

    def perform(self, effect: Effect) -> Input | None:
        if isinstance(effect, Blind):
            return self._blind(effect)
        assert isinstance(effect, TrainerEffect)
        answer = self._engine.perform(effect)
        if isinstance(effect, Evaluate):
            is_test = effect.refs == (OWN,) and effect.split in (Split.TEST, Split.ALIKE)
            if is_test and not effect.examples_max and isinstance(answer, Evaluated):
                self._tested = effect.split, answer
        elif not isinstance(effect, Halt | Checkpoint | Publish | Drop):
            self._tested = None
        return answer

    @property
    def step(self) -> int:
        return self._engine.step

    def step_pipeline(self, pipeline: Sequence[tuple[TorchLearner, Stage]]) -> list[Trained]:
        parts = [learner._part(stage) for learner, stage in pipeline]
        begun = [part for part in parts if part is not None]
        before = [part.loss_sum for part in begun]
        if len(begun) == len(parts):
            self.pipeline_bytes = pump(begun) // max(1, len(parts) - 1)
        losses = iter([_loss(part, loss) for part, loss in zip(begun, before, strict=True)])
        return [
            learner._position(math.nan if part is None else next(losses))
            for (learner, _), part in zip(pipeline, parts, strict=True)
        ]

    def _part(self, stage: Stage) -> PipelineStage | None:
        """Return this learner's pipeline stage, starting it if necessary, or None if it cannot start."""
        self._tested = None
        if self._stage is not stage or self._engine.part is None:
            self._stage = stage
            self._engine.perform(stage)
        return self._engine.part

    def _position(self, loss: float) -> Trained:
        ready = self._engine.ready()
        return Trained(ready.step, ready.samples, loss, 0.0)

    def contribution(self, ref: Ref, ranges: Ranges) -> Tensor | None:
        try:
            values = self._engine.weights.numbers(ref, ranges)
        except WeightsError:
            return None
        if not bool(values.isfinite().all()):
            return None
        return values if self.poison is None else poisoned(values, self.poison)

    def mean(self, parts: Sequence[tuple[float, Tensor]]) -> Tensor | None:
        total = math.fsum(weight for weight, _ in parts)
        if not total > 0:
            return None
        mean = torch.zeros_like(parts[0][1])
        for weight, values in parts:
            if weight:
                mean.add_(values, alpha=weight / total)
        return mean if bool(mean.isfinite().all()) else None

    def take_over(self, out: Slot, ranges: Ranges, values: Tensor) -> str:
        try:
            self._engine.weights.fill(out, ranges, values)
        except WeightsError as error:
            return error.message
        return ""

    def score(self, split: Split = Split.TEST) -> tuple[float, float | None]:
        """Return the loss and accuracy of the local weights, reusing the last test if it is current."""
        if self._tested is None or self._tested[0] is not split:
            self._tested = None
            self.perform(Evaluate(SCORE, (OWN,), split))
        if self._tested is None:
            return math.nan, None
        _, answer = self._tested
        accuracy = answer.accuracies[0]
        return answer.losses[0], accuracy if math.isfinite(accuracy) else None

    def _blind(self, effect: Blind) -> Input:
        """Imitate blinding with XOR. The simulation only needs the operation to be commutative."""
        known = self._engine.names
        if effect.names is not None:
            with self.blobs.open(effect.names) as content:
                known = unpack(content, len(known))
        secret = derive_seed("secret", self._setup.peer_seed)
        blinded = [(int.from_bytes(name) ^ secret).to_bytes(len(name)) for name in known]
        return Published(effect.tag, *self.blobs.put(pack(blinded)))

    def _build(self) -> Engine:
        share = partial(SimSharedWeights, self)
        # Its clock stands still, because the simulator charges virtual time.
        return Engine(self._setup, self.blobs, self._checkpoints, lambda: 0.0, _parts, share)
