"""What `gossip` stores in a checkpoint."""

from msgspec import Struct

from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.protocol.messages import Offer


class Memory(Struct, frozen=True):
    """State that survives a restart."""

    keep: Offer | None
    mixing: RobustMixing
    older: float = 0.0  # `Staleness.offset`; checkpoints hold this name
    lr_scale: float = 1.0
    has_averaged: bool = False
