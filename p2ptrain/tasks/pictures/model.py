"""Builds a picture model from the swarm's settings, and gives it a head to solve if the swarm wants one."""

import torch
from torch import Tensor, nn

from p2ptrain.models import start
from p2ptrain.protocol.types import hash_blob
from p2ptrain.tasks.pictures import pretrained
from p2ptrain.tasks.pictures.classes import small_classes, small_warning
from p2ptrain.tasks.pictures.config import Config, side_of
from p2ptrain.tasks.pictures.cutting import cut_of
from p2ptrain.tasks.pictures.examples import examples_of
from p2ptrain.tasks.pictures.head import PictureHead
from p2ptrain.tasks.pictures.index import album_of
from p2ptrain.tasks.pictures.inputs import prepare
from p2ptrain.tasks.pictures.reading import ImageFolder
from p2ptrain.trainer import activity
from p2ptrain.trainer.training.pooling import with_safe_pooling


def head(cfg: Config) -> PictureHead | None:
    """Return the model's head if the swarm solves it."""
    return new_head(cfg) if cfg.head == "solved" else None


def new_head(cfg: Config, split: str = "train") -> PictureHead:
    def pictures() -> ImageFolder:
        index, groups, _, keys = album_of(cfg)
        small = small_classes(cfg, index)
        activity.warnings["small classes"] = small_warning(cfg, small) if small else ""
        examples = examples_of(cfg, index, split)
        folder = ImageFolder(examples, side_of(cfg), cut_of(cfg), caches=not cfg.freeze)
        folder.groups = [groups[file] for file, _ in examples] if groups else None
        folder.keys = [keys[file] for file, _ in examples]
        return folder

    def prepared(pixels: Tensor) -> Tensor:
        return prepare(cfg, (pixels, torch.zeros(len(pixels))), False)[0]

    return PictureHead(
        cfg, pictures, prepared, side_of(cfg), cfg.ledger("pictures") if split == "train" else None
    )


def solve_from_all(cfg: Config, net: nn.Module) -> bool:
    """Solve a lone member's head from its held-out pictures too, if those are whole groups that it lacks."""
    if not album_of(cfg).groups:
        return False
    whole = new_head(cfg, "all")
    reading = whole.summarise(net.eval())
    try:
        while True:
            next(reading)
    except StopIteration as end:
        content = end.value and end.value[0]
    return bool(content) and not whole.solve(net, [hash_blob(content)], lambda _: content)


def model(cfg: Config) -> nn.Module:
    net = new_model(cfg)
    if cfg.start:
        start.load_into(net, cfg.start)
    return net


def new_model(cfg: Config) -> nn.Module:
    """Return the model of a first stage: a small one from scratch, or a pretrained one with a new head."""
    if not cfg.model:
        layers: list[nn.Module] = []
        for before, after in ((3, 32), (32, 64), (64, 128), (128, 256)):
            layers += [nn.Conv2d(before, after, 3, 2, 1, bias=False), nn.BatchNorm2d(after), nn.ReLU()]
        return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(256, len(cfg.names)))
    net = pretrained.load(cfg)
    net.requires_grad_(not cfg.freeze)
    net.reset_classifier(len(cfg.names))
    assert isinstance(net, nn.Module)
    return with_safe_pooling(net)
