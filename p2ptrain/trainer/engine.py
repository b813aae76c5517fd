"""Executes one node's training effects.

An engine has no thread. The worker process drives one in real time, the simulator many in virtual time.
"""

import math
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, assert_never

import msgspec
import torch
from safetensors.torch import load, save
from torch import Tensor

from p2ptrain.protocol import effects, inputs, limits, shared_effects
from p2ptrain.protocol.effects import OptimizerState
from p2ptrain.protocol.errors import P2PTrainError, WeightsError
from p2ptrain.protocol.experiment import merit
from p2ptrain.protocol.manifest import AUTO
from p2ptrain.protocol.spot_check import SpotCheck
from p2ptrain.protocol.types import (
    ANCHOR,
    CHOSEN,
    MIXED,
    OWN,
    SNAPSHOT,
    SOLVED,
    BlobId,
    Ref,
    Seconds,
    Slot,
    is_blob,
)
from p2ptrain.trainer import last_test
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.data.loader import Selection
from p2ptrain.trainer.data.row_names import are_names, unpack
from p2ptrain.trainer.device import SideStream, set_fastest_threads
from p2ptrain.trainer.diloco.fragments import LocalWeights
from p2ptrain.trainer.diloco.pieces import MemoryPieces
from p2ptrain.trainer.diloco.weights import PREFIX as SHARED
from p2ptrain.trainer.diloco.weights import SharedWeights
from p2ptrain.trainer.head_solver import AdapterSolver, HeadSolver
from p2ptrain.trainer.interruption import Interrupted
from p2ptrain.trainer.learner import LearnerParts, parts_of_task
from p2ptrain.trainer.process.messages import Outcome, Setup, TrainerEffect
from p2ptrain.trainer.seeds import derive_seed
from p2ptrain.trainer.training.autotune import ModeTrials, tune
from p2ptrain.trainer.training.pipeline_stage import PipelineStage, start_stage
from p2ptrain.trainer.training.self_test import prove
from p2ptrain.trainer.training.spot_check import spot_check
from p2ptrain.trainer.training.step_rules import resolve_guide
from p2ptrain.trainer.training.trainer import StepAbandonedError, Trainer
from p2ptrain.trainer.training.tuner import Tuner
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights import vector as vector_ops
from p2ptrain.trainer.weights.blobs import BlobStorage, Buffer, MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import (
    CheckpointInfo,
    Checkpoints,
    CheckpointState,
    MemoryCheckpoints,
)
from p2ptrain.trainer.weights.comparison import compare
from p2ptrain.trainer.weights.evaluate import Score, difference_error
from p2ptrain.trainer.weights.local import ModelWeights
from p2ptrain.trainer.weights.store import WeightStore, storage_device

_SLOT = "slot/"
_SLOT_EXTRAS = "slot extras/"
_MERIT = "merit"

Job = Callable[[], Outcome | None]
"""The slow remainder of an effect. It does not touch the engine, so any thread may run it."""

Share = Callable[[LocalWeights, dict[str, Any]], SharedWeights]


@dataclass
class TrainRun:
    """A `Train` in progress."""

    left: int
    loss_sum: Tensor
    taken: int = 0
    seconds: Seconds = 0.0


