"""A model of 30 million parameters whose steps sleep, as if waiting for a GPU. Few of them are trained."""

from dataclasses import dataclass
from threading import Event

import torch
from torch import nn

from p2ptrain.tasks import fashion
from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.task import Task


@dataclass(frozen=True)
class Config:
    step_s: float = 0.2


def model(cfg):
    net = nn.Sequential(nn.Flatten(), nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 10))
    net.ballast = nn.Parameter(0.02 * torch.randn(29_800_000))
    return net


def prepare(cfg, batch, training):
    if training:
        Event().wait(cfg.step_s)
    return batch[0] / 255, batch[1]


def optimizer(net, cfg):
    return torch.optim.SGD([*net[1].parameters(), *net[3].parameters()], lr=0.01, momentum=0.9)


def data(cfg, split):
    return fashion.data(fashion.Config(), split)


task = Task("heavy", "1", model, data, classification, Config, optimizer=optimizer, prepare=prepare)
