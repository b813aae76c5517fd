"""Names a run's goal by `goal_digest` in the three places where releases up to 0.7.0 named it otherwise.

Neither of their two names had the run's date, so it counts as today's.
"""

import hashlib
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from p2ptrain.coordination.result import goal_digest
from p2ptrain.migrations import checkpoints
from p2ptrain.migrations.checkpoints import UNREADABLE
from p2ptrain.migrations.step import Change, Folder, runs_of
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import TAG_BYTES
from p2ptrain.system import durable

IS_SNAPSHOT, GOAL = 3, 4
"""Places in the array of a `Held`, which once ended before the second."""


def name_by_digest(folder: Folder) -> Iterator[Change]:
    for run in runs_of(folder):
        for file in (run / "result", run / "kept" / "accepted"):
            with suppress(*UNREADABLE):
                yield from _in_record(file, folder if run == folder.path else None)
    for checkpoint in checkpoints.newest_first(folder.checkpoint):
        with suppress(*UNREADABLE):
            yield from _in_checkpoint(checkpoint, folder)


def aim_of(manifest: Manifest) -> list[Any]:
    """Return the goal as a checkpoint had it."""
    return [manifest.steps or -manifest.swarm_steps, manifest.target_loss]


def _in_record(file: Path, present: Folder | None) -> Iterator[Change]:
    """The name was the `repr` of the steps, tokens and target. A past stage's manifest has no date."""
    stored = msgspec.msgpack.decode(file.read_bytes())
    if not stored["goal"].startswith("("):
        return
    ends_at = present.manifest().ends_at if present else 0
    digest = hashlib.sha256(f"{stored.pop('goal')[:-1]}, {ends_at})".encode()).digest()[:TAG_BYTES]
    if held := stored.get("held"):
        held += [False, b""][len(held) - IS_SNAPSHOT :]
        held[GOAL] = held[GOAL] or digest
    else:
        stored["goal"] = digest.hex()
    yield partial(durable.write, file, msgspec.msgpack.encode(stored))


def _in_checkpoint(checkpoint: checkpoints.Checkpoint, folder: Folder) -> Iterator[Change]:
    """A state for another goal is not used, and so needs no name."""
    layers, memory = checkpoints.unwrap(checkpoint.memory)
    stopping = layers[checkpoints.STOPPING]
    if stopping.pop("aim") == aim_of(manifest := folder.manifest()) and checkpoint.is_whole():
        stopping["goal"] = goal_digest(manifest)
        yield partial(checkpoint.rewrite, checkpoints.wrap(layers, memory), {})
