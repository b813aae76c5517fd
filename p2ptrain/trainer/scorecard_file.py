"""The scorecard of a run's result, which its trainer leaves beside the checkpoint. Does not import torch."""

from contextlib import suppress
from pathlib import Path

import msgspec

from p2ptrain.protocol.scorecard import Scorecard
from p2ptrain.system import durable, portable

FILE = "scorecard.json"


def read(folder: Path, test_loss: float | None) -> Scorecard | None:
    """Return the scorecard, if it is of the weights that have this loss on the test data."""
    if test_loss is None:
        return None
    try:
        card = msgspec.json.decode(portable.retry_while_locked((folder / FILE).read_bytes), type=Scorecard)
    except OSError, ValueError:
        return None
    return card if card.loss == test_loss else None


def write(folder: Path, card: Scorecard) -> None:
    with suppress(OSError):  # the resource policy reports a full disk
        durable.write(folder / FILE, msgspec.json.encode(card))
