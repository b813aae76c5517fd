"""Finds a member's pictures that seem to be in the folder of another class.

A wrong picture bends the head towards itself. So each is judged by a head that has the other members'
summaries, and only the four fifths of this member's pictures that it is not among.
"""

from collections.abc import Callable, Sequence

import torch
from msgspec import Struct
from torch import Tensor, nn

from p2ptrain.protocol.types import BlobId, hash_blob
from p2ptrain.tasks.pictures import solving, summary, trial
from p2ptrain.tasks.pictures.config import Config, side_of
from p2ptrain.tasks.pictures.cutting import cut_of
from p2ptrain.tasks.pictures.examples import examples_of
from p2ptrain.tasks.pictures.index import find_pictures
from p2ptrain.tasks.pictures.model import new_head
from p2ptrain.tasks.pictures.reading import ImageFolder
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.data import folders

ODDS_MIN = 7.0
"""A label looks wrong if another class is this many times as likely. With DINOv2, that finds nine in ten
wrong labels, and lists one in a hundred right ones (measured on the sets that `solving.py` names)."""

OWN = hash_blob(b"own")
"""Stands for the summary that is made here."""


class Doubt(Struct, frozen=True):
    """A picture's path in the member's folder, its class, and the class that it has with this probability."""

    file: str
    label: str
    looks_like: str
    probability: float


def doubts(
    net: nn.Module, cfg: Config, others: Sequence[BlobId], read: Callable[[BlobId], bytes]
) -> list[Doubt]:
    """Return the pictures whose label looks wrong, the likeliest mistake first. Held-out ones count too."""
    examples, names = examples_of(cfg, find_pictures(cfg), "all"), cfg.names
    pictures = ImageFolder(examples, side_of(cfg), cut_of(cfg), caches=False)
    head = new_head(cfg)
    parts = []
    with doing("checking the labels", 1) as progress:
        for progress.done, some, found in head.extractor(net).batches(pictures, list(range(len(examples)))):
            is_finite = found.isfinite().all(1)
            parts.append((some[is_finite], found[is_finite].float()))
    if not parts:
        return []
    numbers, features = map(torch.cat, zip(*parts, strict=True))
    labels, usual = pictures.labels[numbers], head.usual_features(net)

    def chances_without(is_held: Tensor) -> Tensor:
        own = trial.summary_of(features[~is_held], labels[~is_held], len(names))

        def summary_in(blob: BlobId) -> summary.Summary:
            return own if blob == OWN else summary.decode(read(blob), len(names), features.shape[1])

        solved = solving.solve([*others, OWN], summary_in, len(names), usual, is_fitted=True)
        return (features[is_held] @ solved.weight.T + solved.bias).softmax(1)

    folds = trial.folds_of(labels, numbers)
    doubted = []
    for is_held in (folds == fold for fold in torch.unique(folds[folds >= 0])):
        for number, chances in zip(numbers[is_held].tolist(), chances_without(is_held), strict=True):
            (file, label), (share, best) = examples[number], chances.max(0)
            if share >= ODDS_MIN * chances[label]:
                name = file.relative_to(folders.user_data()).as_posix()
                doubted.append(Doubt(name, names[label], names[best], round(float(share), 4)))
    return sorted(doubted, key=lambda one: -one.probability)
