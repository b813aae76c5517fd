"""The scorecard of a run's result, which its trainer leaves beside the checkpoint. Does not import torch."""

from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.protocol.scorecard import Scorecard
from p2ptrain.system import durable, portable

FILE = "scorecard.json"


class _Owner(Struct, frozen=True):
    """The one key that the file has besides the card's. A card without it goes with a test without one."""

    weights: str = ""


def read(folder: Path, weights: str | None) -> Scorecard | None:
    """Return the scorecard, if it is of the weights with this hash. None stands for untested weights."""
    if weights is None:
        return None
    try:
        data = portable.retry_while_locked((folder / FILE).read_bytes)
        is_theirs = msgspec.json.decode(data, type=_Owner).weights == weights
        return msgspec.json.decode(data, type=Scorecard) if is_theirs else None
    except OSError, ValueError:
        return None


def write(folder: Path, card: Scorecard, weights: str) -> None:
    with suppress(OSError):  # the resource policy reports a full disk
        durable.write(folder / FILE, msgspec.json.encode(msgspec.to_builtins(card) | {"weights": weights}))
