"""What a task's settings mean for training together. The manifest carries it: a server cannot load a task."""

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Natural

Size = Annotated[int, Meta(ge=0, le=limits.BLOB_BYTES_MAX)]


class Summaries(StrEnum):
    """What the members' summaries of their own files are for; see `strategies/summaries/`."""

    NONE = ""
    SOLVED = "solved"
    """They give the model's head, and nobody takes a step."""
    TUNED = "tuned"
    """They give the head, and the swarm's strategy fine-tunes the model below it."""
    COMBINED = "combined"
    """Members train adapters apart, and combine them through their summaries."""
    SPARE = "spare"
    """The swarm's strategy trains the model. They give one only if members never meet."""

    @property
    def give_head(self) -> bool:
        return self in (Summaries.SOLVED, Summaries.TUNED)

    @property
    def replace_strategy(self) -> bool:
        """Whether they carry all that members learn."""
        return self in (Summaries.SOLVED, Summaries.COMBINED)


class Traits(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A task's traits. They follow from its settings alone.

    examples: what messages call the examples, in the plural.
    summaries: what they are for, if members bring their own files. The task then needs a `head`.
    summary_bytes, summary_bytes_per_parameter: a larger summary than their sum is refused.
    has_base: the model is a pretrained one, which needs the extra `models`.
    fine_tunes: adapters or a head are trained on a frozen base.
    pretrains: a language model is trained from scratch, and each member brings a text.
    divides_data: under `diloco`, members tell each other what they have read, and jump over that.
    exchanges_min: in a run of members with different data; 0 for the usual number.
    steps_in_proportion: beside members with other data, Adam's steps grow with the gradient.
    statistics_steps: beside such members, batch norm follows its batches for so long; None for always.
    """

    examples: Annotated[str, Meta(pattern=r"^[a-z ]{1,20}\Z")] = "examples"
    summaries: Summaries = Summaries.NONE
    summary_bytes: Size = limits.MIB
    summary_bytes_per_parameter: Annotated[int, Meta(ge=0, le=1000)] = 0
    has_base: bool = False
    fine_tunes: bool = False
    pretrains: bool = False
    divides_data: bool = False
    exchanges_min: Natural = 0
    steps_in_proportion: bool = False
    statistics_steps: Natural | None = None