class Engine:
    """One node's model and all the weights its strategy refers to.

    On a CPU, the same setup and effects give bit-identical results, however training is sliced and whatever
    other engines do in between.

    Args:
        setup: its folders are ignored; the caller passes `blobs` and `checkpoints` instead.
        clock: returns seconds, for `Trained.seconds` and time slices.
        share: builds the shared weights from the local ones and a checkpoint's arrays. By default their
            pieces stay in memory.
        build: builds the model and data, by default from the setup's task.
        summaries: returns the store of the members' summaries, if the task's head is solved.

    Attributes:
        part: the active pipeline stage. The caller drives it and clears it when it has finished.
        tuner: takes a language model's steps, once `tune` has been called.
        balance: see `partition.balance_of`; None if classes are ignored.
        notices: messages for the user. The caller removes those it has shown.
        show, data, gallery, sentence: see `LearnerParts`.

    Raises:
        ManifestError: the task is not installed or cannot be trained with this setup.
        ConfigError: the device is unavailable.
    """

    def __init__(
        self,
        setup: Setup,
        blobs: BlobStorage,
        checkpoints: Checkpoints | None = None,
        clock: Callable[[], Seconds] = time.perf_counter,
        build: Callable[[Setup], LearnerParts] = parts_of_task,
        share: Share = lambda local, saved: SharedWeights(local, MemoryPieces({}), saved),
        summaries: Callable[[], BlobStorage] = MemoryBlobs,
    ) -> None:
        parts = build(setup)
        self.device, self._randomness = parts.device, parts.randomness
        self._splits, self._trainer, self._evaluator = parts.splits, parts.trainer, parts.evaluator
        self._fingerprint, self._own_data = parts.fingerprint, parts.own_data
        self.balance = parts.splits.training.balance
        self._columns = parts.columns
        self._scorer = parts.scorer
        self._codec, self._seed = setup.codec, setup.seed
        self._blobs, self._clock = blobs, clock
        self._checkpoints = checkpoints or MemoryCheckpoints()
        self._run: TrainRun | None = None
        self.tuner: Tuner | None = None
        self._trials: ModeTrials | None = None
        self._mixing_s = self._copying_s = 0.0
        self.part: PipelineStage | None = None
        self._side_stream = SideStream(self.device)
        vector = self._trainer.vector
        self.weights = self._store(setup, parts)
        if self._columns is not None:
            self.weights.usual_norm = self._columns.usual_norm
        self._head: HeadSolver | None = None
        if parts.head is not None and isinstance(self._trainer, Trainer):
            solver = HeadSolver if setup.traits.summaries.give_head else AdapterSolver
            self._head = solver(parts.head, self._trainer, self.weights, summaries(), setup.traits.examples)
        self._memory = b""
        self._best_by, self._best_merit = setup.experiment.best_by if setup.experiment else "", -math.inf
        self._adopted: Ref = OWN
        self.notices, self.sentence = parts.notices, parts.sentence
        self.show, self.data, self.gallery = parts.show, parts.data, parts.gallery
        state, notices = self._checkpoints.load(self._fingerprint)
        self.notices += notices
        if state is not None:
            self._resume(state)
        tensors = state.tensors if state else {}
        saved = {name: tensors[name].numpy() for name in tensors if name.startswith(SHARED)}
        self.shared = share(ModelWeights(vector, self.weights, lambda: self._trainer.samples), saved)

    def _store(self, setup: Setup, parts: LearnerParts) -> WeightStore:
        home = parts.home or storage_device(self.device, parts.trainer.vector.flat)
        return WeightStore(
            parts.trainer.vector, self._blobs, setup.codec, home, self._side_stream, setup.checkpoint_folder
        )

    def ready(self) -> inputs.TrainerReady:
        """Describe the model and the point from which training resumes."""
        spec = self._trainer.vector.spec
        size_bytes = packing.blob_bytes(spec, self._codec)
        with self._randomness.borrowed():
            layers = self._trainer.layers if self._columns is None else self._columns.layers(spec)
        part = 0 if self._columns is None else self._columns.part
        step, samples = self._trainer.step, self._trainer.samples
        epoch = self._trainer.epoch_steps
        ready = inputs.TrainerReady(
            step, samples, spec.trainable, size_bytes, self._memory, spec.count, layers, epoch, part
        )
        lacks_labels = self._columns is not None and not self._columns.has_answers
        own = self._trainer if isinstance(self._trainer, Trainer) else None
        is_muon, batch = (own.is_muon, own.batch_size) if own else (False, 0)
        can_check = own is not None and own.assigned is not None
        ready = msgspec.structs.replace(ready, can_check=can_check, own_data=self._own_data)
        is_memorised, late = self._splits.training.is_memorised, len(self._splits.late or ())
        ready = msgspec.structs.replace(ready, is_memorised=is_memorised, late_examples=late)
        if own is not None:
            ready = msgspec.structs.replace(ready, data_examples=own.data_examples, data_start=own.data_start)
        ready = msgspec.structs.replace(ready, extras_bytes=self._trainer.vector.extras.bytes_max)
        return msgspec.structs.replace(ready, has_answers=not lacks_labels, is_muon=is_muon, batch=batch)

    def perform(self, effect: TrainerEffect) -> Outcome | None:
        """Run an effect to completion. Return None if it has no reply."""
        outcome = self.begin(effect)
        if isinstance(effect, effects.Train) and outcome is None:
            return self.advance()
        while isinstance(effect, effects.Summarise) and outcome is None:
            outcome = self.summarise()
        outcome = outcome() if callable(outcome) else outcome
        self.shared.settle()
        return outcome

    def begin(self, effect: TrainerEffect) -> Outcome | Job | None:
        """Run the part of an effect that must happen in order, and return its reply or a job.

        A `Train` is only queued for `advance`. A second one adds its steps to the first, or cancels it if it
        fails. Failures become a `LearnFailed` with the effect's tag, or else its name.
        """
        started = self._clock()
        outcome = _or_failed(effect, lambda: self._begin(effect))
        self._mixing_s += self._clock() - started if effects.is_mixing(effect) else 0.0
        if isinstance(effect, effects.Combine) and effect.out == SNAPSHOT:
            self._copying_s = self._clock() - started
        return outcome

    def advance(self, steps: int | None = None, seconds: Seconds = math.inf) -> inputs.Trained | None:
        """Continue the current `Train` for up to `steps` or `seconds`. Return its reply once it is done."""
        run = self._run
        if run is None:
            return None
        started = self._clock()
        with self._randomness.borrowed(), suppress(StepAbandonedError, Interrupted):
            for _ in range(run.left if steps is None else min(run.left, steps)):
                self.shared.settle()
                run.loss_sum += (self.tuner or self._trials or self._trainer).take_step()
                run.taken += 1
                run.left -= 1
                if self._clock() - started >= seconds or (seconds < math.inf and self.waits_for_data):
                    break
        run.seconds += self._clock() - started
        return None if run.left else self._finish()

    @property
    def is_summarising(self) -> bool:
        return self._head is not None and self._head.is_summarising

    def summarise(self) -> Outcome | None:
        """Continue the current `Summarise` by one batch. Return its reply once it is done."""
        with self._randomness.borrowed():
            return self._solver().advance()

    def halt_summary(self) -> inputs.LearnFailed | None:
        """Interrupt the current `Summarise`, and return its reply. A `Halt` has a reply of its own."""
        return self._solver().halt() if self.is_summarising else None

    def _solver(self) -> HeadSolver:
        if self._head is None:
            raise WeightsError("the head of this model is not solved")
        return self._head

    def halt_when(self, is_halting: Callable[[], bool]) -> None:
        """Give up a long step when this is true, so that a `Halt` need not wait for its end."""
        if isinstance(self._trainer, Trainer):
            self._trainer.is_halting = is_halting

    def rest_with(self, rest: Callable[[], None]) -> None:
        """Call `rest` after each micro-batch of a step that has several. `clock` must leave it out."""
        if isinstance(self._trainer, Trainer):
            self._trainer.after_micro_batch = rest

    def guide(self, guide: effects.Guide | None) -> None:
        """Set the step rule. Raises WeightsError if it is unsupported or its weights are gone."""
        if self._columns is not None:
            return self._columns.anticipate((guide.others or 0) if guide else 0)
        with self._randomness.borrowed():
            self._trainer.guide(None if guide is None else resolve_guide(guide, self.weights.kept))

    def choose_threads(self) -> None:
        """Set the fastest number of CPU threads, leaving the training state unchanged."""
        self._dry_run(lambda: set_fastest_threads(self._trainer.take_step, torch.get_num_threads()))

    def tune(self, setup: Setup) -> None:
        """Autotune, leaving the training state unchanged. Raises ConfigError if memory is too limited.

        A GPU is tested first, and raises that too if it is faulty.
        """
        trainer = self._trainer
        if isinstance(trainer, Trainer):
            prove(trainer.compute_mode, self.notices.append)
        if type(self._head) is HeadSolver and trainer.vector.is_mostly_frozen:  # it takes no steps
            return
        if isinstance(trainer, Trainer) and trainer.decoder.layers:
            if self.device.type == "cpu" and not setup.threads and not trainer.is_large:
                self.choose_threads()
            self.tuner = Tuner(trainer, setup, None if self.device.type == "cpu" else self._clock)
        elif isinstance(trainer, Trainer):
            self._trials = self._dry_run(lambda: tune(trainer, setup))

    @property
    def step(self) -> int:
        return self._trainer.step

    @property
    def compute_mode(self) -> str:
        """A suffix such as ", in bf16" for the device's description."""
        return str(self._trainer.compute_mode) if isinstance(self._trainer, Trainer) else ""

    def _dry_run[T](self, act: Callable[[], T]) -> T:
        """Run trial steps, then restore the training state."""
        trainer = self._trainer
        state, step = trainer.state(), trainer.step
        with self._randomness.borrowed(), doing("finding the fastest way to train"):
            found = act()
            trainer.restore(*state)
        trainer.step = step
        return found

    @property
    def is_training(self) -> bool:
        """Whether `advance` has something to do."""
        return self._run is not None

    @property
    def waits_for_data(self) -> bool:
        """Whether the next step would block until a shard has arrived."""
        return isinstance(self._trainer, Trainer) and not self._trainer.has_batch

    def accept(self, blob: BlobId) -> None:
        """Validate a fetched blob. A delta may arrive before its base.

        Raises:
            WeightsError: it belongs to another model, is not finite, or is absurdly large.
        """
        if not self._are_names(blob):
            self.weights.accept(blob)

    def begin_accept(self, blob: BlobId) -> Callable[[], None]:
        """Begin to check a blob, and return the slow part for any thread. Both may raise WeightsError."""
        return (lambda: None) if self._are_names(blob) else self.weights.begin_accept(blob)

    def _are_names(self, blob: BlobId) -> bool:
        """Return whether a blob holds row names, and validate them if so."""
        if self._columns is None:
            return False
        with self._blobs.open(blob) as content:
            return are_names(content) and bool(unpack(content, len(self._columns.names)))

    @property
    def names(self) -> list[bytes]:
        """The hashed names of the local rows in vertical training; otherwise empty."""
        return [] if self._columns is None else self._columns.names

    # -- effects -----------------------------------------------------------------------------------

    def _begin(self, effect: TrainerEffect) -> Outcome | Job | None:
        self._trainer.vector.settle()
        if isinstance(effect, shared_effects.SharedEffect):
            return self.shared.begin(effect)
        if isinstance(effect, SpotCheck):
            return spot_check(self._trainer, effect, self.shared.read_piece, self._clock)
        self.shared.settle(waits=not isinstance(effect, effects.Train | effects.Halt | effects.Drop))
        match effect:
            case effects.Fresh():
                return self._fresh(effect)
            case effects.Train():
                self._train(effect)
            case effects.Stage():
                self.part = self._stage(effect)
            case effects.Halt():
                part, self.part = self.part, None
                if part is not None:
                    return part.end("stopped by its owner")
                return self._finish() if self._run else None
            case effects.Evaluate():
                return self._evaluate(effect)
            case effects.Combine():
                return self._combine(effect)
            case effects.Adopt():
                return self._adopt(effect)
            case effects.Publish():
                return self._publish(effect)
            case effects.Match():
                return self._match(effect)
            case effects.Summarise():
                with self._randomness.borrowed():
                    self._solver().begin(effect)
            case effects.Solve():
                with self._randomness.borrowed():
                    return self._solver().solve(effect)
            case effects.Checkpoint():
                with self.shared.settled():
                    return self._checkpoint(effect)
            case effects.Drop():
                self.weights.refs.forget(effect.blob)
                self.weights.extras.forget(effect.blob)
                self._blobs.drop(effect.blob)
            case _:
                assert_never(effect)
        return None

    def _fresh(self, effect: effects.Fresh) -> Outcome:
        with self._randomness.borrowed():
            if effect.out != OWN:
                self.weights.refs.put(effect.out, self._trainer.draw(effect.seed).to(self.weights.home))
                self.weights.extras.put(effect.out, {})
                return inputs.Combined("fresh")
            self._trainer.restart(effect.seed)
        self._trainer.lr_scale = effect.lr_scale
        return inputs.Adopted("fresh")

    def _train(self, effect: effects.Train) -> None:
        try:
            self.guide(effect.guide)
        except WeightsError:
            self._run = None
            raise
        if self._head is not None:
            self._head.restore()
        if self._run is None:
            exact = torch.float32 if self.device.type == "mps" else torch.float64
            self._run = TrainRun(0, torch.zeros((), dtype=exact, device=self.device))
        self._run.left += effect.steps
        if isinstance(self._trainer, Trainer):
            self._trainer.request = effect
        self._splits.training.set_round(effect.round)
        self._splits.training.on_skip(effect.skip)

    def _stage(self, effect: effects.Stage) -> PipelineStage:
        return start_stage(self._trainer, self._splits.training, effect, self._clock)

    def _finish(self) -> inputs.Trained:
        run, self._run = self._run, None
        assert run is not None
        started = self._clock()
        loss = float(run.loss_sum) / run.taken if run.taken else math.nan  # synchronises with the GPU
        run.seconds += self._clock() - started
        if self._columns is not None:
            with self._randomness.borrowed():
                self._columns.refresh()
        signal = self._trainer.signal.pop_share() if isinstance(self._trainer, Trainer) else None
        mixing_s, self._mixing_s = self._mixing_s, 0.0
        return inputs.Trained(self._trainer.step, self._trainer.samples, loss, run.seconds, signal, mixing_s)

    def _match(self, effect: effects.Match) -> Outcome:
        if self._columns is None:
            raise WeightsError("the rows of this data are not shared")
        with self._blobs.open(effect.own) as own, self._blobs.open(effect.other) as other:
            self._columns.match(effect.part, own, other)
        return inputs.Combined(effect.tag)

    def _evaluate(self, effect: effects.Evaluate) -> Outcome:
        examples: Selection = getattr(self._splits, effect.split.value)
        examples, started = examples.first(effect.examples_max), self._clock()

        is_test = effect.split is effects.Split.TEST and not effect.examples_max
        scorer, weights = self._scorer if is_test else None, ""

        def score() -> Score:
            nonlocal weights
            self._randomness.reseed(derive_seed("evaluate", self._seed))
            found = self._evaluator.score(examples)
            if (
                is_test and type(self._trainer.vector) is vector_ops.Vector
            ):  # the others keep values elsewhere
                weights = last_test.hash_of(self._trainer.vector)
            if scorer is not None:
                scorer.score(found, weights)
            return found

        with self._randomness.borrowed():
            scores, distances = self._compare(effect, score)
            if scorer is not None and effect.beside_alone:
                summary = effect.own_summary
                scorer.compare(partial(self._solver().alone, summary) if summary else None)
        if (
            self._best_by
            and effect.split is effects.Split.VALIDATION
            and not (effect.examples_max or effect.ranges)
        ):
            self._keep_if_best(effect.refs, scores)
        losses, _, accuracies, *_ = zip(*scores, strict=True) if scores else ((), (), ())
        errors = tuple(score.noise for score in scores)
        differences = tuple(difference_error(scores[0], score) for score in scores)
        # On a GPU, taking a large snapshot can cost more than evaluating it.
        seconds = self._clock() - started + self._copying_s * (effect.refs == (SNAPSHOT,))
        answers = tuple(score.answers for score in scores if not math.isnan(score.answers))
        figures = losses, errors, accuracies, tuple(distances)
        metrics = tuple(dict(score.metrics) for score in scores) if any(one.metrics for one in scores) else ()
        return inputs.Evaluated(
            effect.tag, *figures, len(examples), seconds, differences, answers, metrics, weights
        )

    def _keep_if_best(self, refs: tuple[Ref, ...], scores: list[Score]) -> None:
        """A peer's weights count only once this member has taken them."""
        for ref, score in zip(refs, scores, strict=True):
            found = merit(self._best_by, score.loss, score.accuracy, score.metrics)
            if found > self._best_merit and (ref == self._adopted or not is_blob(ref)):
                self.weights.combine(effects.Combine("", CHOSEN, ((1.0, ref),)))
                self._best_merit = found

    def _compare(
        self, effect: effects.Evaluate, score: Callable[[], Score]
    ) -> tuple[list[Score], list[float]]:
        return compare(effect, self._trainer.vector, self.weights, score, is_mid_step=self.part is not None)

    def _combine(self, effect: effects.Combine) -> Outcome | None:
        if len(effect.terms) > limits.TERMS_MAX:
            raise WeightsError(f"{len(effect.terms)} terms in one combination, more than {limits.TERMS_MAX}")
        self.weights.combine(effect)
        return None if effect.quiet else inputs.Combined(effect.tag)

    def _adopt(self, effect: effects.Adopt) -> Outcome:
        flat = self._trainer.vector.flat
        vector_ops.check_ranges(effect.ranges, len(flat))
        adopted = flat if effect.ref == OWN else self.weights.read(effect.ref)
        values = vector_ops.overlay_ranges(flat, effect.ranges, adopted)
        extras = None if effect.ranges or effect.ref == OWN else self.weights.extras.of(effect.ref)
        self._trainer.vector.load(values, extras)
        self._adopted = effect.ref
        if effect.optimizer is OptimizerState.RESET:
            self._trainer.reset_optimizer()
        if effect.lr_scale is not None:
            self._trainer.lr_scale = effect.lr_scale
        return inputs.Adopted(effect.tag)

    def _publish(self, effect: effects.Publish) -> Job:
        vector = self.weights.own() if effect.ref == OWN else self.weights.refs.get(effect.ref)
        spec, codec = self._trainer.vector.spec, effect.codec or self._codec
        base = None if effect.base is None else packing.DeltaBase(effect.base, self.weights.base(effect.base))
        extras = None if effect.ranges else self.weights.extras.of(effect.ref)
        event = self._side_stream.now()  # last: the base may just have been decoded on the device

        def write() -> Outcome:
            parts: Iterable[Buffer]
            if self.weights.is_streamed(effect):
                parts = packing.stream(vector, spec, effect.ranges)
            else:
                with self._side_stream.after(event):
                    parts = packing.encode(
                        vector, spec, codec, base, effect.ranges, sparse=self._codec == AUTO
                    )
            tail = [] if extras is None else [self._trainer.vector.extras.encode(extras)]
            return inputs.Published(effect.tag, *self._blobs.put(chain(parts, tail)))

        return lambda: _or_failed(effect, write)

    def _checkpoint(self, effect: effects.Checkpoint) -> Job:
        started, trainer, self._memory = self._clock(), self._trainer, effect.memory
        live, numbers = trainer.state(copies=False) if isinstance(trainer, Trainer) else trainer.state()
        fixed = self._saved_slots() | {
            name: torch.from_numpy(array) for name, array in self.shared.state().items()
        }
        facts = CheckpointInfo(self._fingerprint, trainer.step, trainer.lr_scale, effect.memory, numbers)
        with doing("saving a checkpoint"):
            finish = self._checkpoints.begin(CheckpointState(facts, live | fixed), live.keys())
        event = self._side_stream.now()

        def write() -> Outcome:
            with self._side_stream.after(event):
                finish()
            return inputs.Saved(facts.step, self._clock() - started)

        return lambda: _or_failed(effect, write)

    def _saved_slots(self) -> dict[str, Tensor]:
        slots = self.weights.refs.slots
        unsaved = SNAPSHOT, ANCHOR, MIXED, SOLVED
        saved = {f"{_SLOT}{name}": one for name, one in slots.items() if name not in unsaved}
        for name, extras in self.weights.extras.slots.items():
            if name not in unsaved:
                saved[f"{_SLOT_EXTRAS}{name}"] = torch.frombuffer(bytearray(save(extras)), dtype=torch.uint8)
        if CHOSEN in slots:
            saved[_MERIT] = torch.tensor(self._best_merit, dtype=torch.float64)
        return saved

    def _resume(self, state: CheckpointState) -> None:
        trainer = self._trainer
        with self._randomness.borrowed():
            trainer.restore(state.tensors, state.facts.numbers)
        trainer.step, trainer.lr_scale = state.facts.step, state.facts.lr_scale
        self._memory = state.facts.memory
        self._best_merit = float(state.tensors.get(_MERIT, -math.inf))
        for name in state.tensors:
            if name.startswith(_SLOT):
                slot = Slot(Ref(name.removeprefix(_SLOT)))
                self.weights.refs.put(slot, state.tensors[name].to(self.weights.home))
            elif name.startswith(_SLOT_EXTRAS):
                slot = Slot(Ref(name.removeprefix(_SLOT_EXTRAS)))
                self.weights.extras.put(slot, load(state.tensors[name].numpy().tobytes()))


def _or_failed[T](effect: TrainerEffect, act: Callable[[], T]) -> T | inputs.LearnFailed:
    """Call `act`, turning an expected error into a `LearnFailed` reply."""
    try:
        return act()
    except P2PTrainError as error:
        tag: str = getattr(effect, "tag", type(effect).__name__.lower())
        return inputs.LearnFailed(tag, error.message)
