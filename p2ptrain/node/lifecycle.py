"""The states of a node, as a table. A missing entry means: nothing changes.

What a trainer is still needed for after the last step; then it may give its memory back.
"""

from enum import StrEnum

from p2ptrain.protocol.inputs import Evaluated, Input, LearnFailed, Saved, TrainerLost
from p2ptrain.protocol.types import Seconds, count

TEST_TAG = "node:test"
RESTS = "the trainer rests: this node has finished"

QUIET_S: Seconds = 60.0
"""Who comes late asks for something within that time (guess)."""


class TrainerLifetime:
    """The result is to be measured and saved, and others may have questions that take a trainer.

    saves: whether a checkpoint of the end is still to be written.
    """

    __slots__ = ("_asked_at", "_began", "_measures", "saves")

    def __init__(self) -> None:
        self._began = self._measures = self.saves = False
        self._asked_at: Seconds = 0.0

    def begin(self, now: Seconds) -> None:
        """The last step was taken."""
        self._began = self._measures = self.saves = True
        self._asked_at = now

    def ask(self, now: Seconds) -> None:
        """Something is asked of the trainer."""
        self._asked_at = now

    def see(self, event: Input) -> None:
        """Take what the trainer answers; what cannot be done any more is no duty."""
        match event:
            case Evaluated(tag=tag) | LearnFailed(tag=tag) if tag == TEST_TAG:
                self._measures = False
            case Saved() | TrainerLost():
                self.saves = False

    def are_over(self, now: Seconds) -> bool:
        """Say whether no trainer is needed any more."""
        return self._began and not (self._measures or self.saves) and now - self._asked_at >= QUIET_S


class State(StrEnum):
    """What a node is doing, in one word that people read."""

    STARTING = "starting"
    TRAINING = "training"
    PAUSED = "paused"
    RECOVERING = "recovering"
    SERVING = "serving"
    FINISHED = "finished"
    LEFT = "left"


class Turn(StrEnum):
    """What moves a node from state to state."""

    TRAINER_READY = "trainer ready"
    TRAINER_LOST = "trainer lost"
    SERVE = "serve"
    PAUSE = "pause"
    RESUME = "resume"
    FINISH = "finish"
    LEAVE = "leave"


TRANSITIONS: dict[State, dict[Turn, State]] = {
    State.STARTING: {
        Turn.TRAINER_READY: State.TRAINING,
        Turn.TRAINER_LOST: State.RECOVERING,
        Turn.SERVE: State.SERVING,
        Turn.PAUSE: State.PAUSED,
        Turn.LEAVE: State.LEFT,
    },
    State.TRAINING: {
        Turn.TRAINER_LOST: State.RECOVERING,
        Turn.PAUSE: State.PAUSED,
        Turn.FINISH: State.FINISHED,
        Turn.LEAVE: State.LEFT,
    },
    State.PAUSED: {
        Turn.RESUME: State.STARTING,
        Turn.FINISH: State.FINISHED,
        Turn.LEAVE: State.LEFT,
    },
    State.RECOVERING: {
        Turn.TRAINER_READY: State.TRAINING,
        Turn.PAUSE: State.PAUSED,
        Turn.LEAVE: State.LEFT,
    },
    State.SERVING: {
        Turn.LEAVE: State.LEFT,
    },
    State.FINISHED: {
        Turn.LEAVE: State.LEFT,
    },
    State.LEFT: {},
}
"""A bootstrap serves until it leaves.
A finished node has nothing left to pause, and stays finished whether its trainer rests or dies."""


def follow(state: State, turn: Turn) -> State:
    """Return the state after a turn."""
    return TRANSITIONS[state].get(turn, state)


def usual_reason(state: State, others: int, partners: int) -> str:
    """Say why a node is in a state that nothing special led to.

    Args:
        state: now.
        others: members that can be reached.
        partners: those of them that train.
    """
    if state is State.STARTING:
        return "loading the task and the last checkpoint"
    if state is State.SERVING:
        return f"introduces and relays for {count(others, 'peer')}"
    if partners:
        return f"with {count(partners, 'other peer')}"
    alone = "nobody else trains now" if others else "no other peer is connected"
    return f"alone: {alone}; `p2ptrain invite` lets others in"
