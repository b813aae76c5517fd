"""How soon do sound steps heal weights whose loss a faulty GPU has raised by about 4 %?

    python -m benchmarks.prototype.healing tinyshakespeare.txt

One model is damaged at the full learning rate, and again late in its decay. It then takes the same steps as
an undamaged copy. The figures are the shares by which its validation loss is above that copy's.
"""

from copy import deepcopy
from pathlib import Path

import click
import torch
from torch import Tensor

from benchmarks.prototype.model import ROWS, VOCABULARY, WIDTH, examples_of, summed_loss, take_step
from benchmarks.store import store

STEPS = 2400
WARM_UP = 100
DECAY = 1000
RATE = 0.006
BATCH = 8
VALIDATION = 256

DAMAGED_AT = {"full": 1000, "decayed": 1950}
RISE = 0.04
FAULTS = "noise", "garbage", "reversed"
"""Noise is added to the weights. The other two are steps, with random or reversed gradients."""

MEASURED_AFTER = 0, 25, 100, 400


class Learner:
    def __init__(self, examples: Tensor) -> None:
        examples = examples[torch.randperm(len(examples))]
        self._validation = examples[:VALIDATION]
        self._batches = examples[torch.randint(VALIDATION, len(examples), (STEPS, BATCH))]
        self._weights = 0.02 * torch.randn(1, sum(ROWS), WIDTH)
        self._moments = torch.zeros_like(self._weights), torch.zeros(1, VOCABULARY, WIDTH)
        self.step = 0

    def loss(self) -> float:
        return summed_loss(self._weights, self._validation[None]).item()

    def train(self, until: int) -> None:
        while self.step < until:
            self.step += 1
            self._apply(self._gradient(self._batches[self.step]), self._moments)

    def damage(self, fault: str) -> None:
        """The optimiser's state stays sound, like that of the members who take over such weights."""
        limit = (1 + RISE) * self.loss()
        moments = deepcopy(self._moments)
        while self.loss() < limit:
            noise = torch.randn_like(self._weights)
            if fault == "noise":
                self._weights += 0.003 * noise
            elif fault == "garbage":
                self._apply(noise, moments)
            else:
                self._apply(-self._gradient(self._batches[torch.randint(self.step, ())]), moments)

    def _gradient(self, batch: Tensor) -> Tensor:
        weights = self._weights.detach().requires_grad_()
        return torch.autograd.grad(summed_loss(weights, batch[None]), weights)[0]

    def _apply(self, gradient: Tensor, moments: tuple[Tensor, Tensor]) -> None:
        rate = RATE * min(self.step / WARM_UP, 1, (STEPS - self.step) / DECAY)
        take_step(self._weights, gradient, *moments, torch.tensor(rate))


def losses_from(learner: Learner) -> list[float]:
    began = learner.step
    losses = []
    for steps in MEASURED_AFTER:
        learner.train(began + steps)
        losses.append(learner.loss())
    return losses


@click.command(help=__doc__)
@click.argument("text", type=click.Path(exists=True, path_type=Path))
def main(text: Path) -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.manual_seed(1)
    learner = Learner(examples_of(text))
    for rate, step in DAMAGED_AT.items():
        learner.train(step)
        sound = losses_from(deepcopy(learner))
        for fault in FAULTS:
            damaged = deepcopy(learner)
            damaged.damage(fault)
            rises = [
                round(loss / good - 1, 4) for loss, good in zip(losses_from(damaged), sound, strict=True)
            ]
            store({"rate": rate, "fault": fault, "rises": dict(zip(MEASURED_AFTER, rises, strict=True))})


if __name__ == "__main__":
    main()
