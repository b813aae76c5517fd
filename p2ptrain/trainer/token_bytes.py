"""The bytes of text in a held-out token, which turn a loss into bits per byte. Does not import torch.

A trainer measures them on what it evaluates, and leaves them beside its checkpoint.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from p2ptrain.system import durable

FILE = "token-bytes.json"


def read(folder: Path) -> dict[str, float]:
    """Return the figure of each split that has been evaluated."""
    try:
        return msgspec.json.decode((folder / FILE).read_bytes(), type=dict[str, float])
    except OSError, ValueError:
        return {}


def write(folder: Path, split: str, token_bytes: float) -> None:
    with suppress(OSError):  # the resource policy reports a full disk
        durable.write(folder / FILE, msgspec.json.encode(read(folder) | {split: token_bytes}))
