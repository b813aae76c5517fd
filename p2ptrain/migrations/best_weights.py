"""Finds the best weights that a version before 0.5.0 has left. It kept no record of the result.

This is no step of `folder.py`, because it also stands in for a record that is damaged.
"""

from pathlib import Path

import msgspec

from p2ptrain.coordination.different_data.scores import split_memory
from p2ptrain.coordination.result import Best, Result
from p2ptrain.protocol.messages import Offer

_OFFER_START = b"\x94\xd9\x40"
"""In msgpack, an array of four that begins with a string of 64 bytes."""

_OFFER_BYTES_MAX = 100


def record_from_checkpoint(blobs: Path, memory: bytes) -> Result:
    """Return the record that a checkpoint's memory stands for.

    Each strategy has its own form of memory, but in all of them the first offer is that of the best weights.
    """
    starts = (memory.find(_OFFER_START + one.name.encode()) for one in blobs.glob("?" * 64))
    start = min((one for one in starts if one >= 0), default=None)
    offer = None if start is None else _offer_at(memory[start : start + _OFFER_BYTES_MAX])
    if offer is None:
        return Result()
    scores = split_memory(memory)[0]
    is_common = len(scores.table) > 1 and scores.last is not None
    return Result(Best(offer), may_be_outdated=not is_common)


def _offer_at(data: bytes) -> Offer | None:
    """Decode the offer with which some bytes begin."""
    for end in range(len(_OFFER_START) + 64, len(data) + 1):
        try:
            return msgspec.msgpack.decode(data[:end], type=Offer)
        except msgspec.DecodeError:
            continue
    return None
