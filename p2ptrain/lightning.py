"""The Lightning callback: `L.Trainer(callbacks=[p2ptrain.lightning.Swarm("name")])`."""

import math
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from inspect import signature
from pathlib import Path
from typing import Any

import torch

from p2ptrain.callbacks import SwarmCallback
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.libraries import require

_uses_old_name = "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules
Callback: Any = require("pytorch_lightning" if _uses_old_name else "lightning.pytorch").Callback


class Swarm(SwarmCallback, Callback):  # type: ignore[misc]  # the library is optional
    """Validates with `validation_step`, logs `swarm/…` and saves `swarm.ckpt` with the checkpoints.

    See `SwarmCallback` for the arguments.
    """

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        """Give this member its own shuffle order, even after `seed_everything`."""
        torch.seed()

    def on_train_start(self, trainer: Any, module: Any) -> None:
        loaders, steps = trainer.val_dataloaders, trainer.estimated_stepping_batches
        loaders = list(loaders.values()) if isinstance(loaders, Mapping) else loaders
        self._join(
            module,
            trainer.world_size,
            loaders[0] if isinstance(loaders, list | tuple) and loaders else loaders,
            lambda batch: _validation_loss(trainer, module, batch),
            optimizer=trainer.optimizers[0] if len(trainer.optimizers) == 1 else None,
            defaults={"steps": int(steps) if 0 < steps < math.inf else 0},
        )
        self._seen = trainer.global_step
        schedules = [one for one in trainer.lr_scheduler_configs if not one.reduce_on_plateau]
        self._catch_up([one.scheduler for one in schedules if one.interval == "step"], self._seen)

    def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
        """Serve the swarm, and agree on the result before the last validation and checkpoint."""
        if self.attached is None or trainer.global_step == self._seen:  # gradients are being accumulated
            return
        self._seen = trainer.global_step
        if trainer.log_every_n_steps and self._seen % trainer.log_every_n_steps == 0:
            for one in trainer.loggers:
                one.log_metrics(self._metrics(), step=self._seen - 1)
        size = getattr(trainer.train_dataloader, "batch_size", None) or 1
        if self._step(size * trainer.accumulate_grad_batches):
            trainer.should_stop = True
            self.on_train_end(trainer, module)

    def on_train_end(self, trainer: Any, module: Any) -> None:
        if self.attached is not None:
            self._finish()
            folder = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
            trainer.save_checkpoint(file := Path(folder, "swarm.ckpt"))
            self._report_saved(file)

    def on_exception(self, *_: Any) -> None:
        self._close()


def _validation_loss(trainer: Any, module: Any, batch: Any) -> Any:
    """Return the loss that `validation_step` logs or, failing that, returns."""
    batch = module.on_before_batch_transfer(trainer.precision_plugin.convert_input(batch), 0)
    batch = module.on_after_batch_transfer(trainer.strategy.batch_to_device(batch), 0)
    indices = [0] * min(2, len(signature(module.validation_step).parameters) - 1)
    with _capture_logs(module) as logged, trainer.precision_plugin.val_step_context():
        result = module.validation_step(batch, *indices)
    logged |= result if isinstance(result, Mapping) else {"returned loss": result}
    for name in sorted(logged, key=lambda name: name not in ("val_loss", "val/loss", "loss")):
        if "loss" in name.lower() and isinstance(logged[name], torch.Tensor | float):
            return torch.as_tensor(logged[name])
    raise ConfigError("`validation_step` produces no loss", 'return it, or call `self.log("val_loss", loss)`')


@contextmanager
def _capture_logs(module: Any) -> Iterator[dict[str, Any]]:
    """Capture what a module logs, keeping peers' weights out of its metrics and output lists."""
    logged: dict[str, Any] = {}
    unused = [one for one in module.modules() if getattr(one, "update_count", None) == 0]
    lists = [(one, len(one)) for one in vars(module).values() if isinstance(one, list)]
    module.log = lambda name, value, *_, **__: logged.update({name: value})
    module.log_dict = lambda dictionary, *_, **__: logged.update(dictionary.items())
    try:
        yield logged
    finally:
        del module.log, module.log_dict
        for metric in unused:
            metric.reset()
        for outputs, length in lists:
            del outputs[length:]
