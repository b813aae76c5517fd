"""Writes the scorecard of a run's result, when the trainer evaluates that on the test data."""

import math
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from torch import nn

from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.scorecard import Scorecard
from p2ptrain.trainer import at_home, score_file, scoring
from p2ptrain.trainer.data.loader import Splits, split
from p2ptrain.trainer.interruption import Interrupted
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.scoring import Answers
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.weights.evaluate import Score


class ResultScorer:
    """Borrow the trainer's randomness first."""

    def __init__(self, task: Task, cfg: Any, setup: Setup, trainer: Trainer, splits: Splits) -> None:
        self._task = task
        self._cfg = cfg
        self._setup = setup
        self._trainer = trainer
        self._splits = splits
        self._scored: tuple[Scorecard, Answers] | None = None
        self._weights = ""
        self._trained_alone: Answers | None = None

    def score(self, found: Score, weights: str) -> None:
        """Score the weights that are in the model now, which have this hash, and for which this was found."""
        self._scored, self._weights = None, weights
        test, loss = self._splits.test, found.loss
        if math.isfinite(loss) and scoring.predicted_by(self._cfg):
            self._write(*scoring.scored(self._trainer.net, self._task, self._cfg, test, loss))
        elif math.isfinite(loss) and math.isfinite(found.answers):
            card = Scorecard(loss, len(test), answers=found.answers)
            score_file.write_card(Path(self._setup.checkpoint_folder), card, weights)

    def compare(self, solved_alone: Callable[[], nn.Module] | None) -> None:
        """Add what this member's files alone give: a head from its own summary, or `Task.alone`."""
        if self._scored is None or not (solved_alone or self._task.alone):
            return
        card, together = self._scored
        with suppress(Interrupted, P2PTrainError):  # the result counts without it
            alone = self._answers(solved_alone()) if solved_alone else self._train_alone()
            gain = scoring.gain(together, alone, self._cfg.predicted, self._splits.test.groups)
            self._write(replace(card, gain=gain), together)

    def _train_alone(self) -> Answers:
        if self._trained_alone is None:
            device = self._trainer.vector.flat.device
            assert self._task.alone is not None
            task, cfg, predicted = self._task.alone(self._task, self._cfg)
            splits = split(task, cfg, device, self._setup)
            net = at_home.alone(task, cfg, self._setup, splits, device).trainer.net
            self._trained_alone = scoring.answers_of(net, task, cfg, splits.test, predicted)
        return self._trained_alone

    def _answers(self, net: nn.Module) -> Answers:
        return scoring.answers_of(net, self._task, self._cfg, self._splits.test)

    def _write(self, card: Scorecard, answers: Answers) -> None:
        self._scored = card, answers
        score_file.write_card(Path(self._setup.checkpoint_folder), card, self._weights)
