"""Deals pictures to three friends who have mostly different classes. Only the smallest has the last class."""

from pathlib import Path

import numpy as np
from PIL import Image

from p2ptrain.data.loaders import cifar, files
from p2ptrain.tasks import fashion

CLASSES = [f"kind{number}" for number in range(10)]
RARE = CLASSES[-1]

FRIENDS = {
    "ann": [80, 80, 80, 80, 60, 10, 0, 0, 0, 0],
    "bob": [0, 0, 10, 0, 20, 80, 80, 80, 80, 0],
    "cem": [20, 0, 0, 0, 0, 0, 0, 20, 0, 30],
}
UNSEEN_PER_CLASS = 100
CIFAR_DEALT = 10_000


def read(data: str, split: str) -> tuple[np.ndarray, np.ndarray]:
    """Return uint8 pictures as PIL takes them, and their labels."""
    if data == "cifar10":
        pictures, labels = cifar.read(files.find("cifar10"), split)
    else:
        pictures, labels = fashion.task.data(fashion.task.configure({}), split).tensors
    return np.asarray(pictures).transpose(0, 2, 3, 1).squeeze(), np.asarray(labels)


def write(file: Path, pixels: np.ndarray, side: int = 0) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    picture = Image.fromarray(pixels)
    (picture.resize((side, side)) if side else picture).save(file)


def deal(folder: Path, data: str, seed: int) -> None:
    """Write a folder for each friend, and one of `unseen` pictures."""
    rng = np.random.default_rng(seed)
    pictures, labels = read(data, "train")
    tests, answers = read(data, "test")
    for label, name in enumerate(CLASSES):
        order = rng.permutation(np.flatnonzero(labels[:CIFAR_DEALT] == label))
        ends = np.cumsum([counts[label] for counts in FRIENDS.values()])
        for friend, some in zip(FRIENDS, np.split(order, ends), strict=False):
            for at in some:
                write(folder / friend / name / f"{at}.png", pictures[at])
        for at in np.flatnonzero(answers == label)[:UNSEEN_PER_CLASS]:
            write(folder / "unseen" / name / f"{at}.png", tests[at])


def percent_right(pairs: list[tuple[str, str]]) -> dict[str, float]:
    """Score pairs of a true and a predicted class."""
    rare = [said == true for true, said in pairs if true == RARE]
    right = [said == true for true, said in pairs]
    return {"right": round(100 * np.mean(right).item(), 1), "rare": round(100 * np.mean(rare).item(), 1)}
