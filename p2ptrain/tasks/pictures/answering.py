"""What `try` and the gallery answer for a picture, and for a folder of pictures."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from p2ptrain.data.loaders import images
from p2ptrain.data.loaders.files import walk
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.models.classification import random_gallery
from p2ptrain.models.classifying import likeliest_lines, path_of
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.pictures.classifier import scores_and_features
from p2ptrain.tasks.pictures.config import Config, side_of
from p2ptrain.tasks.pictures.cutting import cut_of
from p2ptrain.tasks.pictures.examples import data
from p2ptrain.tasks.pictures.inputs import prepare
from p2ptrain.tasks.pictures.reading import load_square
from p2ptrain.tasks.pictures.solving import Known
from p2ptrain.trainer import activity
from p2ptrain.trainer.process.messages import LabelledImage

NONE_OF_THESE = "none of these"
HEADER = ("file", "predicted class", "probability", "problem")

PIXELS_AT_ONCE = 2**19
"""Eight pictures for a model of 224 pixels, and more of smaller ones."""


class Answer(NamedTuple):
    """A row of predictions. A file that cannot be read has only a `problem`."""

    name: str
    label: str
    probability: float | str
    problem: str


def sample(net: nn.Module, cfg: Config, prompt: str, known: Known | None = None) -> str:
    """List the most likely classes for an image file."""
    pixels = load_square(path_of(prompt), side_of(cfg), cut_of(cfg))
    (chances,), (is_stranger,) = _judge(net, cfg, [pixels], known)
    names = cfg.names
    labels = known.labels if known else list(range(len(names)))
    likeliest = likeliest_lines(chances[labels], [names[at] for at in labels])
    return f"{NONE_OF_THESE}; it is least unlike:\n{likeliest}" if is_stranger else likeliest


def predict(net: nn.Module, cfg: Config, source: Path) -> Iterator[list[Any]]:
    """Yield the likeliest class of each picture in a folder. An unreadable one gets a row with the reason."""
    found = pictures_in([source])
    yield list(HEADER)
    yield from map(list, answers(net, cfg, found, None))


def pictures_in(sources: Sequence[Path]) -> dict[str, Path]:
    """Return these files and the pictures in these folders, by the names that their rows get."""
    report, found = ReadingReport(), {}
    for source in sources:
        for file in walk(source):
            base = source if source.is_dir() else source.parent
            name = (file if sources[1:] else file.relative_to(base)).as_posix()
            if file == source or file.suffix.lower() in images.SUFFIXES:
                found[name] = file
            else:
                report.leave_out("file", "not a picture", name)
    report.show()
    return found


def answers(net: nn.Module, cfg: Config, pictures: dict[str, Path], known: Known | None) -> Iterator[Answer]:
    report, side, cut, names = ReadingReport(), side_of(cfg), cut_of(cfg), cfg.names
    with activity.doing("pictures", len(pictures)) as progress:
        for some in batched(pictures, max(1, PIXELS_AT_ONCE // side**2), strict=False):
            found, squares = dict[str, Answer](), dict[str, Tensor]()
            for name in some:
                try:
                    squares[name] = load_square(pictures[name], side, cut)
                except ConfigError as error:
                    report.note("file", "unreadable, so without a prediction", name)
                    found[name] = Answer(name, "", "", error.message)
                progress.done += 1
            if squares:
                chances, are_strangers = _judge(net, cfg, list(squares.values()), known)
                shares, labels = (one.tolist() for one in chances.max(1))
                for name, share, best, is_stranger in zip(
                    squares, shares, labels, are_strangers, strict=True
                ):
                    found[name] = Answer(name, names[best], round(share, 4), NONE_OF_THESE * is_stranger)
            yield from (found[name] for name in some)
    report.show()


def _judge(
    net: nn.Module, cfg: Config, squares: list[Tensor], known: Known | None
) -> tuple[Tensor, list[bool]]:
    """Return the probabilities of each picture's classes, and whether it is unlike them all."""
    pixels = torch.stack(squares)
    if known is None:
        return _predict(net, cfg, pixels), [False] * len(pixels)
    scores, features = scores_and_features(net, _prepared(net, cfg, pixels))
    return scores.float().softmax(1), (known.likeness(features) < known.likeness_min).tolist()


def gallery(net: nn.Module, cfg: Config) -> list[LabelledImage]:
    return random_gallery(data(cfg, "validation"), partial(_predict, net, cfg), cfg.names.__getitem__)


def _predict(net: nn.Module, cfg: Config, pixels: Tensor) -> Tensor:
    return torch.softmax(net(_prepared(net, cfg, pixels)).float(), 1)


def _prepared(net: nn.Module, cfg: Config, pixels: Tensor) -> Tensor:
    return prepare(cfg, (pixels.to(next(net.parameters()).device), torch.zeros(len(pixels))), False)[0]
