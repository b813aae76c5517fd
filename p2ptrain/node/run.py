"""Where a node's run stands. The node writes this, and its ending and outer strategy read it."""

from dataclasses import dataclass, field

from p2ptrain.node.lifecycle import State, TrainerLifetime
from p2ptrain.protocol.messages import Report


@dataclass
class Run:
    """One member's run.

    trains: false for a member that only evaluates the others' weights.
    must_rest: the user wants a pause. A finished node has no state for that.
    have_steps_ended: it takes no more steps, and may not have finished. The ending writes this.
    report: the last one that it has signed.
    must_announce: peers wait for what that one says.
    """

    state: State = State.STARTING
    has_trainer: bool = False
    trains: bool = True
    must_rest: bool = False
    have_steps_ended: bool = False
    step: int = 0
    samples: int = 0
    report: Report | None = None
    must_announce: bool = False
    lifetime: TrainerLifetime = field(default_factory=TrainerLifetime)

    @property
    def may_work(self) -> bool:
        return self.state is State.TRAINING and self.has_trainer

    @property
    def is_finished(self) -> bool:
        return self.state is State.FINISHED
