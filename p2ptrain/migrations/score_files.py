"""Joins the four files in which releases up to 0.7.0 stored a run's scores into two, in every stage.

`checkpoint/scorecard.json` goes into the trainer's file, and `outcome.json` into the node's.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from p2ptrain.migrations.checkpoints import UNREADABLE
from p2ptrain.migrations.step import Change, Folder, runs_of
from p2ptrain.protocol.scorecard import Scorecard
from p2ptrain.system import durable
from p2ptrain.trainer import score_file


def join(folder: Folder) -> Iterator[Change]:
    for run in runs_of(folder):
        if (card := run / "checkpoint" / "scorecard.json").exists():
            yield partial(_move_card, card)
        if (outcome := run / "outcome.json").exists():
            yield partial(_move_outcome, outcome)


def _move_card(file: Path) -> None:
    with suppress(*UNREADABLE):
        stored = msgspec.json.decode(file.read_bytes())
        scores = score_file.Scores(msgspec.convert(stored, Scorecard), stored.get("weights", ""))
        durable.write(file.with_name(score_file.FILE), msgspec.msgpack.encode(scores))
    durable.remove(file)


def _move_outcome(file: Path) -> None:
    """Beside a damaged record it is dropped. A server or a finished member sends it again."""
    record = file.with_name("result")
    with suppress(*UNREADABLE):
        stored = msgspec.msgpack.decode(record.read_bytes()) if record.exists() else {"result": {}}
        outcome = msgspec.json.decode(file.read_bytes())
        durable.write(record, msgspec.msgpack.encode(stored | {"outcome": outcome}))
    durable.remove(file)
