"""A node's states, the rule for when its trainer can be shut down, and the status that front ends see.

Status snapshots hold no secrets, and text from peers is sanitised.
"""

from enum import StrEnum

from msgspec import Struct

from p2ptrain.coordination.chat_steps import ChatsView
from p2ptrain.coordination.different_data.scores import Overall
from p2ptrain.coordination.pacing import TogetherView
from p2ptrain.coordination.shared_state import Transfer
from p2ptrain.protocol.types import Seconds, plural

TEST_TAG = "node:test"
TRAINER_STOPPED = "the trainer has stopped because this node has finished"

QUIET_S: Seconds = 60.0
"""How long the trainer stays up for requests from late peers (guess)."""


class State(StrEnum):
    """What a node is doing. The values are shown to users."""

    STARTING = "starting"
    TRAINING = "training"
    PAUSED = "paused"
    RECOVERING = "recovering"
    SERVING = "serving"
    FINISHED = "finished"
    LEFT = "left"


class Trigger(StrEnum):
    """An event that can change the state."""

    TRAINER_READY = "trainer ready"
    TRAINER_LOST = "trainer lost"
    SERVE = "serve"
    PAUSE = "pause"
    RESUME = "resume"
    FINISH = "finish"
    LEAVE = "leave"


TRANSITIONS: dict[State, dict[Trigger, State]] = {
    State.STARTING: {
        Trigger.TRAINER_READY: State.TRAINING,
        Trigger.TRAINER_LOST: State.RECOVERING,
        Trigger.SERVE: State.SERVING,
        Trigger.PAUSE: State.PAUSED,
        Trigger.LEAVE: State.LEFT,
    },
    State.TRAINING: {
        Trigger.TRAINER_LOST: State.RECOVERING,
        Trigger.PAUSE: State.PAUSED,
        Trigger.FINISH: State.FINISHED,
        Trigger.LEAVE: State.LEFT,
    },
    State.PAUSED: {
        Trigger.RESUME: State.STARTING,
        Trigger.FINISH: State.FINISHED,
        Trigger.LEAVE: State.LEFT,
    },
    State.RECOVERING: {
        Trigger.TRAINER_READY: State.TRAINING,
        Trigger.PAUSE: State.PAUSED,
        Trigger.LEAVE: State.LEFT,
    },
    State.SERVING: {Trigger.LEAVE: State.LEFT},
    State.FINISHED: {Trigger.LEAVE: State.LEFT},
    State.LEFT: {},
}
"""A server serves until it leaves. A finished node cannot pause, and stays finished if its trainer
stops or dies. No trigger reopens it: that takes `REOPENED`."""


def next_state(state: State, trigger: Trigger) -> State:
    """Return the next state. A trigger that is not in the table changes nothing."""
    return TRANSITIONS[state].get(trigger, state)


def default_reason(state: State, others: int, partners: int) -> str:
    """Describe a state that has no specific cause. Of `others` reachable peers, `partners` train."""
    if state is State.STARTING:
        return "loading the task and the last checkpoint"
    if state is State.SERVING:
        return f"introducing and relaying for {plural(others, 'peer')}"
    if partners:
        return f"with {plural(partners, 'other peer')}"
    alone = "no other peer is training" if others else "no other peer is connected"
    return f"alone: {alone}; add peers with `p2ptrain invite`"


class TrainerLifetime:
    """Keeps the trainer up after the last step, to test and save the result and to serve late peers.

    must_test, must_save: whether the final evaluation and the final checkpoint are still pending.
    """

    def __init__(self) -> None:
        self._finished = self.must_test = self.must_save = False
        self.used_at: Seconds = 0.0

    def on_finished(self, now: Seconds) -> None:
        self._finished = self.must_test = self.must_save = True
        self.used_at = now

    def on_reopened(self) -> None:
        self._finished = self.must_test = self.must_save = False

    def can_stop(self, now: Seconds) -> bool:
        """Return whether the trainer can be shut down to free its memory."""
        return self._finished and not (self.must_test or self.must_save) and now - self.used_at >= QUIET_S


class PeerView(Struct, frozen=True):
    """What this node knows about a member. `age_s` is the age of its report; for `data`, see `Contact`.

    last_move, adopted_from: as in `NodeView`.
    """

    peer: str
    short: str
    name: str
    connected: bool
    trouble: str
    step: int | None = None
    samples: int | None = None
    loss: float | None = None
    accuracy: float | None = None
    best_loss: float | None = None
    finished: bool = False
    age_s: float | None = None
    strikes: int = 0
    trains: bool = True
    banned: bool = False
    data: str = ""
    paused: bool = False
    last_move: str = ""
    adopted_from: str = ""


class NodeView(Struct, frozen=True):
    """This node's status. `state` is one word, `reason` explains it, and `until` is its end, if known.

    loss, accuracy, metrics: on validation data, after `measured_step` steps. The last are the task's own.
    is_personal: whether the result is meant for, and tested on, data like this node's part.
    trained_alone: whether it finished without any peer's weights in its result.
    partners: the reachable members that train, if `reason` only describes them; otherwise None.
    swarm_step: the steps of all members so far, by their own word; 0 unless the swarm has a goal in tokens.
        Under `diloco`, those that are in the model.
    lost_steps: under `diloco`, steps that were in this member's weights and are not in the model.
    download: of the shared weights, while it lasts.
    is_handing_over: whether a stop or a pause waits for this member's work to reach another.
    is_current: under `diloco`, whether it has the newest weights that it knows of.
    gpu_fault: why it has stopped training until its GPU passes a test; usually empty.
    rollbacks, rolled_back_steps: how often the swarm went back to a snapshot, and the steps that it gave up.
    last_move: the last jump to other weights, such as "restarted at step 350"; empty if there was none.
    adopted_from: if that was to another member's weights, its short id.
    has_own_data: whether each member brings its data, so that all those figures are of this one's.
    overall: the common model's score on all members' held-out data, if that differs.
    race: how the race for the learning rate stands, or what it chose; empty without one.
    """

    state: str
    reason: str
    until: str
    activity: str
    step: int
    samples: int
    steps: int
    loss: float | None
    accuracy: float | None
    best_loss: float | None
    test_loss: float | None
    test_accuracy: float | None
    saved_step: int
    parameters: int
    peers: tuple[PeerView, ...]
    is_personal: bool = False
    measured_step: int | None = None
    together: TogetherView = TogetherView()
    trained_alone: bool = False
    partners: int | None = None
    swarm_step: int = 0
    lost_steps: int = 0
    download: Transfer | None = None
    is_handing_over: bool = False
    is_current: bool = False
    gpu_fault: str = ""
    rollbacks: int = 0
    rolled_back_steps: int = 0
    last_move: str = ""
    has_own_data: bool = False
    overall: Overall | None = None
    race: str = ""
    chats: ChatsView | None = None
    metrics: dict[str, float] = {}
    adopted_from: str = ""
