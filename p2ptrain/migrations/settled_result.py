"""Adds to the record of a run that 0.5.0 has finished for which goal it has ended.

Without that, the run would be reopened at the next start, and could end with other weights.
"""

from collections.abc import Iterator
from functools import partial

import msgspec

from p2ptrain.coordination.result import Settled, goal_digest
from p2ptrain.migrations import checkpoints
from p2ptrain.migrations.checkpoints import UNREADABLE, Checkpoint
from p2ptrain.migrations.goals import aim_of
from p2ptrain.migrations.step import Change, Folder
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.system import durable


def settle(folder: Folder) -> Iterator[Change]:
    file = folder.path / "result"
    try:
        stored = msgspec.msgpack.decode(file.read_bytes())
        if "settled" in stored["result"] or not stored["result"]["is_final"]:
            return
        checkpoint = next(checkpoints.newest_first(folder.checkpoint), None)
        stored["result"]["settled"] = checkpoint and settled_by(checkpoint, folder.manifest())
    except UNREADABLE:
        return
    yield partial(durable.write, file, msgspec.msgpack.encode(stored))


def settled_by(checkpoint: Checkpoint, manifest: Manifest) -> Settled | None:
    """Return None if the goal has changed since, so that there is more to train."""
    layers = checkpoints.unwrap(checkpoint.memory)[0]
    stopping = layers.get(checkpoints.STOPPING, {})
    if stopping.get("result") and stopping["aim"] == aim_of(manifest):
        return Settled(goal_digest(manifest), checkpoint.step, stopping["reason"], is_early=True)
    counted = sum(layers.get(checkpoints.STEPS, {}).values())
    if 0 < manifest.steps <= checkpoint.step or 0 < manifest.swarm_steps <= counted:
        return Settled(goal_digest(manifest), checkpoint.step, "all steps done")
    return None
