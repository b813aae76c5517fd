"""Builds a plan's model, and times its step on this computer."""

from typing import Any

from msgspec.structs import replace

from p2ptrain.planning import timing
from p2ptrain.planning.hardware import Hardware
from p2ptrain.protocol.manifest import SHARED, Manifest, Plan
from p2ptrain.protocol.types import Seconds
from p2ptrain.system.allocator import keep_freed_memory
from p2ptrain.trainer import device
from p2ptrain.trainer.learner import parts_of_task
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import user_code
from p2ptrain.trainer.training.autotune import tune
from p2ptrain.trainer.training.precision import fastest_precision
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.training.tuner import Tuner

TRIAL_S: Seconds = 0.4
"""Steps are timed for this long, after the first."""

TUNED_MAX_S: Seconds = 2.0
"""With a longer step, tuning would take a minute."""

TRIAL_STEP_MAX_S: Seconds = 10.0
"""A model whose step is expected to take longer is not built just to be timed."""

TUNING_SHARE = 0.4
"""The share of a GPU's peak that a model reaches whose step cannot be counted (guess)."""


class _TimedTrainer(Trainer):
    """Repeats one window of an own text. A run tokenises that text once, and only shards at each step."""

    _batches: dict[int, Any] | None = None

    def _prepared(self, positions: Any) -> Any:
        if self.lengths_vary or self._setup.task != "text" or self._cfg.data == SHARED:
            return super()._prepared(positions)
        self._batches = self._batches or {}
        if (count := len(positions)) not in self._batches:
            self._batches[count] = super()._prepared(positions[:1].repeat(count))
        return self._batches[count]


def rough_step_s(values: int, manifest: Manifest, hardware: Hardware) -> Seconds:
    return 6 * values * manifest.step_tokens / (TUNING_SHARE * hardware.flops)


def trial(manifest: Manifest, hardware: Hardware, local: Setup) -> Plan:
    """Build the model, and time its steps as a trainer would take them if the hardware is at hand."""
    setup = replace(local, task=manifest.task, task_config=manifest.task_config, seed=manifest.seed)
    if not hardware.is_here:  # this computer's GPU may be a smaller one, or in use
        setup = replace(setup, device="cpu")
    keep_freed_memory()  # as a trainer does
    with user_code("the task cannot be trained"):
        parts = parts_of_task(setup, _TimedTrainer)
        trainer, name, step_s = parts.trainer, hardware.name, hardware.given_step_s
        assert isinstance(trainer, Trainer)
        if step_s is None and hardware.is_here:
            with parts.randomness.borrowed():
                step_s, name = _time_steps(trainer, setup), device.describe(parts.device)
    values = sum(one.numel() for one in trainer.net.parameters())
    step_s = step_s or rough_step_s(values, manifest, hardware)
    step_bytes = int(manifest.task_config.get("data_bytes") or 0) / trainer.epoch_steps
    return Plan(parameters=trainer.vector.spec.count, device=name, step_s=step_s, step_bytes=step_bytes)


def _time_steps(trainer: Trainer, setup: Setup) -> Seconds:
    def step() -> None:
        float(trainer.take_step())  # reading the loss waits for a GPU

    if trainer.decoder.layers:  # as its tuner begins
        trainer.compute_mode.bf16 |= (
            setup.precision == "auto" and fastest_precision(trainer.compute_mode.device) == "bf16"
        )
    target, first = trainer.compute_mode.device, timing.measure(step)
    if first.wall_s > 3 * TRIAL_STEP_MAX_S:
        return timing.when_idle(first, step, target)
    if first.wall_s <= TUNED_MAX_S:
        _tune(trainer, replace(setup, compile=False))
    return timing.when_idle(timing.measure(step, TRIAL_S), step, target)


def _tune(trainer: Trainer, setup: Setup) -> None:
    if not trainer.decoder.layers:
        tune(trainer, setup).finish()
    # On a CPU, the tuner's choices matter only under a limit on the memory.
    elif trainer.compute_mode.device.type != "cpu" or setup.memory:
        tuner = Tuner(trainer, setup)
        while not tuner.is_settled:
            tuner.take_step()
