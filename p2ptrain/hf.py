"""The transformers callback: `Trainer(..., callbacks=[p2ptrain.hf.Swarm("name")])`."""

import inspect
from typing import Any

from p2ptrain.callbacks import SwarmCallback
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.seeds import derive_seed

transformers = require("transformers")
TrainerCallback: Any = transformers.TrainerCallback


class Swarm(SwarmCallback, TrainerCallback):  # type: ignore[misc]  # the library is optional
    """Validates on the trainer's evaluation set, logs `swarm/…` and saves the result in `output_dir`.

    See `SwarmCallback` for the arguments.
    """

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        trainer = self._trainer = _calling_trainer()
        handler = trainer.callback_handler
        # Run first, so that TensorBoard, W&B and others see what `on_log` adds.
        handler.callbacks = [self, *(one for one in handler.callbacks if one is not self)]
        data, loader = trainer.eval_dataset, None
        if data is not None:
            loader = trainer.get_eval_dataloader(next(iter(data)) if isinstance(data, dict) else None)
        attached = self._join(
            trainer.model,
            args.world_size,
            getattr(loader, "base_dataloader", loader),  # accelerate's wrapper must be read to its end
            lambda batch: trainer.prediction_step(trainer.model, dict(batch), prediction_loss_only=True)[0],
            optimizer=getattr(trainer.optimizer, "optimizer", trainer.optimizer),
            tokenizer=trainer.processing_class or getattr(trainer.data_collator, "tokenizer", None),
            defaults={"steps": state.max_steps},
        )
        self._catch_up([trainer.lr_scheduler], state.global_step)
        sampler = getattr(given["train_dataloader"], "get_sampler", lambda: None)()
        ahead = attached.steps - state.global_step
        if hasattr(sampler, "initial_seed") and (attached.slot or ahead):  # each member needs its own order
            sampler.initial_seed = derive_seed("data", args.seed, attached.slot, ahead) % 2**32  # type: ignore[union-attr]

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Serve the swarm, and agree on the result before the last evaluation and checkpoint."""
        if self.attached is not None and self._step(args.train_batch_size * args.gradient_accumulation_steps):
            control.should_training_stop = True
            self.on_train_end(args, state, control)

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, float], **_: Any) -> None:
        if "loss" in logs:
            metrics = self._metrics()
            logs.update(metrics)
            state.log_history[-1].update(metrics)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.attached is not None:
            self._finish()
            self._trainer.save_model(_internal_call=True)  # without it, `push_to_hub` would upload here
            self._report_saved(args.output_dir)


def _calling_trainer() -> Any:
    """Find the trainer on the stack: callbacks receive neither it nor, at first, its evaluation set."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(frame.f_locals.get("self"), transformers.Trainer):
            return frame.f_locals["self"]
        frame = frame.f_back
    raise ConfigError("p2ptrain.hf.Swarm only works in a transformers.Trainer", "use `p2ptrain.attach`")
