"""Which files a run has read, and the caveats on their scores. Does not import torch.

A trainer leaves the record beside its checkpoint, for whatever shows a score without reading the files.
"""

from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.protocol.scorecard import Scorecard
from p2ptrain.system import durable, portable

FILE = "data.json"


class DataRecord(Struct, frozen=True):
    path: str = ""
    caveats: tuple[str, ...] = ()


def read(folder: Path) -> DataRecord:
    try:
        return msgspec.json.decode(portable.retry_while_locked((folder / FILE).read_bytes), type=DataRecord)
    except OSError, ValueError:
        return DataRecord()


def caveats(folder: Path, card: Scorecard | None) -> tuple[str, ...]:
    """Return those of the data, and those of the result's scorecard."""
    return read(folder).caveats + (card.caveats if card else ())


def write(folder: Path, record: DataRecord) -> None:
    with suppress(OSError):  # the resource policy reports a full disk
        durable.write(folder / FILE, msgspec.json.encode(record))
