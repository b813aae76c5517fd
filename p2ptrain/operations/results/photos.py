"""Puts a picture model to use, with what its summaries know: answers, and the labels that look wrong."""

from collections.abc import Iterator
from pathlib import Path

from p2ptrain.operations.frontend import waiting, warn
from p2ptrain.protocol.summaries import absence
from p2ptrain.tasks.pictures import answering, labels
from p2ptrain.tasks.pictures.model import new_head
from p2ptrain.tasks.pictures.solving import Known
from p2ptrain.trainer.result import TrainedModel
from p2ptrain.trainer.task import user_code
from p2ptrain.trainer.weights.evaluate import evaluating


def sample(model: TrainedModel, prompt: str) -> str:
    known = _known(model)
    with evaluating(model.net), user_code("`sample` fails"):
        return answering.sample(model.net, model.cfg, prompt, known)


def answers(model: TrainedModel, pictures: dict[str, Path]) -> Iterator[answering.Answer]:
    known = _known(model)  # now, so that its warning does not come between the rows

    def rows() -> Iterator[answering.Answer]:
        with evaluating(model.net), user_code("`predict` fails"):
            yield from answering.answers(model.net, model.cfg, pictures, known)

    return rows()


def doubts(model: TrainedModel) -> list[labels.Doubt]:
    stored = model.summaries
    return labels.doubts(model.net, model.cfg, stored.others, stored.read) if stored else []


def _known(model: TrainedModel) -> Known | None:
    """Return what the summaries of a solved head know, and name the classes that they lack."""
    if (stored := model.summaries) is None:
        return None
    with waiting("reading the summaries"):
        known = new_head(model.cfg).solution(model.net, stored.blobs, stored.read).known
    if absent := [name for at, name in enumerate(model.cfg.names) if at not in known.labels]:
        warn(absence(absent))
    return known
