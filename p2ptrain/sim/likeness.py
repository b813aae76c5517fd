"""`--like`: a small model is trained, while its node sees the sizes of a large one.

Timeouts, pacing and budgets all follow from the sizes that a trainer reports, so scaling those is enough.
Positions in the weights, such as `numbers` and ranges, stay true.
"""

from msgspec.structs import replace

from p2ptrain.protocol import limits
from p2ptrain.protocol.inputs import Encoded, Input, Published, TrainerReady

LIKE_MAX = 2 * 10**9
"""The weights of a larger model and their momentum would not fit in a blob."""


def enlarged[Reply: Input](reply: Reply, scale: float) -> Reply:
    """Return a trainer's reply as it would be for a model with `scale` times the parameters."""

    def charged(size_bytes: int) -> int:
        return min(max(1, round(scale * size_bytes)), limits.BLOB_BYTES_MAX)

    changes: dict[str, object]
    if isinstance(reply, TrainerReady):
        changes = {
            "parameters": round(scale * reply.parameters),
            "blob_bytes": charged(reply.blob_bytes),
            "numbers": reply.numbers or reply.parameters,
        }
    elif isinstance(reply, Published):
        changes = {"size_bytes": charged(reply.size_bytes)}
    elif isinstance(reply, Encoded):
        changes = {"pieces": tuple(replace(one, size_bytes=charged(one.size_bytes)) for one in reply.pieces)}
    else:
        return reply
    return replace(reply, **changes)
