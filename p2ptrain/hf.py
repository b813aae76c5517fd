"""The transformers callback: `Trainer(..., callbacks=[p2ptrain.hf.Swarm("name")])`."""

import copy
import inspect
from functools import partial
from typing import Any

from p2ptrain.attached.callbacks import SwarmCallback
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.seeds import derive_seed

transformers = require("transformers")
TrainerCallback: Any = transformers.TrainerCallback

RUNNING_METRICS = ("_metrics", "_stored_metrics", "_total_train_tokens")
"""Where TRL's trainers collect what they log next."""


class Swarm(SwarmCallback, TrainerCallback):  # type: ignore[misc]  # the library is optional
    """Validates on the trainer's evaluation set, logs `membership/…` and saves the result in `output_dir`.

    See `SwarmCallback` for the arguments.
    """

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        trainer = self._trainer = _calling_trainer()
        handler = trainer.callback_handler
        # Others log what `on_log` adds, and may still change the weights in their `on_train_end`.
        others = [one for one in handler.callbacks if one is not self and not isinstance(one, _Last)]
        handler.callbacks = [self, *others, _Last(self)]
        if trainer.is_deepspeed_enabled:
            raise ConfigError("DeepSpeed keeps its own copy of the weights", "use one process, or DDP")
        data, loader = trainer.eval_dataset, None
        if data is not None:
            loader = trainer.get_eval_dataloader(next(iter(data)) if isinstance(data, dict) else None)
        attached = self._join(
            trainer.model,
            state.global_step,
            state.max_steps,
            getattr(loader, "base_dataloader", loader),  # accelerate's wrapper must be read to its end
            partial(_loss, trainer),
            optimizer=getattr(trainer.optimizer, "optimizer", trainer.optimizer),
            tokenizer=trainer.processing_class or getattr(trainer.data_collator, "tokenizer", None),
        )
        self._catch_up([trainer.lr_scheduler], state.global_step)
        sampler = getattr(given["train_dataloader"], "get_sampler", lambda: None)()
        if hasattr(sampler, "initial_seed") and self._ahead:  # or it would repeat the last run's batches
            sampler.initial_seed = derive_seed("data", args.seed, self._ahead) % 2**32  # type: ignore[union-attr]
        attached.shard(given["train_dataloader"], args.gradient_accumulation_steps * args.world_size)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        samples = args.train_batch_size * args.gradient_accumulation_steps
        if self.attached is not None and self._step(state.global_step, samples):
            control.should_training_stop = True

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, float], **_: Any) -> None:
        if "loss" in logs:
            metrics = self._metrics()
            logs.update(metrics)
            state.log_history[-1].update(metrics)

    def _end(self, args: Any) -> None:
        if self.attached is not None:
            self._finish()
            self._trainer.save_model(_internal_call=True)  # without it, `push_to_hub` would upload here
            self._report_saved(args.output_dir)


class _Last(TrainerCallback):  # type: ignore[misc]
    """Agrees on the weights once the trainer has loaded its best ones and all other callbacks are done."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._swarm._end(args)


def _loss(trainer: Any, batch: Any) -> Any:
    kept = {name: vars(trainer)[name] for name in RUNNING_METRICS if name in vars(trainer)}
    vars(trainer).update(copy.deepcopy(kept))
    try:
        return trainer.prediction_step(trainer.model, dict(batch), prediction_loss_only=True)[0]
    finally:
        vars(trainer).update(kept)


def _calling_trainer() -> Any:
    """Find the trainer on the stack: callbacks receive neither it nor, at first, its evaluation set."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(frame.f_locals.get("self"), transformers.Trainer):
            return frame.f_locals["self"]
        frame = frame.f_back
    raise ConfigError("p2ptrain.hf.Swarm only works in a transformers.Trainer", "use `p2ptrain.attach`")
