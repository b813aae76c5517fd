"""How far a member trusts its own steps. `recovery.py` decides, and the rounds obey.

state       takes steps           in the rounds   ends when
TRAINING    yes                   yes             its loss rises
PROBATION   at a quarter rate     no              the loss shows what its own steps do
CONFIRMING  yes                   yes             it has a vote, and has evaluated the shared weights again
STOPPED     no                    no              its GPU repeats a known loss
"""

import math
from enum import Enum, auto

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.state.outbox import Outbox

MISCOMPUTES = "its GPU gives a wrong loss for weights that are known to be good"
NOT_FINITE = "its steps give values that are not finite, even at the lowest learning rate"
DIFFERS = "its steps keep spoiling good weights, and other members' steps do not"
"""These are the only reasons to blame a GPU."""


class Health(Enum):
    TRAINING = auto()
    PROBATION = auto()
    CONFIRMING = auto()
    STOPPED = auto()


APART = (Health.PROBATION, Health.STOPPED)

NEXT = {
    Health.TRAINING: (Health.PROBATION, Health.CONFIRMING, Health.STOPPED),
    Health.PROBATION: (Health.TRAINING, Health.CONFIRMING, Health.STOPPED),
    Health.CONFIRMING: (Health.TRAINING, Health.PROBATION, Health.STOPPED),
    Health.STOPPED: (Health.TRAINING, Health.PROBATION),
}


class HealthState:
    """A member's health, and what has brought it there.

    fault, stopped_at: why its GPU is blamed, usually empty; and when it last failed a test.
    lr_scale: the factor on its learning rate, for the status.
    common_rise_at: when the loss was last found spoilt on every member's own data.
    to_confirm: the archiver whose `ConfirmRequest` is open, and its work.
    """

    def __init__(self, ctx: Context, out: Outbox) -> None:
        self._ctx = ctx
        self._out = out
        self.state = Health.TRAINING
        self.fault = ""
        self.stopped_at: Seconds = 0.0
        self.lr_scale = 1.0
        self.common_rise_at: Seconds = -math.inf
        self.to_confirm: tuple[PeerId, int] | None = None

    def enter(self, state: Health) -> None:
        assert state is self.state or state in NEXT[self.state], (self.state, state)
        self.state = state

    def stop(self, fault: str) -> None:
        """Blame the GPU. The member rests and judges nobody until that passes a test."""
        if not self.fault:
            self._out.add(Note("gpu_stopped", {"reason": fault}))
        self.fault = fault
        self.stopped_at = self._ctx.now
        self.enter(Health.STOPPED)

    def recover(self, state: Health) -> None:
        self.fault = ""
        self.enter(state)

    def on_rate(self, lr_scale: float) -> None:
        self.lr_scale = lr_scale

    def on_common_rise(self) -> None:
        self.common_rise_at = self._ctx.now

    def on_confirm_request(self, archiver: PeerId, work: int) -> None:
        self.to_confirm = archiver, work

    def close_request(self) -> None:
        self.to_confirm = None
