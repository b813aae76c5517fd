"""What `try` and `evaluate` do for pictures: several files, sorting, and the labels that look wrong."""

import os
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path

import click

from p2ptrain.cli.common.output import say
from p2ptrain.cli.common.predictions import write_predictions
from p2ptrain.cli.common.progress import waiting
from p2ptrain.data.loaders import images
from p2ptrain.display.formatting import table
from p2ptrain.operations.results.photos import answers
from p2ptrain.operations.results.sorting import SURE, Sorter
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean, plural
from p2ptrain.tasks.pictures.answering import HEADER, Answer, pictures_in
from p2ptrain.tasks.pictures.labels import Doubt
from p2ptrain.trainer.data.folders import parse_path
from p2ptrain.trainer.result import TrainedModel

DOUBTS_SHOWN = 20


def sources_of(words: Sequence[str]) -> list[Path]:
    """Return the files and folders that the words name. A path with spaces needs no quotes if it is alone."""
    whole = parse_path(" ".join(words))
    if words and os.path.exists(whole):
        return [whole]
    sources = list(map(parse_path, words))
    missing = [one for one in sources if not os.path.exists(one)]
    if missing:
        name = whole if len(missing) == len(sources) else missing[0]
        raise ConfigError(f"{name} is missing", "give pictures, or a folder of them")
    if not sources:
        raise ConfigError("no image was given", "give the path of an image file, or of a folder")
    return sources


def predict_many(model: TrainedModel, sources: list[Path], out: Path | None, sort: Path | None) -> None:
    """Write a row for each picture, or sort them, or with `out` both."""
    if out and out.suffix.lower() in images.SUFFIXES:
        raise ConfigError(f"{out} is the name of a picture", "give -o the name of a CSV file")
    pictures = pictures_in(sources)
    if sort is None:
        return write_predictions(chain([HEADER], answers(model, pictures)), out)
    if not any(one.resolve().is_relative_to(sort.resolve()) for one in sources):
        # The copies of an earlier run may be in the folder that is sorted.
        pictures = {
            name: one for name, one in pictures.items() if sort.resolve() not in one.resolve().parents
        }
    if not pictures:
        raise ConfigError(f"{sources[0]} has no pictures to sort", "check the path")
    sorter = Sorter(sort, model.cfg.names)

    def sorted_answers() -> Iterator[Answer]:
        for answer in answers(model, pictures):
            sorter.put(pictures[answer.name], answer)
            yield answer

    if out:
        write_predictions(chain([HEADER], sorted_answers()), out)
    else:
        with waiting("sorting"):
            list(sorted_answers())
    return _print_sorted(sorter, sort)


def _print_sorted(sorter: Sorter, sort: Path) -> None:
    rows = [[name, f"{count:,}"] for name, count in sorted(sorter.counts.items())]
    click.echo(table([["FOLDER", "PICTURES"], *rows], right=" r"))
    present = f"; {sorter.present:,} were there already" if sorter.present else ""
    say(f"copied {plural(sorter.counts.total() - sorter.present, 'picture')} to {sort}{present}")
    if sorter.counts[sorter.unsure]:
        say(f"`{sorter.unsure}` has those below {100 * SURE:.0f} %, and those that are like no class")


def doubt_lines(doubts: list[Doubt]) -> list[str]:
    if not doubts:
        return []
    lines = [
        f"  {clean(one.file, 200)} looks like {clean(one.looks_like)} ({100 * one.probability:.0f} %)"
        for one in doubts[:DOUBTS_SHOWN]
    ]
    more = [f"  and {len(doubts) - DOUBTS_SHOWN:,} more, which --json lists"] if doubts[DOUBTS_SHOWN:] else []
    return [f"{plural(len(doubts), 'picture')} of yours may be in the wrong folder:", *lines, *more]
