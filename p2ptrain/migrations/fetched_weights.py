"""Moves the weights that 0.5.0 to 0.7.0 have downloaded into `fetched/` to `kept/`, in every stage."""

import shutil
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from p2ptrain.migrations.checkpoints import UNREADABLE
from p2ptrain.migrations.step import Change, Folder, runs_of
from p2ptrain.system import durable


def join_kept(folder: Folder) -> Iterator[Change]:
    for run in runs_of(folder):
        if (run / "fetched").is_dir():
            yield partial(_move, run)


def _move(run: Path) -> None:
    old, new = run / "fetched", run / "kept"
    durable.make_folder(new)
    with suppress(*UNREADABLE):  # only the outcome has named a server's copy of the result
        blob = msgspec.json.decode((run / "outcome.json").read_bytes())["blob"]
        if blob and (old / blob).is_file():
            durable.write(new / "final", msgspec.msgpack.encode(blob))
    for file in sorted(old.iterdir()):
        durable.move(file, new / file.name)
    shutil.rmtree(old)
