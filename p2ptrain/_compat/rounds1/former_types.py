"""Two classes with their released fields. Nothing here uses them."""

from dataclasses import dataclass, field

from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco._messages import Mean, Record, Slice
from p2ptrain.strategies.diloco._rounds.aggregator import Part


@dataclass
class OpenRound:
    record: Record
    began: Seconds
    awaited: dict[Slice, bool]
    is_final: bool
    means: dict[Slice, Mean] = field(default_factory=dict)
    excused: list[Slice] = field(default_factory=list)
    late: int = 0
    has_quorum: bool = False
    is_complete: bool = False
    is_inherited: bool = False


@dataclass
class Duty:
    record: Record
    digest: bytes
    index: int
    began: Seconds
    awaited: dict[PeerId, bool]
    parts: dict[PeerId, Part] = field(default_factory=dict)
    heard: dict[PeerId, None] = field(default_factory=dict)
    has_quorum: bool = False
