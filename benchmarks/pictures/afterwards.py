"""Solves the head of a network that friends have trained from scratch, from the product's summaries."""

from pathlib import Path

import torch
from torch import Tensor

from benchmarks.pictures.folders import CLASSES, FRIENDS, percent_right
from p2ptrain.home.home import Home
from p2ptrain.operations.home import find_swarm
from p2ptrain.operations.results.choosing import local_model
from p2ptrain.tasks.pictures import solving, summary
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.pictures.about import CLASS_MIN
from p2ptrain.tasks.pictures.config import side_of
from p2ptrain.tasks.pictures.index import find
from p2ptrain.tasks.pictures.reading import ImageFolder


@torch.no_grad()
def solved_afterwards(folder: Path) -> dict[str, float]:
    home = Home(folder / "home-cem")
    model = local_model(home, find_swarm(home, None), "cpu")
    body = model.net[:-1].eval()

    def features(name: str, *splits: str) -> tuple[Tensor, Tensor]:
        found = [(file, CLASSES.index(kind)) for file, kind, split in find(folder / name) if split in splits]
        images = ImageFolder(found, side_of(model.cfg))
        batches = (
            pictures_task.prepare(model.cfg, one, False)[0] for one in torch.utils.data.DataLoader(images, 64)
        )
        return torch.cat([*map(body, batches)]).double(), images.labels

    summaries = {}
    for name in FRIENDS:
        seen, labels = features(name, "train")
        sums = summary.Sums(len(CLASSES), seen.shape[1])
        sums.add(seen, labels)
        summaries[name] = sums.summary(CLASS_MIN)
    head = solving.solve(summaries, summaries.__getitem__, len(CLASSES), seen)
    unseen, labels = features("unseen", "train", "validation", "test")
    said = (unseen.float() @ head.weight.T + head.bias).argmax(1)
    return percent_right([(CLASSES[true], CLASSES[one]) for true, one in zip(labels, said, strict=True)])
