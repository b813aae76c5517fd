"""Validates a Lightning module for the swarm: with its hooks, and without leaving a trace in it.

The weights may be a peer's. So the callbacks' hooks, which save checkpoints and stop early, are not called.
"""

import copy
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from inspect import signature
from typing import Any

import torch

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.loop.user_loop import logger


class Validation:
    def __init__(self, trainer: Any, module: Any) -> None:
        self._trainer = trainer
        self._module = module
        self._logged: dict[str, Any] = {}
        self._index = 0
        self._has_warned = False

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surround the batches of one validation."""
        module = self._module
        self._index = 0
        with _attributes_kept(module), _metrics_kept(module), _rates_kept(self._trainer):
            module.log = lambda name, value, *_, **__: self._logged.update({name: value})
            module.log_dict = lambda dictionary, *_, **__: self._logged.update(dictionary.items())
            module.on_validation_model_eval()
            module.on_validation_start()
            module.on_validation_epoch_start()
            try:
                yield
                self._end(module.on_validation_epoch_end)
            finally:
                self._end(module.on_validation_end)
                module.on_validation_model_train()

    def loss(self, batch: Any) -> Any:
        """Return the loss that `validation_step` logs or, failing that, returns."""
        trainer, module = self._trainer, self._module
        batch = module.on_before_batch_transfer(trainer.precision_plugin.convert_input(batch), 0)
        batch = module.on_after_batch_transfer(trainer.strategy.batch_to_device(batch), 0)
        for metric in _metrics(module):  # the loss may be one, and must be this batch's alone
            metric.reset()
        self._logged.clear()
        self._call(module.on_validation_batch_start, batch)
        with trainer.precision_plugin.val_step_context():
            result = self._call(module.validation_step, batch)
        self._call(module.on_validation_batch_end, result, batch)
        self._index += 1
        return _loss_in(
            self._logged | dict(result if isinstance(result, Mapping) else {"returned loss": result})
        )

    def _call(self, hook: Any, *values: Any) -> Any:
        """Add the numbers of the batch and of its loader, as far as the hook takes them."""
        kinds = [one.kind.name for one in signature(hook).parameters.values()]
        taken = None if "VAR_POSITIONAL" in kinds else sum("POSITIONAL" in kind for kind in kinds)
        return hook(*[*values, self._index, 0][:taken])

    def _end(self, hook: Any) -> None:
        """Call it as in a sanity check, when scripts know not to save or report."""
        stage = self._trainer.state.stage
        self._trainer.sanity_checking = True
        try:
            hook()
        except Exception as error:  # noqa: BLE001 - it may need a whole epoch's logs, and the loss is known
            if not self._has_warned:
                logger.warning("p2ptrain: `%s` fails in the swarm's validations: %r", hook.__name__, error)
            self._has_warned = True
        finally:
            self._trainer.state.stage = stage


def _loss_in(logged: dict[str, Any]) -> Any:
    for name in sorted(logged, key=lambda name: name not in ("val_loss", "val/loss", "loss")):
        if "loss" in name.lower():
            loss = logged[name].compute() if hasattr(logged[name], "compute") else logged[name]
            if isinstance(loss, torch.Tensor | float):
                return torch.as_tensor(loss)
    raise ConfigError("`validation_step` produces no loss", 'return it, or call `self.log("val_loss", loss)`')


def _metrics(module: Any) -> list[Any]:
    return [one for one in module.modules() if hasattr(one, "metric_state")]


@contextmanager
def _attributes_kept(module: Any) -> Iterator[None]:
    """Undo what hooks note in a module, such as outputs and the best score."""
    before = dict(vars(module))
    values = list(before.values())
    values += [inner for one in values if isinstance(one, dict) for inner in one.values()]
    lists = [(one, list(one)) for one in values if isinstance(one, list)]
    try:
        yield
    finally:
        for name in vars(module).keys() - before.keys():
            del vars(module)[name]
        vars(module).update(before)
        for one, items in lists:
            one[:] = items


@contextmanager
def _metrics_kept(module: Any) -> Iterator[None]:
    before = [(one, dict(vars(one))) for one in _metrics(module)]
    for metric, _ in before:  # torchmetrics clears and adds in place
        vars(metric).update(
            {name: copy.copy(one) for name, one in metric.metric_state.items() if isinstance(one, list)}
        )
        metric.reset()
    try:
        yield
    finally:
        for metric, state in before:
            vars(metric).update(state)


@contextmanager
def _rates_kept(trainer: Any) -> Iterator[None]:
    """With manual optimisation, scripts step their schedulers at the end of a validation."""
    schedulers = [(one.scheduler, dict(vars(one.scheduler))) for one in trainer.lr_scheduler_configs]
    groups = [(group, dict(group)) for one in trainer.optimizers for group in one.param_groups]
    try:
        yield
    finally:
        for scheduler, state in schedulers:
            vars(scheduler).update(state)
        for group, state in groups:
            group.update(state)
