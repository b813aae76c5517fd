"""The settings and messages of `federated`, on which all members must agree."""

import math
import zlib
from enum import StrEnum
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.coordination.outer_step import Outer
from p2ptrain.coordination.setting_types import NonNegative, Positive, PositiveInt, PositiveShare, Share
from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Number, PeerName

USUAL_STEPS = 50

FOLLOWERS_MAX = math.isqrt(limits.PEERS_MAX) + 2


class Algorithm(StrEnum):
    FEDAVG = "fedavg"
    FEDPROX = "fedprox"
    SCAFFOLD = "scaffold"
    FEDBUFF = "fedbuff"


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults were measured on small models unless noted.

    mode: `horizontal`: peers hold different examples with the same features; `vertical`: peers hold different
        features of the same examples, and only `answers`, `round_steps`, `examples`, `ask_again_s` and
        `silence_s` apply; `transfer`: each peer has its own task and shares the body of the model.
    answers: which members have labels in `vertical`: `one` (the first; the others get gradients) or `all`.
    head: the number of final layers that never leave a peer in `transfer`.
    algorithm: `fedavg`; `fedprox` pulls clients towards the global weights; `scaffold` corrects client
        drift, for plain SGD on skewed data with absent peers; `fedbuff` is asynchronous: the global weights
        move after a few updates, and stale ones count less.
    rounds: stop after this many; 0 stops when all members have taken the swarm's steps.
    epochs: passes over a client's data per round; 0 uses `round_steps`.
    round_steps: a client's optimiser steps per round, regardless of its data size; 0 means 50, except that
        for plain `fedavg` without `rounds` the coordinator chooses from the cost of a round.
    participation: the share of members sampled for each round.
    quorum: the share of sampled members needed to close a round.
    outer: how the global weights move: `average`, `momentum`, `nesterov`, `adam` or `yogi`.
    outer_rate: the learning rate of that move; defaults to 1, or to 0.01 for `adam` and `yogi`.
    momentum: for `momentum` and `nesterov`.
    scale_lr: take longer steps as more members join; false leaves the task's optimiser unchanged.
        Applies only to plain `fedavg` without `rounds`.
    pull: the proximal coefficient of `fedprox`.
    buffer: updates per move in `fedbuff`; 0 means 30 % of the clients, and at least 2.
    examples: validation examples for comparing updates and global weights.
    report_s: as in `gossip`.
    ask_again_s: an unanswered request is repeated after this time (guess).
    silence_s: a coordinator that is silent for this long is replaced (guess).
    settle_s: a finished member waits this long for the others, or a quarter of the term so far (guess).
    edition: 2, which new swarms of convolutional networks get, is plain `fedavg` for Muon. A round's
        steps, the outer momentum and the learning rate follow from the members' number and the run's length.
    """

    mode: Literal["horizontal", "vertical", "transfer"] = "horizontal"
    answers: Literal["one", "all"] = "one"
    head: Annotated[int, Meta(ge=1, le=1000)] = 1
    algorithm: Algorithm = Algorithm.FEDAVG
    rounds: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    epochs: Annotated[int, Meta(ge=0, le=1000)] = 0
    round_steps: Annotated[int, Meta(ge=0)] = 0
    participation: PositiveShare = 1.0
    quorum: PositiveShare = 0.7
    outer: Outer = Outer.AVERAGE
    outer_rate: Positive | None = None
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0)] = 0.3
    pull: Share = 0.01
    buffer: Annotated[int, Meta(ge=0, le=1000)] = 0
    examples: PositiveInt = 128
    report_s: Positive = 2.0
    ask_again_s: Positive = 1.0
    silence_s: Positive = 15.0
    settle_s: NonNegative = 20.0
    scale_lr: bool = True
    edition: Literal[1, 2] = 1

    @property
    def is_plain(self) -> bool:
        """Whether this is FedAvg with all members and no fixed rounds. Other variants follow their papers."""
        has_plan = self.rounds or self.epochs or self.participation < 1
        is_average = (
            self.algorithm is Algorithm.FEDAVG and self.outer is Outer.AVERAGE and not self.outer_rate
        )
        return is_average and self.mode == "horizontal" and not has_plan

    @property
    def follows_size(self) -> bool:
        """Whether `sizing.py` sets the rounds, and `forwarding.py` spreads their weights."""
        return self.edition == 2 and self.is_plain and self.scale_lr

    @property
    def is_buffered(self) -> bool:
        return self.algorithm is Algorithm.FEDBUFF

    @property
    def has_control(self) -> bool:
        """Whether clients use control variates."""
        return self.algorithm is Algorithm.SCAFFOLD

    @property
    def is_personal(self) -> bool:
        """Whether each peer's result is specific to its own data."""
        return self.mode == "transfer"


