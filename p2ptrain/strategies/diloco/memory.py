"""What a checkpoint keeps of the strategy."""

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.strategies.diloco.backoff import Setbacks
from p2ptrain.strategies.diloco.history.engine import HistoryMemory
from p2ptrain.strategies.diloco.turns import Turn


class Memory(Struct, frozen=True):
    """State that survives a restart."""

    progress: bytes = b""
    history: HistoryMemory | None = None
    setbacks: Setbacks | None = None
    turn: Turn | msgspec.UnsetType = msgspec.UNSET


def recall(ctx: Context, ready: TrainerReady) -> tuple[Memory, Progress]:
    """Decode a checkpoint's memory, and resume the member's progress from it."""
    memory = msgspec.msgpack.decode(ready.memory, type=Memory) if ready.memory else Memory()
    own = Progress()
    own.resume(ctx, replace(ready, memory=memory.progress))
    if not memory.progress:  # a trainer that had no checkpoint yet may have offered weights
        own.restore(ctx, None, 1.0)
    return memory, own
