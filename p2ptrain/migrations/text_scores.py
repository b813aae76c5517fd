"""Has the best weights of a text scored again, since readers before the fourth cut other windows from it.

Their stored loss could otherwise pass for better than that of later weights.
"""

from collections.abc import Iterator
from functools import partial

import msgspec

from p2ptrain.coordination.result import OTHER_DATA
from p2ptrain.migrations import checkpoints
from p2ptrain.migrations.best_weights import record_from_checkpoint
from p2ptrain.migrations.checkpoints import UNREADABLE
from p2ptrain.migrations.manifest import FIRST_PROTOCOL
from p2ptrain.migrations.settled_result import settled_by
from p2ptrain.migrations.step import Change, Folder
from p2ptrain.system import durable


def score_again(folder: Folder) -> Iterator[Change]:
    """A finished run keeps its result."""
    if (checkpoint := next(checkpoints.newest_first(folder.checkpoint), None)) is None:
        return
    manifest = folder.manifest()
    is_older = manifest.protocol == FIRST_PROTOCOL and int(manifest.task_config.get("reader") or 1) < 4
    if manifest.task != "text" or not is_older:
        return
    file = folder.path / "result"
    try:
        if file.exists():
            stored = msgspec.msgpack.decode(file.read_bytes())
        elif settled_by(checkpoint, manifest):
            return
        else:
            found = record_from_checkpoint(folder.blobs, checkpoint.memory)
            stored = {"result": msgspec.msgpack.decode(found.encode())}
            stored["best_at"] = checkpoint.path.stat().st_mtime
        result = stored["result"]
        if result["is_final"] or not result["best"] or result.get("data") == OTHER_DATA:
            return
    except UNREADABLE:
        return
    result["data"] = OTHER_DATA
    yield partial(durable.write, file, msgspec.msgpack.encode(stored))
