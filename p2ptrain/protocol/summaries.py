"""What members say about their summaries; see `strategies/summaries/`.

Each member has one `Entry`, which it signs anew whenever it changes. Fields may only be appended.
"""

import hashlib
from collections.abc import Iterable, Sequence
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import TAG_BYTES, Natural, PeerEvaluation, PeerName, Piece
from p2ptrain.protocol.types import BlobId, clean

FOLDER = "head"
"""The folder of the summaries, beside that of a swarm's blobs."""

AUTHORS_MAX = 128
"""The members whose summaries are kept. Those that joined first have the places."""

ONLY_SUMMARIES = 1
"""A command that allows a fetch so few bytes wants no weights."""

ABSENT_SHOWN = 8


def absence(classes: Sequence[str], examples: str) -> str:
    """Say that no summary has these classes."""
    names = ", ".join(map(clean, classes[:ABSENT_SHOWN]))
    more = f" and {len(classes) - ABSENT_SHOWN:,} more" if len(classes) > ABSENT_SHOWN else ""
    return f"the model cannot answer {names}{more}: no member's summary has such {examples}"


ADAPTER_DIRECTIONS = 128
"""Of each layer's inputs, in the summary of an adapter. Half as many cost up to five points (measured)."""


class Tuned(Struct, frozen=True, array_like=True):
    """The fine-tuned weights for which a member wants the head to be solved again.

    rank: how many members had scored them, and its steps, if the author proposes them; None if it agrees.
    summary: of the author's examples as these weights see them; None until all authors name the same weights.
    verdict: on the head that is solved from all such summaries.
    """

    weights: Piece
    rank: tuple[Natural, Natural] | None = None
    summary: Piece | None = None
    verdict: PeerEvaluation | None = None


class LocalRound(Struct, frozen=True, array_like=True):
    """The training that a member has under way, from the step `began` to `until` at most.

    data: as in `Entry`.
    repair: its number, if it only learns again what the others' adapters have spoilt; otherwise 0.
    beside: names the others' summaries that it began with.
    """

    data: Annotated[str, Meta(max_length=32)]
    began: Natural
    until: Natural
    repair: Natural = 0
    beside: Annotated[bytes, Meta(max_length=TAG_BYTES)] = b""


class Learnt(Struct, frozen=True, array_like=True):
    """How the local round ended that gave a member's summary: with this share of its `answers` right.

    repairs, beside: as in `LocalRound`.
    members: those with a summary then.
    """

    answers: Annotated[float, Meta(ge=0, le=1)]
    repairs: Natural
    members: Natural
    beside: Annotated[bytes, Meta(max_length=TAG_BYTES)]


class Entry(Struct, frozen=True, array_like=True):
    """A member's part in the head, or in the combined adapter.

    data: changes when its files do, and tells nothing else.
    examples: those in its summary.
    summary: of its examples as the pretrained model sees them, or of its adapter. None if it gives none.
    verdict: on the head that is solved from all such summaries. It names them by `name_of`.
    """

    author: PeerName
    data: Annotated[str, Meta(max_length=32)] = ""
    examples: Natural = 0
    summary: Piece | None = None
    verdict: PeerEvaluation | None = None
    tuned: Tuned | None = None
    local_round: LocalRound | None = None
    learnt: Learnt | None = None

    @property
    def files(self) -> list[Piece]:
        """The summaries that are passed on with this entry."""
        return list(filter(None, (self.summary, self.tuned.summary if self.tuned else None)))


def bytes_max(manifest: Manifest) -> int:
    """Return the size of the largest summary that members take."""
    traits, parameters = manifest.traits, manifest.plan.parameters if manifest.plan else 0
    return traits.summary_bytes + traits.summary_bytes_per_parameter * parameters


def blobs_of(summaries: Iterable[Piece | None]) -> tuple[BlobId, ...]:
    """Put summaries into the order in which everybody adds them. A copy of another's counts once."""
    return tuple(sorted(dict.fromkeys(one.blob for one in summaries if one is not None)))


def name_of(summaries: tuple[BlobId, ...], weights: BlobId | None = None) -> bytes:
    """Name the model that is solved from these. Its blob will not do, since processors round differently."""
    return hashlib.sha256(" ".join((weights or "", *summaries)).encode()).digest()[:TAG_BYTES]
