"""What the commands do for pictures: several files, sorting, labels that look wrong, and further classes."""

import os
from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from p2ptrain.data.additions import Additions, with_names
from p2ptrain.data.loaders import images
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.summaries import absence
from p2ptrain.protocol.types import clean, plural
from p2ptrain.tasks.pictures import answering, labels
from p2ptrain.tasks.pictures.answering import HEADER, Answer, pictures_in
from p2ptrain.tasks.pictures.classes import class_settings
from p2ptrain.tasks.pictures.config import Config
from p2ptrain.tasks.pictures.index import find_pictures
from p2ptrain.tasks.pictures.model import new_head, solve_from_all
from p2ptrain.tasks.pictures.solving import Known
from p2ptrain.tasks.pictures.sorting import SURE, Sorter
from p2ptrain.trainer.commands import Commands, Findings, Terminal, Training, TryRequest
from p2ptrain.trainer.data.folders import parse_path
from p2ptrain.trainer.task import user_code
from p2ptrain.trainer.weights.evaluate import evaluating

if TYPE_CHECKING:
    from p2ptrain.trainer.data.loader import Splits
    from p2ptrain.trainer.result import TrainedModel

DOUBTS_SHOWN = 20


class PictureCommands(Commands):
    def try_(self, model: TrainedModel, request: TryRequest, terminal: Terminal) -> bool:
        sources = sources_of(request.words)
        if request.out or request.sort or sources[1:] or sources[0].is_dir():
            _predict_many(model, sources, request, terminal)
            return True
        known = _known(model, terminal)
        with terminal.waiting("running the model"), evaluating(model.net), user_code("`sample` fails"):
            answer = answering.sample(model.net, model.cfg, str(sources[0]), known)
        terminal.show(answer)
        return True

    def findings(self, model: TrainedModel) -> Findings:
        if not (stored := model.summaries):
            return Findings()
        doubts = labels.doubts(model.net, model.cfg, stored.others, stored.read)
        return Findings({"doubtful_labels": doubts}, _doubt_lines(doubts))

    def learning_held_out(self, model: TrainedModel, *, is_alone: bool, has_ended: bool) -> Training | None:
        return _learn_groups if is_alone and model.cfg.head == "solved" else None

    def additions(self, cfg: Config, kept: Collection[str] = ()) -> Additions:
        found = (name for _, name, _ in find_pictures(cfg))
        return Additions(with_names(cfg.names, found)[len(cfg.names) :])

    def widened(self, cfg: Config, added: Additions) -> Settings:
        if added.categories or added.columns:
            raise ConfigError("that request is for a table", "check the swarm")
        return class_settings(with_names(cfg.names, added.classes), cfg.size)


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


def _predict_many(model: TrainedModel, sources: list[Path], request: TryRequest, terminal: Terminal) -> None:
    """Write a row for each picture, or sort them, or with `out` both."""
    out, sort = request.out, request.sort
    if out and out.suffix.lower() in images.SUFFIXES:
        raise ConfigError(f"{out} is the name of a picture", "give -o the name of a CSV file")
    pictures = pictures_in(sources)
    if sort is None:
        return terminal.write_rows(chain([HEADER], _answers(model, pictures, terminal)), out)
    if not any(one.resolve().is_relative_to(sort.resolve()) for one in sources):
        # The copies of an earlier run may be in the folder that is sorted.
        pictures = {
            name: one for name, one in pictures.items() if sort.resolve() not in one.resolve().parents
        }
    if not pictures:
        raise ConfigError(f"{sources[0]} has no pictures to sort", "check the path")
    sorter = Sorter(sort, model.cfg.names)

    def sorted_answers() -> Iterator[Answer]:
        for answer in _answers(model, pictures, terminal):
            if answer.label:
                sorter.put(pictures[answer.name], answer)
            else:
                terminal.warn(f"not sorted: {answer.problem}")
            yield answer

    if out:
        terminal.write_rows(chain([HEADER], sorted_answers()), out)
    else:
        with terminal.waiting("sorting"):
            list(sorted_answers())
    return _show_sorted(sorter, sort, terminal)


def _answers(model: TrainedModel, pictures: dict[str, Path], terminal: Terminal) -> Iterator[Answer]:
    known = _known(model, terminal)  # now, so that its warning does not come between the rows

    def rows() -> Iterator[Answer]:
        with evaluating(model.net), user_code("`predict` fails"):
            yield from answering.answers(model.net, model.cfg, pictures, known)

    return rows()


def _known(model: TrainedModel, terminal: Terminal) -> Known | None:
    """Return what the summaries of a solved head know, and name the classes that they lack."""
    if (stored := model.summaries) is None:
        return None
    with terminal.waiting("reading the summaries"):
        known = new_head(model.cfg).solution(model.net, stored.blobs, stored.read).known
    if absent := [name for at, name in enumerate(model.cfg.names) if at not in known.labels]:
        terminal.warn(absence(absent, "pictures"))
    return known


def _show_sorted(sorter: Sorter, sort: Path, terminal: Terminal) -> None:
    from p2ptrain.display.formatting import table

    rows = [[name, f"{count:,}"] for name, count in sorted(sorter.counts.items())]
    for line in table([["FOLDER", "PICTURES"], *rows], right=" r").splitlines():
        terminal.show(line)
    present = f"; {sorter.present:,} were there already" if sorter.present else ""
    terminal.say(f"copied {plural(sorter.counts.total() - sorter.present, 'picture')} to {sort}{present}")
    if sorter.counts[sorter.unsure]:
        terminal.say(
            f"`{sorter.unsure}` has those below {100 * SURE:.0f} %, and those that are like no class"
        )


def _doubt_lines(doubts: list[labels.Doubt]) -> list[str]:
    if not doubts:
        return []
    lines = [
        f"  {clean(one.file, 200)} looks like {clean(one.looks_like)} ({100 * one.probability:.0f} %)"
        for one in doubts[:DOUBTS_SHOWN]
    ]
    more = [f"  and {len(doubts) - DOUBTS_SHOWN:,} more, which --json lists"] if doubts[DOUBTS_SHOWN:] else []
    return [f"{plural(len(doubts), 'picture')} of yours may be in the wrong folder:", *lines, *more]


def _learn_groups(model: TrainedModel, splits: Splits) -> str:
    has_learnt = solve_from_all(model.cfg, model.net)
    return "which has learnt the held-out pictures after they were scored" if has_learnt else ""
