"""The result of a run as front ends see it. `display/scores.py` puts it into words."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.coordination.different_data.scores import Overall


class ResultView(Struct, frozen=True):
    """The weights that `export` takes. Every figure was measured on them.

    weights: the run's `last` or `best` ones here, or those `fetched` from the member `source`.
    time: when they were measured, or else when the run ended; in Unix time.
    work: the steps in them, which under `diloco` are those of all members.
    step: this member's steps then; null if that is not known.
    loss, accuracy: on this member's validation data. The last weights have only `node.test_loss`.
    overall: on the held-out data of the members that have scored them, if members' data differ.
    later_loss: this member's last validation loss, if it is of later weights.
    solved_from: the members whose summaries their head was solved from; 0 if it was trained.
    """

    weights: Literal["last", "best", "fetched"]
    time: float
    work: int
    is_final: bool
    step: int | None = None
    loss: float | None = None
    accuracy: float | None = None
    overall: Overall | None = None
    later_loss: float | None = None
    source: str = ""
    solved_from: int = 0


class FetchCommand(Struct, frozen=True):
    """Fetch the swarm's model, if a member is ahead of this one. Repeat the command to see how far that is.

    bytes_max: the most that weights of this model can take.
    """

    bytes_max: Annotated[int, Meta(ge=1)]


class FetchState(Struct, frozen=True):
    """How far a `FetchCommand` is. It ends in one of the last three states."""

    state: Literal["asking", "downloading", "fetched", "current", "unanswered"]
    done_bytes: int = 0
    size_bytes: int = 0
