"""Puts a run's best weights in place of its last, if those are clearly worse."""

import math
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from p2ptrain.coordination._decline import is_clearly_worse
from p2ptrain.coordination._scores import split_memory
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import AUTO
from p2ptrain.trainer.result import TrainedModel
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.evaluate import Score, difference_error


class Losses(NamedTuple):
    """On the validation data."""

    last: float
    best: float


def prefer_best(result: TrainedModel) -> Losses | None:
    """Load the run's best weights if its last are clearly worse, and return both losses.

    `result` has loaded a checkpoint. Return None if its weights stay. May raise P2PTrainError.
    """
    # Each strategy has its own form of memory, but all name their best weights in it.
    blobs = Path(result.setup.blob_folder).glob("?" * 64)
    kept = [one for one in blobs if one.name.encode() in result.memory]
    if not kept:
        return None
    scores = split_memory(result.memory)[0]
    has_others = len(scores.table) > 1 and scores.last is not None
    last = chosen = result.score("validation", is_brief=True)[0]
    # This member's data alone cannot judge a model of everybody's.
    has_declined = scores.has_declined(is_text=result.task.text is not None)
    if has_others and math.isfinite(last.loss) and not has_declined:
        return None
    weights = result.vector.flat.to("cpu", copy=True)
    for file in kept:
        with suppress(OSError, P2PTrainError):  # it is gone, or is only a part of the weights
            other = packing.decode(file.read_bytes(), result.vector.spec, AUTO)
            result.vector.load(other)
            score = result.score("validation", is_brief=True)[0]
            if _is_better(score, chosen, is_text=result.task.text is not None):
                chosen, weights = score, other
    result.vector.load(weights)
    return None if chosen is last else Losses(last.loss, chosen.loss)


def _is_better(score: Score, than: Score, *, is_text: bool) -> bool:
    if not math.isfinite(than.loss):
        return math.isfinite(score.loss)
    is_chance = than.loss - score.loss < 2 * difference_error(than, score)
    # A classifier's loss rises with its confidence, even while it gets more examples right.
    is_less_right = not is_text and score.accuracy < than.accuracy
    return is_clearly_worse(than.loss, score.loss) and not (is_chance or is_less_right)
