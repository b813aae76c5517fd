"""What every screen says of a swarm. `planning/overview.py` makes it, and `display/overview.py` words it."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.control.run import Caveats, Count, Loss, PeerText, Share, Stage, UnixTime, Words

State = Literal["unknown", "empty", "training", "idle", "ended"]


class SwarmScore(Struct, frozen=True, kw_only=True):
    """The score that stands for the swarm's model, measured at a Unix time.

    on: the data. During a run it is always `validation`.
    members: if members' data differ, those on whose data it was measured; 0 if that is not known.
    error, examples: the standard error of a loss on test data, and the size of that data; otherwise 0.
    token_bytes: see `Progress`.
    """

    time: UnixTime
    loss: Loss
    accuracy: Share | None = None
    on: Literal["validation", "test"] = "validation"
    members: Count = 0
    error: Annotated[float, Meta(ge=0, le=1e30)] = 0.0
    examples: Count = 0
    token_bytes: Annotated[float, Meta(ge=0, le=1e3)] = 0.0


class Outcome(Struct, frozen=True, kw_only=True):
    """How a run has ended, in the words of one member. Members pass it on, so its values are bounded.

    stage, goal, rollbacks: it holds only for this stage, this digest of the goal and this many rollbacks.
    step, steps, work: the author's own steps, those of `Progress`, and those in the weights.
    began: the Unix time at which the run began. It ended at the time of `score`.
    learnt_from: if members' data differ, how many members' data the weights have.
    blob, size_bytes: the file of the weights; empty if they are the last snapshot, or not for others.
    is_kept: whether a server has all that an export needs.
    last_slot: the newest member when a server took this word. Those after it have no say.
    weights: the hash of the values that have this score; empty if the author's trainer never has them all.
    """

    stage: Stage
    goal: Annotated[str, Meta(max_length=64)]
    rollbacks: Count = 0
    author: PeerText
    step: Count = 0
    steps: Count = 0
    work: Count = 0
    began: UnixTime
    score: SwarmScore
    caveats: Caveats = ()
    learnt_from: Count = 1
    blob: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    size_bytes: Count = 0
    is_kept: bool = False
    last_slot: Count = 0
    weights: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""


class Pace(Struct, frozen=True, kw_only=True):
    """What has been measured of a run's speed, as in `Progress`. Newcomers get it, so it is bounded."""

    step_s: Annotated[float, Meta(ge=0, le=1e6)] = 0.0
    ends: UnixTime | None = None
    ends_by: Words = ""
    ends_in_hours: UnixTime | None = None
    planned_hours: Annotated[float, Meta(ge=0, le=24)] = 0.0


class Overview(Struct, frozen=True, kw_only=True):
    """The swarm in brief. Nothing in it is from private files, so that anyone may see it.

    subject, data: what is trained, and on what.
    is_text: see `Progress`.
    state: `empty` before any work, `idle` while nobody trains, and `unknown` without a running daemon.
    training: the computers that train now.
    score: of the result once the run has ended, and until then of the present model.
    caveats: codes for why the score may not be that on new data, such as `giveaway`.
    began, ended: Unix times; null if that is not known, or has not happened.
    model: where a visitor gets the result: from the `server`, or while one of the `members` is online. With
        `none`, there is no model for visitors, since each member has its own or runs a script.
    pace: null until it has been measured.
    added: the members that have added their files since the run ended. Their model has no score.
    """

    subject: str
    data: str
    is_text: bool = False
    state: State = "unknown"
    training: int = 0
    score: SwarmScore | None = None
    caveats: tuple[str, ...] = ()
    began: float | None = None
    ended: float | None = None
    model: Literal["server", "members", "none"] = "members"
    pace: Pace | None = None
    added: int = 0
