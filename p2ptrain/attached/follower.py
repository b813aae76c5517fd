"""What `attach` returns on the ranks of a DDP job other than the first."""

from contextlib import suppress
from typing import Any

from p2ptrain.attached.member import Attached
from p2ptrain.attached.ranks import Ranks
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.loop.user_loop import UserLoop, UserLoopTrainer
from p2ptrain.trainer.seeds import undisturbed
from p2ptrain.trainer.training.learning_rate import LoopGain
from p2ptrain.trainer.weights.evaluate import evaluating


class Follower(Attached):
    """Each call waits for the same call on rank 0, and takes over what that has changed."""

    def __init__(self, loop: UserLoop, ranks: Ranks) -> None:
        self._loop, self._leader, self._gain = loop, ranks, LoopGain(loop.optimizer)
        self._ranks = ranks
        self._trainer = UserLoopTrainer(loop._replace(restart=lambda _: None))
        loop.vector.release()
        self._follow()

    def _follow(self) -> Any:
        loop, trainer = self._loop, self._trainer
        while "evaluates" in (told := self._leader.broadcast()):
            assert loop.evaluate is not None
            with suppress(Exception), undisturbed(trainer.randomness), evaluating(loop.net):
                loop.evaluate(loop.net)  # rank 0 reports any error
        if "error" in told:
            raise told["error"]
        vars(self).update(told["attributes"])
        trainer.step, trainer.samples, trainer.lr_scale, self._gain.gain, self._gain.power = told["progress"]
        if loop.optimizer is not None and told["optimizer"] is not None:
            loop.optimizer.load_state_dict(told["optimizer"])
        return told["result"]

    def step(self, samples: int = 1) -> None:
        self._follow()

    def settle(self) -> None:
        self._follow()

    def finish(self, timeout_s: Seconds | None = None) -> bool:
        return bool(self._follow())

    @property
    def lost(self) -> str:
        return ""

    def close(self) -> None:
        self._gain.remove()
        self._trainer.lr_scale = 1.0
