"""A task from outside p2ptrain: a point gets the class with the nearest mean, and members share only sums.

Each member's file has a line `x,y,class` for each point.
"""

import hashlib
import json
from dataclasses import dataclass

import torch
from torch import nn
from torch.utils.data import TensorDataset

from p2ptrain.api import Recipe, Task, Traits
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders

CLASSES = 3


@dataclass(frozen=True, kw_only=True)
class Config(Recipe):
    schema: str = ""
    data: str = "own"


def points(cfg, split):
    lines = folders.user_data().read_text().split()
    rows = torch.tensor([list(map(float, line.split(","))) for line in lines])
    rows = rows[::4] if split == "test" else rows[torch.arange(len(rows)) % 4 > 0]
    return TensorDataset(rows[:, :2], rows[:, 2].long())


def loss(net, batch):
    scores = net(batch[0])
    costs = nn.functional.cross_entropy(scores, batch[1], reduction="none")
    return costs, {"accuracy": (scores.argmax(1) == batch[1]).float()}


class Means:
    def __init__(self, cfg):
        self._cfg = cfg

    def stamp(self):
        return hashlib.sha256(folders.user_data().read_bytes()).hexdigest()

    def parameters(self, net):
        return list(net.parameters())

    def summarise(self, net):
        places, labels = points(self._cfg, "train").tensors
        yield 1.0
        counted = torch.cat([places, torch.ones(len(places), 1)], 1)
        sums = torch.zeros(CLASSES, 3).index_add(0, labels, counted)
        return json.dumps(sums.tolist()).encode(), len(labels)

    @torch.no_grad()
    def solve(self, net, blobs, read):
        sums = sum((torch.tensor(json.loads(read(blob))) for blob in blobs), torch.zeros(CLASSES, 3))
        counts = sums[:, 2]
        means = sums[:, :2] / counts.clamp(min=1)[:, None]
        net.weight.copy_(means)
        net.bias.copy_(torch.where(counts > 0, -means.square().sum(1) / 2, -100.0))
        return {}


task = Task(
    "class-means",
    version="1",
    model=lambda cfg: nn.Linear(2, CLASSES),
    data=points,
    loss=loss,
    config=Config,
    inspect=lambda cfg: {"schema": swarm_files.current().put_json({"classes": CLASSES})},
    sample=lambda net, cfg, prompt: f"class {int(net(torch.tensor(json.loads(prompt))).argmax())}",
    head=Means,
    traits=lambda cfg: Traits(examples="points", summaries="solved", summary_bytes=1000),
)