class Task(Message, frozen=True):
    """The coordinator announces the global weights of a round.

    asked: whether the recipient takes part; otherwise it waits.
    last: no member has steps left, so these weights are the result.
    got: the number of the recipient's last received update; 0 if none.
    deadline_s: after this time a client stops training and submits; 0 means no deadline yet.
    control, control_bytes: SCAFFOLD's global control variate, the mean delta per step.
    counted: the number of the recipient's update in that variate; 0 if none.
    steps: the length of this round; 0 follows the settings.
    forwarder: the client that will have the weights for the recipient; None means the coordinator.
    followers: the clients for which the recipient is the forwarder.
    """

    term: Natural
    round: Natural
    blob: BlobName
    size_bytes: BlobBytes
    asked: bool = True
    last: bool = False
    got: Natural = 0
    deadline_s: Annotated[float, Meta(ge=0.0, le=1e6)] = 0.0
    control: BlobName | None = None
    control_bytes: BlobBytes = 1
    counted: Natural = 0
    steps: Natural = 0
    forwarder: PeerName | None = None
    followers: Annotated[tuple[PeerName, ...], Meta(max_length=FOLLOWERS_MAX)] = ()


class Forwarding(Message, frozen=True):
    """A forwarder tells a follower that it has these global weights."""

    blob: BlobName


class Update(Message, frozen=True):
    """A client submits its delta and asks for the next task.

    number: identifies this update; 0 if there has been none.
    step: the client's total steps.
    blob, size_bytes: the delta from the round's weights; None if the job produced nothing.
    steps, samples: the work behind the delta.
    loss: the client's validation loss after training.
    train_loss: the mean training loss in this round.
    """

    term: Natural
    round: Natural
    number: Natural
    step: Natural
    blob: BlobName | None = None
    size_bytes: BlobBytes = 1
    steps: Natural = 0
    samples: Natural = 0
    loss: Number = 0.0
    train_loss: Number = 0.0


class Known(Message, frozen=True):
    """Informs an out-of-date peer of another coordinator or of other global weights.

    holder: the term's coordinator, as far as the sender knows.
    """

    term: Natural
    round: Natural
    blob: BlobName | None = None
    size_bytes: BlobBytes = 1
    holder: PeerName | None = None


class Columns(Message, frozen=True):
    """A party's complete state in `vertical` mode, so that any message makes up for lost ones.

    part: the columns that the sender holds.
    matched: the sender has located its rows among the recipient's.
    names, names_bytes: the sender's row ids, blinded with its secret.
    yours, yours_bytes: the recipient's row ids, blinded by both.
    round: the rounds that the sender has trained.
    given, given_bytes: the sender's current outputs for each row.
    last: the sender takes no more steps.
    heard: the checksum of the recipient's last message, excluding its `heard` field.
    """

    part: Natural
    matched: bool = False
    names: BlobName | None = None
    names_bytes: BlobBytes = 1
    yours: BlobName | None = None
    yours_bytes: BlobBytes = 1
    round: Natural = 0
    given: BlobName | None = None
    given_bytes: BlobBytes = 1
    last: bool = False
    heard: Natural = 0


def checksum(message: Columns | None) -> int:
    """Return the value that acknowledges a message; 0 for no message."""
    return 0 if message is None else zlib.crc32(msgspec.msgpack.encode(replace(message, heard=0)))
