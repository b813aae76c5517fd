"""The parts of a status that describe the run. `api.py` exports them."""

from typing import Annotated

from msgspec import Meta, Struct

# Members pass the curve and the roster on to each other, so their values are bounded.
UnixTime = Annotated[float, Meta(ge=0, le=2**34)]
Count = Annotated[int, Meta(ge=0, le=2**62)]
Stage = Annotated[int, Meta(ge=1, le=255)]
Words = Annotated[str, Meta(max_length=80)]
PeerText = Annotated[str, Meta(pattern=r"^[a-z2-7]{52}\Z")]
Caveats = Annotated[tuple[Annotated[str, Meta(max_length=16)], ...], Meta(max_length=16)]

LOSS_MAX = 1e30
Loss = Annotated[float, Meta(ge=-LOSS_MAX, le=LOSS_MAX)]
Share = Annotated[float, Meta(ge=0, le=1)]


class Progress(Struct, frozen=True, kw_only=True):
    """How far the run has come. Times are Unix time in seconds, and None means unknown.

    steps, goal: those done and those planned; the goal is 0 if there is none.
    is_joint: whether they are the steps of all members together. Otherwise they are this node's, or the
        median member's if this node does not train.
    step_tokens, goal_tokens: the tokens in a step, and the goal if it is set in tokens; otherwise 0.
    surplus_tokens: what a crowd has trained beyond the planned pace. They do not count towards the goal.
    expected_tokens: all that the finished model will hold, if that crowd stays.
    is_text: whether the model is a language model, whose perplexity is `exp(loss)`.
    steps_per_s, steps_per_day: over the last half hour; and over the last days, or else as planned.
    last_per_s: the last `steps_per_s` that was known.
    step_s: the time of a step on the average member, as last measured; 0 before that.
    ends: estimated from the daily pace, or from the current one if the end is near or that is all there is.
    advanced, measured: when `steps` last rose, and when this node's loss was measured.
    token_bytes, test_token_bytes: the text in a token of the validation and the test data; 0 if unknown. A
        loss divided by this and by ln 2 is in bits per byte.
    stage: see `p2ptrain swarm next`.
    ends_by: what `ends` goes by: the current `pace`, the last `days`, the last pace for the planned `hours`,
        the `plan` alone, or the founder's `date`.
    planned_hours, ends_in_hours: the plan's hours a day, and the end if the current pace is kept only for
        those. That is given on the first day, when the members' real hours are not known.
    """

    steps: int = 0
    goal: int = 0
    is_joint: bool = False
    step_tokens: int = 0
    goal_tokens: int = 0
    surplus_tokens: int = 0
    expected_tokens: int = 0
    is_text: bool = False
    is_finished: bool = False
    ends: float | None = None
    advanced: float | None = None
    measured: float | None = None
    steps_per_s: float | None = None
    steps_per_day: float | None = None
    token_bytes: float = 0.0
    test_token_bytes: float = 0.0
    stage: int = 1
    ends_by: str = ""
    planned_hours: float = 0.0
    ends_in_hours: float | None = None
    last_per_s: float = 0.0
    step_s: float = 0.0


class RecentSample(Struct, frozen=True):
    """What a language model wrote without a prompt. `time` is Unix time in seconds."""

    time: float
    step: int
    text: str


class RunPoint(Struct, frozen=True):
    """The validation score of the swarm's model at a Unix time, after some work in a stage."""

    time: UnixTime
    stage: Stage
    work: Count
    loss: Loss
    accuracy: Share | None = None


class RunRollback(Struct, frozen=True):
    """At a Unix time, the model went back to this work. `is_ordered` says that the founder chose that."""

    time: UnixTime
    stage: Stage
    work: Count
    lost: Count
    is_ordered: bool


class Member(Struct, frozen=True, kw_only=True):
    """A row of the roster. Apart from its id and when it was seen, it is the member's own word.

    state: a code such as `training`, `paused` or `no_device`; of one that is offline, its last.
    seen: the Unix time at which it was last known to be online.
    samples: the examples that it has trained on in this stage.
    kept_percent: how much of its recent work went into the model, under `diloco`; None if unknown.
    lost_to: if that is low, a code for the cause, such as `upload` or `relay`.
    caveats: codes for the caveats on its scores; see `Overview`.
    """

    peer: PeerText
    name: Words = ""
    version: Words = ""
    device: Words = ""
    examples_per_s: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    state: Words = ""
    is_online: bool = False
    seen: UnixTime = 0.0
    samples: Count = 0
    kept_percent: Annotated[int, Meta(ge=0, le=100)] | None = None
    lost_to: Words = ""
    caveats: Caveats = ()


class Average(Struct, frozen=True):
    """At a Unix time, this member averaged its weights with a peer's. The losses are on its own data."""

    time: UnixTime
    peer: PeerText
    before: float
    after: float


class Account(Struct, frozen=True, kw_only=True):
    """The run as a whole, including what happened while this computer was away.

    curve, rollbacks: of all stages, oldest first. Work is in tokens, or in examples without `example_tokens`.
    members: this one first.
    delivered, reached_server: the Unix time at which this member's work last went into an exchange, and
        whether a server has that.
    keeps_history: whether the swarm has one shared model with snapshots, as under `diloco`.
    kept_percent: this member's, as it is now. Its row has what it last told the others.
    caveats: those that hold for the swarm's score.
    average: this member's last one since it started, under `gossip`.
    """

    curve: tuple[RunPoint, ...] = ()
    rollbacks: tuple[RunRollback, ...] = ()
    members: tuple[Member, ...] = ()
    delivered: UnixTime | None = None
    reached_server: bool = False
    stage: Stage = 1
    example_tokens: Count = 0
    keeps_history: bool = False
    is_founder: bool = False
    kept_percent: Annotated[int, Meta(ge=0, le=100)] | None = None
    caveats: Caveats = ()
    average: Average | None = None
