"""The Lightning callback: `L.Trainer(callbacks=[p2ptrain.lightning.Swarm("name")])`."""

import math
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2ptrain.attached.callbacks import SwarmCallback
from p2ptrain.attached.lightning_validation import Validation
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.weights import packing

_uses_old_name = "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules
Callback: Any = require("pytorch_lightning" if _uses_old_name else "lightning.pytorch").Callback


class Swarm(SwarmCallback, Callback):  # type: ignore[misc]  # the library is optional
    """Validates with `validation_step`, logs `membership/…` and saves `swarm.ckpt` with the checkpoints.

    See `SwarmCallback` for the arguments.
    """

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        """Run after the callbacks that change weights, such as an average, but before checkpoints."""
        savers, self.agreed = trainer.checkpoint_callbacks, False
        trainer.callbacks = [*(one for one in trainer.callbacks if one not in (self, *savers)), self, *savers]

    def on_train_start(self, trainer: Any, module: Any) -> None:
        loaders, steps = trainer.val_dataloaders, trainer.estimated_stepping_batches
        loaders = list(loaders.values()) if isinstance(loaders, Mapping) else loaders
        self._steps = int(steps) if 0 < steps < math.inf else 0
        self._seen = self._progress(trainer, module)
        validation = Validation(trainer, module)
        attached = self._join(
            module,
            self._seen,
            self._steps,
            loaders[0] if isinstance(loaders, list | tuple) and loaders else loaders,
            validation.loss,
            validation.running,
            optimizer=trainer.optimizers[0] if len(trainer.optimizers) == 1 else None,
        )
        schedules = [one for one in trainer.lr_scheduler_configs if not one.reduce_on_plateau]
        self._catch_up([one.scheduler for one in schedules if one.interval == "step"], self._seen)
        self._sharded = None
        if attached.slot:
            self._shard(trainer)
            iter(trainer.fit_loop._data_fetcher)  # the first epoch's iterator exists already

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        self._shard(trainer)  # the loaders may have been built anew

    def _shard(self, trainer: Any) -> None:
        if self.attached is not None and (combined := trainer.fit_loop._combined_loader) is not self._sharded:
            self._sharded = combined
            for loader in combined.flattened:
                self.attached.shard(loader, trainer.accumulate_grad_batches)

    def _progress(self, trainer: Any, module: Any) -> int:
        """`global_step` counts every optimiser's steps, and `max_steps` limits it. Epochs count batches."""
        if module.automatic_optimization:
            return int(trainer.global_step)
        batches = trainer.fit_loop.epoch_loop.batch_progress.total.processed
        by_steps = trainer.global_step * self._steps // trainer.max_steps if trainer.max_steps > 0 else 0
        return int(by_steps if self._steps == trainer.max_steps else max(by_steps, batches))

    def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
        if self.attached is None or self._progress(trainer, module) == self._seen:  # gradients accumulate
            return
        self._seen, every = self._progress(trainer, module), trainer.log_every_n_steps
        if trainer.loggers and every and self._seen % every == 0 and (metrics := self._metrics()):
            for one in trainer.loggers:
                one.log_metrics(metrics, step=self._seen - 1)
        size = getattr(trainer.train_dataloader, "batch_size", None) or 1
        if self._step(self._seen, size * trainer.accumulate_grad_batches):
            trainer.should_stop = True

    def on_train_end(self, trainer: Any, module: Any) -> None:
        if self.attached is not None:
            self._finish()
            self._digest = self.agreed and _digest(module)
            folder = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
            trainer.save_checkpoint(file := Path(folder, "swarm.ckpt"))
            self._report_saved(file)

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """`WeightAveraging` has put this member's own average there, and the module's weights aside."""
        if self.agreed and "current_model_state" in checkpoint:
            checkpoint["state_dict"] = checkpoint["current_model_state"]

    def on_fit_end(self, trainer: Any, module: Any) -> None:
        """The module's own `on_train_end` runs after every callback's."""
        if self.agreed and _digest(module) != self._digest:
            self.agreed, self.disagreement = (
                False,
                "the module changed its weights after swarm.ckpt was saved",
            )
            self._say(f"not agreed: {self.disagreement}")

    def on_exception(self, *_: Any) -> None:
        self._close()


def _digest(module: Any) -> str:
    return packing.reference(one for one in module.parameters() if one.requires_grad)
