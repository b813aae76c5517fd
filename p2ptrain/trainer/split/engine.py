"""Executes the effects of `pipeline` without ever having the whole model in memory."""

from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace
from torch import Tensor

from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.errors import ConfigError, WeightsError
from p2ptrain.trainer.device import choose_all
from p2ptrain.trainer.engine import Engine, Job
from p2ptrain.trainer.learner import LearnerParts, parts_of_task
from p2ptrain.trainer.process.messages import Outcome, Setup, TrainerEffect
from p2ptrain.trainer.split.stage import SplitStage
from p2ptrain.trainer.split.store import DiskStore
from p2ptrain.trainer.split.trainer import SplitTrainer
from p2ptrain.trainer.training.precision import fastest_precision
from p2ptrain.trainer.training.self_test import prove
from p2ptrain.trainer.weights.comparison import distance
from p2ptrain.trainer.weights.evaluate import Score


class SplitEngine(Engine):
    """For a setup with `split`. Its steps and blobs are those of an `Engine`."""

    _trainer: SplitTrainer
    weights: DiskStore

    def __init__(self, setup: Setup, *args: Any, **kwargs: Any) -> None:
        if len(choose_all(setup.device)) > 1:
            raise ConfigError("a stage trains on a single device", "name one as `device` under [training]")
        kwargs["build"] = partial(parts_of_task, kind=SplitTrainer)
        super().__init__(setup, *args, **kwargs)
        self.sentence = None  # looking for one unasked would hold up the whole pipeline
        with self._randomness.borrowed():
            self._trainer.find_room()

    def _store(self, setup: Setup, parts: LearnerParts) -> DiskStore:
        return DiskStore(self._trainer.vector, self._blobs, setup.checkpoint_folder)

    def ready(self) -> inputs.TrainerReady:
        return replace(super().ready(), room=self._trainer.room, layer_bytes=self._trainer.layer_bytes)

    def tune(self, setup: Setup) -> None:
        """Trial steps would need the whole model."""
        self._trainer.compute_mode.bf16 |= (
            setup.precision == "auto" and fastest_precision(self.device) == "bf16"
        )
        prove(self._trainer.compute_mode, self.notices.append)

    def _begin(self, effect: TrainerEffect) -> Outcome | Job | None:
        trainer = self._trainer
        if isinstance(effect, effects.Stage | effects.Train):
            self.part = None
            try:
                trainer.hold(effect.layers if isinstance(effect, effects.Stage) else (0, len(trainer.chain)))
            except WeightsError as error:
                if isinstance(effect, effects.Train):
                    raise
                position = effect.tag, trainer.step, trainer.samples
                return inputs.Staged(*position, 0, float("nan"), 0.0, error.message, room=trainer.room)
        elif not isinstance(effect, effects.Drop | effects.Halt):
            trainer.vector.flush()
        return super()._begin(effect)

    def _stage(self, effect: effects.Stage) -> SplitStage:
        self._splits.training.set_round(effect.round)
        with self._randomness.borrowed():
            return SplitStage(self._trainer, effect, self._clock, self._splits.validation)

    def _compare(
        self, effect: effects.Evaluate, score: Callable[[], Score]
    ) -> tuple[list[Score], list[float]]:
        if effect.ranges:
            raise WeightsError("a split model is evaluated only as a whole")
        vectors, scores = [self.weights.read(ref) for ref in effect.refs], []
        for values in vectors:
            with self._trainer.vector.streaming(values):
                scores.append(score())
        origins = vectors if effect.origin is None else [self.weights.read(effect.origin)]
        return scores, [distance(values, origins[0]) for values in vectors]

    def _saved_slots(self) -> dict[str, Tensor]:
        """Each round fills its slots anew."""
        return {}
