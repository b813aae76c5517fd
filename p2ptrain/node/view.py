"""Immutable status snapshots for front ends. They hold no secrets, and text from peers is sanitised."""

from msgspec import Struct

from p2ptrain.strategy.pacing import TogetherView


class PeerView(Struct, frozen=True):
    """What this node knows about a member. `age_s` is the age of its report; for `data`, see `Contact`."""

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


class NodeView(Struct, frozen=True):
    """This node's status. `state` is one word, `reason` explains it, and `until` is its end, if known.

    loss, accuracy: on validation data, after `measured_step` steps.
    is_personal: whether the result is meant for, and tested on, data like this node's part.
    trained_alone: whether it finished without any peer's weights in its result.
    partners: the reachable members that train, if `reason` only describes them; otherwise None.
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
