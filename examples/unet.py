"""A segmentation task: a small U-Net finds the discs among noisy shapes.

Train it with `p2ptrain task run unet:task --steps 300`. docs/OWN.md walks through a series of experiments.
"""

from dataclasses import dataclass

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from p2ptrain.api import Recipe, Task

SIDE = 32


@dataclass(frozen=True, kw_only=True)
class Config(Recipe):
    optimizer: str = "adam"
    lr: float = 0.003
    batch_size: int = 16
    width: int = 8


def block(inputs, outputs):
    layers = []
    for channels in (inputs, outputs):
        layers += [nn.Conv2d(channels, outputs, 3, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()]
    return nn.Sequential(*layers)


class UNet(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.down = nn.ModuleList([block(1, width), block(width, 2 * width)])
        self.bottom = block(2 * width, 4 * width)
        self.up = nn.ModuleList([block(6 * width, 2 * width), block(3 * width, width)])
        self.head = nn.Conv2d(width, 1, 1)

    def forward(self, x):
        skipped = []
        for layer in self.down:
            skipped.append(layer(x))
            x = functional.max_pool2d(skipped[-1], 2)
        x = self.bottom(x)
        for layer in self.up:
            x = layer(torch.cat([functional.interpolate(x, scale_factor=2), skipped.pop()], 1))
        return self.head(x)


def data(cfg, split):  # torch is seeded first, so every member draws the same pictures
    count = 2000 if split == "train" else 200
    grid = torch.stack(torch.meshgrid(torch.arange(SIDE), torch.arange(SIDE), indexing="ij"))

    def shape(norm):
        offsets = grid - (4 + (SIDE - 8) * torch.rand(count, 2, 1, 1))
        return torch.linalg.vector_norm(offsets, norm, 1, keepdim=True) < 3 + 4 * torch.rand(count, 1, 1, 1)

    discs, squares = shape(2), shape(torch.inf)
    return TensorDataset((discs | squares) + 0.4 * torch.randn(count, 1, SIDE, SIDE), discs.float())


def dice(found, masks):
    return 2 * (found * masks).sum((1, 2, 3)) / (found + masks).sum((1, 2, 3))


def loss(net, batch):
    pictures, masks = batch
    scores = net(pictures)
    losses = functional.binary_cross_entropy_with_logits(scores, masks, reduction="none").mean((1, 2, 3))
    return losses + 1 - dice(scores.sigmoid(), masks), {"dice": dice((scores > 0).float(), masks)}


task = Task(
    "unet",
    version="1",
    model=lambda cfg: UNet(cfg.width),
    data=data,
    loss=loss,
    config=Config,
    best_by="dice",
)
