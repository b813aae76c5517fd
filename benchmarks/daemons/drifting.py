"""A large model whose steps sleep, as if waiting for a GPU. All its weights change, but few of them learn."""

from dataclasses import dataclass
from threading import Event

import torch
from torch import nn
from torch.utils.data import TensorDataset

from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.task import Task

WIDTH = 1000
TURNS = 8
"""A step moves one in this many matrices, which takes a few milliseconds."""


@dataclass(frozen=True)
class Config:
    millions: int = 40
    step_s: float = 0.5
    batch_size: int = 16
    alike: bool = False


class Drift(torch.optim.SGD):
    """Trains the small network, and adds noise to the ballast.

    With `alike` the noise is always the same. Otherwise a member that came later seems to disagree.
    """

    def __init__(self, net, alike):
        super().__init__([*net[0].parameters(), *net[2].parameters()], lr=0.02)
        self._ballast, self._noise, self._turn = (
            list(net[1].parameters()),
            1e-4 * torch.randn(2 * WIDTH**2, generator=torch.Generator().manual_seed(0) if alike else None),
            0,
        )
        self._offsets = 1 if alike else WIDTH**2

    @torch.no_grad()
    def step(self, closure=None):
        self._turn = (self._turn + 1) % TURNS
        for matrix in self._ballast[self._turn :: TURNS]:
            at = int(torch.randint(self._offsets, ()))
            matrix += self._noise[at : at + WIDTH**2].view_as(matrix)
        return super().step(closure)


def model(cfg):
    net = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
    net[1].ballast = nn.ParameterList(0.02 * torch.randn(WIDTH, WIDTH) for _ in range(cfg.millions))
    return net


def data(cfg, split):
    points = torch.randn(800 if split == "train" else 200, 4)
    return TensorDataset(points, (points.sum(1) > 0).long())


def prepare(cfg, batch, training):
    if training:
        Event().wait(cfg.step_s * len(batch[0]) / cfg.batch_size)
    return batch


task = Task(
    "drifting",
    "1",
    model,
    data,
    classification,
    Config,
    optimizer=lambda net, cfg: Drift(net, cfg.alike),
    prepare=prepare,
)
