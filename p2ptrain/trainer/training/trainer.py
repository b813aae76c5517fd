"""The training step, which depends only on the weights, the optimiser's state and the position."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn

from p2ptrain.coordination import averaging_rule
from p2ptrain.protocol import editions
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.types import Ranges
from p2ptrain.trainer import recipe as recipes
from p2ptrain.trainer.activity import doing, slowed
from p2ptrain.trainer.data.assigned import assigned_data
from p2ptrain.trainer.data.loader import PREFETCH_MAX, Selection
from p2ptrain.trainer.device import CapturedGradient, FindGradient
from p2ptrain.trainer.layers import LayerChain, model_input
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.room import room_for
from p2ptrain.trainer.seeds import Randomness, derive_seed, start_of
from p2ptrain.trainer.task import Task, is_built_in
from p2ptrain.trainer.training import gradients, learning_rate, slow_momentum
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.training.auxiliary_heads import PREFIX, LayerwiseState, strip_prefix
from p2ptrain.trainer.training.data_parallel import DeviceGroup, Patch, ReplicaStep
from p2ptrain.trainer.training.decoder import Decoder
from p2ptrain.trainer.training.lean import HALVES_FROM, LeanWeights
from p2ptrain.trainer.training.micro_batches import (
    EXAMPLES_MIN,
    MicroBatches,
    explain_batch_norm_error,
    split_batch,
)
from p2ptrain.trainer.training.muon import Muon
from p2ptrain.trainer.training.optimizer import Number, TrainingState
from p2ptrain.trainer.training.precision import LossScale, compute_mode
from p2ptrain.trainer.training.quick_rows import quickened
from p2ptrain.trainer.training.statistics import Statistics
from p2ptrain.trainer.training.step_rules import Guidance, LayerRule, StepRule
from p2ptrain.trainer.weights.evaluate import evaluating
from p2ptrain.trainer.weights.vector import Vector

PREFETCH_STEPS = 2
"""Batches to prefetch, so that the next can make up for a slow one (guess)."""

_PREFETCHED = PREFETCH_MAX // 2
"""Micro-batches that are loaded ahead. A longer step asks for one more whenever it takes one."""

LARGE = 10**7
"""The parameter count from which a model benefits from every CPU thread (guess)."""

CLOSE = 0.02
"""Relative tolerance for a captured gradient, which allows for bf16 rounding (guess)."""

SURPLUS = "surplus"
"""Names the examples taken beyond step × batch size in the saved state. It is left out while it is 0."""


class StepAbandonedError(Exception):
    """A step was given up between two micro-batches. Nothing has changed."""


class Trainer:
    """Holds the model, its optimiser and its position in the data.

    Any method may use torch's generators, so borrow `randomness` first.

    Attributes:
        net: the model, left in training mode.
        find_gradient: accumulates a prepared batch's gradient, possibly through a CUDA graph.
        assigned: finds other members' examples; None if that is impossible.
        batch_size: the task's examples per step. A `Train` may ask for another number.
        data_examples, data_start: see `TrainerReady`.
        is_halting: whether the user is waiting for training to stop, which ends a long step early.
        check: gets the number of micro-batches before each gradient; see `step_check.py`.
        context: a language model's tokens per example; 0 if not known.
        step: optimiser steps this node has taken in total.
        lr_scale: multiplies the task's learning rate.
        request: the latest `Train`, which says how to scale the steps.
        signal: the gradients' signal share, measured while a gain is set.
    """

    _optimizer: Any = None

    def __init__(
        self,
        task: Task,
        cfg: Any,
        setup: Setup,
        device: torch.device,
        randomness: Randomness,
        examples: Selection,
        notify: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._task, self._cfg, self._setup = task, cfg, setup
        self.randomness = randomness
        self._examples = examples
        self._recipe = recipes.of(task, cfg)
        size = self._recipe.batch_size
        self._order = examples.batch_order(size, setup.seed, setup.slot)
        self.batch_size, self.epoch_steps = self._order.batch_size, self._order.epoch_steps
        self.data_examples = len(examples) if setup.divides_data else 0
        self.data_start = start_of(setup.slot, self.data_examples)
        is_own = task.inspect is not None and getattr(cfg, "data", "own") == "own"
        self.assigned = None if is_own else assigned_data(examples, setup.seed, size)
        randomness.reseed(derive_seed("start", setup.seed))
        with doing("building the model"), room_for(device, setup):
            self.net, self.vector = self._build(device)
        self.compute_mode = compute_mode(device, self.net, setup.precision)
        self.accumulation = MicroBatches(
            self._recipe.accumulate, self._order.batch_size, self.net, device, notify
        )
        self.find_gradient: FindGradient = self.add_gradient
        self.accumulation.release = self.drop_graph
        self.accumulation.economise = self._economise
        self.decoder = Decoder(self.net)
        self.lean = LeanWeights(self.net)
        self._statistics = Statistics(self.net)
        self.check: Callable[[int], None] = lambda _: None
        self.notify = notify
        self._scale = LossScale(self.compute_mode, notify)
        mean_tokens = getattr(cfg, "example_tokens", 0)
        self.lengths_vary = bool(mean_tokens)
        self.context: int = (mean_tokens or getattr(cfg, "context", 0)) if self.decoder.layers else 0
        self.accumulation.start_small(self.context)
        self.group = DeviceGroup()
        self.is_halting: Callable[[], bool] = lambda: False
        self.after_micro_batch: Callable[[], None] = lambda: None
        self.step = self._surplus = 0
        self.lr_scale = 1.0
        self.request = Train(0)
        self.signal = gradients.GradientSignal()
        self._version = -1
        self.blocks = LayerwiseState(
            lambda: self.chain,
            lambda borders: optimizers.build(task, cfg, self.net, self.vector, borders),
            device,
            lambda span: randomness.reseed(derive_seed("head", setup.seed, *span)),
        )
        self._rule = StepRule(self.vector)
        self.reset_optimizer()

    def _build(self, device: torch.device) -> tuple[nn.Module, Vector]:
        net = self._task.model(self._cfg).to(device)
        net.train()  # which may freeze parameters
        return net, vector_of(net, self._setup, gradients=True)

    def _build_optimizer(self) -> torch.optim.Optimizer:
        return optimizers.build(self._task, self._cfg, self.net, self.vector, is_lean=self._suits_lean)

    def _restore_optimizer(self, tensors: Mapping[str, Tensor], scalars: dict[str, Number]) -> None:
        optimizers.restore(self._optimizer, tensors, scalars)

    def whole_model(self) -> AbstractContextManager[None]:
        """Let `net` be called without gradients, even if it is split."""
        return nullcontext()

    @property
    def evaluated_max(self) -> int:
        """The most examples to evaluate at once; 0 for any number."""
        return 0

    @cached_property
    def chain(self) -> LayerChain:
        net_input = self.model_input(self.prepared(EXAMPLES_MIN))
        closed = "" if net_input is not None else "its loss does not call it with a single tensor"
        return LayerChain(self.net, self.vector.spec, net_input, closed)

    @property
    def layers(self) -> tuple[Layer, ...]:
        return self.chain.layers if self._setup.costs else self.chain.counted

    @property
    def is_muon(self) -> bool:
        return type(self._optimizer) is Muon

    @property
    def _suits_lean(self) -> bool:
        """A CPU in float32 gains nothing from the lean step, and whoever asks for `f32` wants every bit."""
        mode = self.compute_mode
        is_exact = mode.dtype == torch.float32 and (
            mode.device.type == "cpu" or self._setup.precision == "f32"
        )
        return bool(self.decoder.layers) and not (is_exact or self._setup.split)

    @property
    def is_lean(self) -> bool:
        """Whether steps go through `lean.py`."""
        return self._suits_lean and self.lean.is_enabled and not isinstance(self._rule, LayerRule)

    @property
    def is_large(self) -> bool:
        return sum(one.numel() for one in self.net.parameters()) >= LARGE

    @property
    def samples(self) -> int:
        """The examples trained on so far."""
        return self.step * self.batch_size + self._surplus

    @property
    def _position(self) -> int:
        """The position of the next example in this member's order."""
        return self.samples + self.request.skip

    @property
    def _size(self) -> int:
        """The examples in the next step."""
        asked = self.request.batch
        return max(asked, self.accumulation.least(self.group.size)) if asked else self.batch_size

    def _positions(self, ahead: int = 0) -> Tensor:
        size = self._size
        return self._order.run(self._position + ahead * size, size)

    @property
    def has_batch(self) -> bool:
        """Whether the next step can start without waiting for a download."""
        return self._examples.is_loaded(self._positions)

    def guide(self, guidance: Guidance | None) -> None:
        """Set the step rule. Raises WeightsError, changing nothing, if it is unsupported."""
        if guidance is not None and self.group.size > 1:
            raise WeightsError(
                "training on several devices supports only plain gradient steps",
                "name one device as `device` under [training]",
            )
        if guidance is not None and guidance.local:
            self.compute_mode.fp16 = False  # the gradient of a head is not unscaled
        if guidance is None or guidance.layers is None:
            self._rule = StepRule(self.vector, guidance)
        else:
            self._rule = LayerRule(
                self.vector, guidance, self.net, self.chain, self.blocks, self._recipe.clip
            )

    def take_step(self) -> Tensor:
        """Train on one batch and return its mean loss as a scalar on the device."""
        rule = self._rule
        if self.is_lean and not self._optimizer.state:
            self._free_gpu_memory()
            optimizers.allocate_state(self._optimizer)
        if self.group.size > 1:
            self._start_replicas()
        with rule.applied():
            loss = self.accumulation.run_with_retry(self._find_gradient)
            while not self.group.reduce(self.vector.gradient, loss):
                loss = self.accumulation.run_with_retry(self._find_gradient)
        self.vector.settle()
        rule.add_pull()
        self._use_gradient(rule.step if isinstance(rule, LayerRule) else self.use_optimizer)
        rule.add_shift()
        self._version = self.vector.flat._version
        self.vector.patched.clear()
        return loss

    def recompute(self) -> bool:
        """Keep fewer activations from now on. Return False if that is not possible."""
        if self.decoder.recomputes or not self.decoder.layers:
            return False
        self.decoder.recomputes = True
        self.notify("activations are computed twice to save memory, which makes steps about a third slower")
        return True

    def _economise(self) -> bool:
        """Trade speed for memory in the next way that is left. Return False if there is none."""
        can_leave = self.compute_mode.device.type == "cuda" and optimizers.has_small_state(self._optimizer)
        if self.has_state_in_ram or not can_leave:
            return self.recompute()
        self.has_state_in_ram = True
        self.notify("the optimiser's state is kept in RAM to save the GPU's memory")
        return True

    @property
    def has_state_in_ram(self) -> bool:
        """Whether a GPU has left the optimiser's state to the RAM. It stays there if the GPU has no room."""
        return optimizers.has_small_state(self._optimizer) and self._optimizer.is_in_ram

    @has_state_in_ram.setter
    def has_state_in_ram(self, is_in_ram: bool) -> None:
        if optimizers.has_small_state(self._optimizer):
            self._free_gpu_memory()
            self._optimizer.move(to_ram=is_in_ram)

    def _free_gpu_memory(self) -> None:
        """Give cached GPU memory back.

        What is allocated next then gets memory of its own, and pins no large block that torch has kept.
        """
        if self.compute_mode.device.type == "cuda":
            torch.cuda.empty_cache()

    def stop_compiling(self, reason: str) -> None:
        """Run the layers uncompiled, and tell the user why."""
        self.decoder.is_compiled = False
        if self.compute_mode.device.type == "cuda":  # other devices gain little from it
            slowed["compiler"] = f"the model runs uncompiled: {reason}"
        self.notify(f"the model is not compiled: {reason}")

    def _start_replicas(self) -> None:
        mode, patched = self.compute_mode, self.vector.patched
        has_changed = self.vector.flat._version != self._version + sum(patched.values())
        if not has_changed:
            for count, fragment in patched:
                self.group.patch(Patch(count, fragment), self.vector.flat[: self.vector.spec.trainable])
        step = ReplicaStep(
            self.step,
            self.lr_scale,
            self.request,
            self._examples.round,
            mode.bf16,
            mode.channels_last,
            self.accumulation.count,
            self.decoder.recomputes,
        )
        self.group.begin(step, partial(self.state, copies=False) if has_changed else None)

    def _use_gradient(self, step: Callable[[float], None]) -> None:
        """Clip the gradient and call `step` with the learning rate factor."""
        if self.request.gain is not None:
            self.signal.see(self.vector.gradient)
        is_whole = step == self.use_optimizer
        if self._recipe.clip and is_whole and optimizers.has_small_state(self._optimizer):
            self._optimizer.clipping = gradients.clipping_factor(self.vector.gradient, self._recipe.clip)
        elif self._recipe.clip:
            gradients.clip(self.vector.gradient, self._recipe.clip)
        with quickened(self.net):
            step(self.lr_scale * self._rate_factor())
        self._surplus += self._size - self.batch_size
        self.step += 1
        self._prefetch()

    def _rate_factor(self) -> float:
        discarded = self.request.discarded
        when = max(0, self.step - discarded), max(0, self._setup.steps - discarded), self.request.ahead
        members = self.request.members
        if not editions.of_config(self._cfg).has_group_schedule:
            return learning_rate.schedule_factor(self._recipe, *when, members)
        return learning_rate.schedule_factor(self._recipe, *when) * learning_rate.group_factor(*when, members)

    # -- steps driven by a pipeline stage ------------------------------------------------------------

    def begin_step(self) -> None:
        self.compute_mode.fp16 = False  # all stages would have to agree on a loss scale
        self.randomness.reseed(derive_seed("step", self._setup.peer_seed, self.step))
        self.vector.gradient.zero_()

    def micro_batches(self, count: int) -> list[tuple[Any, float]]:
        """Return this step's batch as at most `count` prepared micro-batches with their weights."""
        positions = self._positions()
        return [
            (self._prepared(piece), len(piece) / len(positions))
            for piece in split_batch(positions, self.accumulation.at_most(count))
        ]

    def prepared(self, count: int) -> Any:
        """Return the first `count` examples as a prepared batch."""
        return self._prepared(slice(count))

    def model_input(self, batch: Any) -> Tensor | None:
        """Return the model's input for a prepared batch, or None if it is not a single tensor."""
        return model_input(self._task.loss, self.net, batch)

    def end_step(self, trained: Ranges) -> None:
        """Update the whole layers in `trained`. Clipping sees only their gradient."""
        self.vector.settle()
        self._use_gradient(lambda rate: self.blocks.step(trained, rate))
        self._version = self.vector.flat._version

    def _prepared(self, positions: Any) -> Any:
        return self._task.prepared(self._cfg, self._examples.take(positions), True)

    # -- state and gradients -----------------------------------------------------------------------

    def restart(self, seed: int) -> None:
        """Reinitialise the model from `seed`. All peers get the same weights, up to rounding."""
        if self.has_state_in_ram:  # the new model needs that room
            self._optimizer.state.clear()
        self.vector.restore(self._drawn(seed).state(copies=False))
        self.reset_optimizer()
        self.blocks.forget()

    def draw(self, seed: int) -> Tensor:
        """Return the initial weights for `seed` without changing the model."""
        return self._drawn(seed).flat

    def _drawn(self, seed: int) -> Vector:
        return vector_of(self.new_model(seed), self._setup)

    def new_model(self, seed: int | None = None) -> nn.Module:
        """Build another model on the CPU, by default with the swarm's initial weights."""
        self.randomness.reseed(derive_seed("start", self._setup.seed if seed is None else seed))
        return self._task.model(self._cfg)

    def reset_optimizer(self) -> None:
        was_in_ram = self.has_state_in_ram
        self._optimizer = self._build_optimizer()
        if was_in_ram:
            self.has_state_in_ram = True
        self._rates = optimizers.rates(self._optimizer)
        self._slow = slow_momentum.SlowMomentum(self.vector.flat[: self.vector.spec.trainable])
        self.blocks.reset_optimizer()

    def use_optimizer(self, rate: float) -> None:
        """Update all weights. `rate` scales the learning rate."""
        if type(self._optimizer) is Muon:  # fp16 has too little range for it
            self._optimizer.dtype = torch.bfloat16 if self.compute_mode.bf16 else torch.float32
        if self.request.members:
            return learning_rate.take_inner_step(self._optimizer, self._rates, rate)
        gain = self.request.gain or 1.0
        if self.request.is_proportional and type(self._optimizer) is torch.optim.Adam:
            return learning_rate.take_proportional_step(self._optimizer, self._rates, rate, gain)
        if self.vector.is_mostly_frozen:
            rate, gain = rate * min(gain, averaging_rule.TUNING_GAIN_MAX), 1.0
        with self._slow.added(gain if self.is_muon else 1.0, self.request.apart):
            learning_rate.take_step(self._optimizer, self._rates, rate, gain, is_late=self.request.is_late)

    def state(self, *, copies: bool = True) -> TrainingState:
        """Return the training state, on the device. Without `copies` it holds until the weights change."""
        saved, scalars = optimizers.state(self._optimizer, copies=copies)
        tensors, plain = self.blocks.state()
        tensors |= self.vector.state(copies=copies) | self._slow.state(copies=copies)
        tensors |= {f"optimizer/{name}": tensor for name, tensor in saved.items()}
        if self._surplus:
            tensors[SURPLUS] = torch.tensor(self._surplus)
        return tensors, scalars | plain

    def restore(self, tensors: Mapping[str, Tensor], scalars: dict[str, Number]) -> None:
        """Load what `state` returned. The caller sets `step` and `lr_scale`."""
        self.vector.restore(tensors)
        self._slow.restore(tensors)
        self._surplus = int(tensors.get(SURPLUS, 0))
        own = {name: number for name, number in scalars.items() if not name.startswith(PREFIX)}
        self._restore_optimizer(strip_prefix("optimizer/", tensors), own)
        self.blocks.restore(tensors, scalars)

    def capture(self) -> None:
        """Switch to a CUDA graph. Raises RuntimeError if capture fails or would give wrong results."""
        eager = self.find_gradient = self.add_gradient
        expected = self._find_gradient(1).clone(), self.vector.gradient.clone()
        if self.vector.settle():
            raise RuntimeError("the model replaces its own tensors")
        batch = self._prepared(self._positions(1))
        drawn = torch.default_generator.get_state()
        eager(batch)
        if not torch.equal(drawn, torch.default_generator.get_state()):
            raise RuntimeError("the task draws random numbers on the CPU")
        self.find_gradient = CapturedGradient(eager, batch)
        loss = self._find_gradient(1)
        if not _close(loss, expected[0]) or not _close(self.vector.gradient, expected[1]):
            self.find_gradient = eager
            raise RuntimeError("the graph gives different results")

    def drop_graph(self) -> None:
        """Return to eager execution and free the graph's memory."""
        self.find_gradient = self.add_gradient

    def _prefetch(self) -> None:
        """Prefetch the next batches while the device works on this one."""
        if not self._examples.prefetches:
            return
        steps = [self.next_micro_batches(self.accumulation.count, ahead) for ahead in range(PREFETCH_STEPS)]
        for piece in [piece for step in steps for piece in step][:_PREFETCHED]:
            self._examples.prefetch(piece)

    def next_micro_batches(self, count: int, ahead: int = 0) -> tuple[Tensor, ...]:
        """Return the positions of this device's examples in the next step, or so many steps after it."""
        positions = self._positions(ahead)
        return self.accumulation.split(self.group.share(positions), count, len(positions))

    def _find_gradient(self, count: int) -> Tensor:
        """Compute this step's gradient in `count` micro-batches and return the mean loss."""
        if self._statistics.freeze(self.request.freezes_statistics):
            self.drop_graph()
        is_whole_model = self._rule.net is None
        if is_whole_model:
            self.lean.halves = self.is_lean and len(self.next_micro_batches(count)) >= HALVES_FROM
            self.check(count)

        def find() -> Tensor:
            with self._fast() if is_whole_model else nullcontext():
                return self._sum_gradients(count)

        return self._scale.unscaled(find, self.vector.gradient)

    @contextmanager
    def _fast(self, *, compiles: bool = True, is_plain: bool = False) -> Iterator[None]:
        lean = (
            self.lean.applied(self.compute_mode.dtype, is_plain=is_plain) if self.is_lean else nullcontext()
        )
        # Uncompiled layers keep more activations than compiled ones, for which there may be no room.
        recomputes = is_plain or (self.decoder.is_compiled and not compiles)
        with lean, self.decoder.applied(compiles=compiles and not is_plain, recomputes=recomputes):
            yield

    def _sum_gradients(self, count: int) -> Tensor:
        self.randomness.reseed(derive_seed("step", self._setup.peer_seed, self.step, *self.group.salt))
        self.vector.gradient.zero_()
        self._rule.zero_grad()
        positions = self._positions()
        share = self.group.share(positions)
        if len(share) == 0:
            return self.vector.flat.new_zeros(())
        losses, parts = [], self.accumulation.split(share, count, len(positions))
        is_graph = isinstance(self.find_gradient, CapturedGradient) and self._rule.net is None
        if is_graph and len(parts) > 1 and len(share) == len(parts) * self.batch_size:
            return self._replay(parts, self.batch_size / len(positions))
        if len(parts[0]) == len(positions) and self._rule.net is None:
            return self.find_gradient(self._prepared(parts[0]))
        with doing(f"step {self.step + 1:,}", len(parts)) as activity:
            for activity.done, piece in enumerate(parts):
                if self.group.size == 1 and self.is_halting() and activity.is_long:
                    raise StepAbandonedError
                if activity.done + _PREFETCHED < len(parts):
                    self._examples.prefetch(parts[activity.done + _PREFETCHED])
                weight = len(piece) / len(positions)
                losses.append(self.add_gradient(self._prepared(piece), weight, self._rule.net))
                self.after_micro_batch()
        return torch.stack(losses).sum()

    def _replay(self, parts: tuple[Tensor, ...], weight: float) -> Tensor:
        """Run the graph on several batches of its own size. It knows no weight, so the sum is scaled."""
        loss = torch.stack([self.find_gradient(self._prepared(piece)) for piece in parts]).sum()
        self.vector.gradient.mul_(weight)
        return loss * weight

    def add_gradient(self, batch: Any, weight: float = 1.0, net: nn.Module | None = None) -> Tensor:
        """Backpropagate a prepared batch's weighted loss and return it. `net` replaces the model."""
        loss = self.mean_loss(batch, self.net if net is None else net)
        loss = loss if weight == 1.0 else loss * weight
        (loss * self._scale.factor if self.compute_mode.fp16 else loss).backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    def coming(self, count: int) -> list[Any]:
        """Return the next examples, each as a batch of its own, without moving on."""
        return [
            self._examples.take(one) for one in split_batch(self._order.run(self._position, count), count)
        ]

    def coming_batches(self, *sizes: int) -> list[Any]:
        """Return prepared batches that all begin with the next example, without moving on."""
        return [self._prepared(self._order.run(self._position, size)) for size in sizes]

    def trial_pass(self, batches: list[Any], *, is_plain: bool) -> Tensor:
        """Fill the gradient from prepared batches, always with the same dropout, and return their mean loss.

        The plain pass is torch's own. It computes activations twice, so it fits wherever the fast one does.
        """

        def find() -> Tensor:
            self.randomness.reseed(derive_seed("trial", self.step))
            self.vector.gradient.zero_()
            with self._fast(is_plain=is_plain):
                return torch.stack([self.add_gradient(one, 1 / len(batches)) for one in batches]).sum()

        self._free_gpu_memory()
        self.decoder.is_warm = False
        return self._scale.unscaled(find, self.vector.gradient)

    def gradient_of(self, batch: Any) -> Tensor:
        """Return a batch's gradient until the next step. Evaluation mode keeps the buffers unchanged."""

        def find() -> Tensor:
            self.vector.gradient.zero_()
            with self._fast(compiles=False):
                return self.add_gradient(self._task.prepared(self._cfg, batch, False))

        self.lean.halves = False
        with evaluating(self.net), torch.enable_grad():
            self._scale.unscaled(find, self.vector.gradient)
        self.vector.settle()
        return self.vector.gradient

    def mean_loss(self, batch: Any, net: nn.Module) -> Tensor:
        """Return the task's mean loss for `net` on a prepared batch."""
        with explain_batch_norm_error():
            result = self.compute_mode.apply(self._task.loss, net, batch)
        loss: Tensor = result[0] if isinstance(result, tuple) else result
        return loss.mean() if loss.ndim else loss


def vector_of(net: nn.Module, setup: Setup, *, gradients: bool = False) -> Vector:
    """Return the vector of a task's model."""
    is_foreign = not is_built_in(setup.task)
    return Vector(net, gradients=gradients, with_frozen=setup.holds_frozen, is_foreign=is_foreign)


def _close(ours: Tensor, theirs: Tensor) -> bool:
    """Return whether two results differ only by rounding, in any precision."""
    distance = torch.linalg.vector_norm(ours - theirs)
    return float(distance) <= CLOSE * max(float(torch.linalg.vector_norm(theirs)), 1e-12)
