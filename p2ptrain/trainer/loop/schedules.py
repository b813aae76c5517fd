"""Saves how far a loop's learning rate schedulers have come, since an optimiser does not know of them."""

import gc
import math
from collections.abc import Callable, Mapping

from torch import optim
from torch.optim.lr_scheduler import LRScheduler

from p2ptrain.trainer.training.optimizer import Number

PREFIX = "schedule/"

STARTS_OVER = (
    "the learning rate's schedule starts over, since the checkpoint lacks it; "
    "step your scheduler `swarm.steps` times after `attach`"
)


class Schedules:
    """Finds the schedulers at the first step, by when the script has made them all.

    Only the numbers that have changed since then are saved, so that a script may lengthen its schedule.
    """

    def __init__(self, optimizer: optim.Optimizer, warn: Callable[[str], None]) -> None:
        self._optimizer, self._warn = optimizer, warn
        self._found: dict[str, tuple[LRScheduler, dict[str, float]]] | None = None
        self._saved: dict[str, Number] | None = None

    def restore(self, numbers: Mapping[str, Number]) -> None:
        self._saved = {name: one for name, one in numbers.items() if name.startswith(PREFIX)}

    def on_step(self, lr_scale: float) -> None:
        """Before the first step, go on from the checkpoint, unless the script has done that by itself."""
        if self._found is not None:
            return
        # `isinstance` would wake up lazy modules.
        everything = (one for one in gc.get_objects() if issubclass(type(one), LRScheduler))
        own = [one for one in everything if vars(one).get("optimizer") is self._optimizer]
        own.sort(key=lambda one: (type(one).__name__, sorted(_numbers(one).items())))
        self._found = {
            f"{PREFIX}{at} {type(one).__name__}/": (one, _numbers(one)) for at, one in enumerate(own)
        }
        saved = self._saved
        if saved is None or not own or any(one.last_epoch > 1 for one in own):
            return
        if any(f"{key}last_epoch" not in saved for key in self._found):
            return self._warn(STARTS_OVER)
        for key, (scheduler, _) in self._found.items():
            vars(scheduler).update({name[len(key) :]: saved[name] for name in saved if name.startswith(key)})
        for at, group in enumerate(self._optimizer.param_groups):
            if (
                rate := saved.get(f"{PREFIX}lr {at}")
            ) is not None:  # most schedulers go on from the last rate
                group["lr"] = group["lr"] * 0 + rate * lr_scale
        return None

    def state(self, lr_scale: float) -> dict[str, Number]:
        if not self._found:
            return dict(self._saved or {})
        groups = enumerate(self._optimizer.param_groups)
        numbers: dict[str, Number] = {f"{PREFIX}lr {at}": float(one["lr"]) / lr_scale for at, one in groups}
        for key, (scheduler, first) in self._found.items():
            for name, value in _numbers(scheduler).items():
                if name == "last_epoch" or value != first.get(name) or key + name in (self._saved or {}):
                    numbers[key + name] = value
        return numbers


def _numbers(scheduler: LRScheduler) -> dict[str, float]:
    found = vars(scheduler).items()
    return {name: one for name, one in found if type(one) in (int, float) and math.isfinite(one)}
