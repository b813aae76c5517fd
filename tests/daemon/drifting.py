"""A large model whose steps sleep, as if waiting for a GPU. All its weights change, but few of them learn."""

from dataclasses import dataclass
from threading import Event

import torch
from torch import nn

from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.task import Task
from tests.daemon import paced

WIDTH = 1000
TURNS = 8
"""A step moves one in this many matrices, which takes a few milliseconds."""


@dataclass(frozen=True)
class Config:
    millions: int = 40
    step_s: float = 0.5
    batch_size: int = 16


class Drift(torch.optim.SGD):
    """Trains the small network, and adds noise to the ballast."""

    def __init__(self, net):
        super().__init__([*net[0].parameters(), *net[2].parameters()], lr=0.02)
        self._ballast, self._noise, self._turn = (
            list(net[1].parameters()),
            1e-4 * torch.randn(2 * WIDTH**2),
            0,
        )

    @torch.no_grad()
    def step(self, closure=None):
        self._turn = (self._turn + 1) % TURNS
        for matrix in self._ballast[self._turn :: TURNS]:
            at = int(torch.randint(WIDTH**2, ()))
            matrix += self._noise[at : at + WIDTH**2].view_as(matrix)
        return super().step(closure)


def model(cfg):
    net = paced.model(cfg)
    net[1].ballast = nn.ParameterList(0.02 * torch.randn(WIDTH, WIDTH) for _ in range(cfg.millions))
    return net


def prepare(cfg, batch, training):
    if training:
        Event().wait(cfg.step_s * len(batch[0]) / cfg.batch_size)
    return batch


task = Task(
    "drifting",
    "1",
    model,
    paced.data,
    classification,
    Config,
    optimizer=lambda net, _: Drift(net),
    prepare=prepare,
)
