"""Places the shared weights of the first protocol of `diloco` (0.2.1) in a history.

Their label was a bare position. They get no ancestry: as with any first weights, members whose bits are the
same begin the same history, and otherwise the one with less work takes the other's snapshot.

The old records cannot be replayed, and are dropped. No work goes with them: what the last ones have moved is
still in the local weights, and goes out with the next update.
"""

from collections.abc import Iterator
from functools import partial

import msgspec
from msgspec.structs import replace

from p2ptrain.migrations import checkpoints
from p2ptrain.migrations.checkpoints import UNREADABLE, Checkpoint
from p2ptrain.migrations.step import Change, Folder
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.strategies.diloco.history.engine import Best, HistoryMemory
from p2ptrain.strategies.diloco.memory import Memory
from p2ptrain.strategies.diloco.messages import Position
from p2ptrain.strategies.diloco.state.ancestry import Label

LABEL = "shared/label"
"""This tensor has a zero, and then the label."""


def place_in_history(folder: Folder) -> Iterator[Change]:
    for checkpoint in checkpoints.newest_first(folder.checkpoint):
        try:
            position = msgspec.msgpack.decode(checkpoint.read(LABEL)[1:], type=Position)
        except UNREADABLE:  # it has no shared weights, or today's label
            continue
        if checkpoint.is_whole():  # a new checksum would hide the damage
            yield partial(_rewrite, checkpoint, _with_whole_goal(position, folder.manifest()))


def _with_whole_goal(position: Position, manifest: Manifest) -> Position:
    """A run ended by its members' counts of steps. Today, nobody believes an end with less work."""
    if not 0 < manifest.swarm_steps == position.ended:
        return position
    goal_work = manifest.swarm_steps * manifest.step_tokens // manifest.example_tokens
    return replace(position, work=max(position.work, goal_work))


def _rewrite(checkpoint: Checkpoint, position: Position) -> None:
    shared = [name for name in checkpoint.entries if name.startswith("shared/") and name.endswith("/weights")]
    label = Label(position, (), sum(checkpoint.entries[name]["shape"][0] for name in shared))
    checkpoint.rewrite(_memory(checkpoint.memory, label), {LABEL: b"\0" + label.encode()})


def _memory(stored: bytes, label: Label) -> bytes:
    """Keep `since` and `followed`. They say how much a member has trained alone."""
    layers, own = checkpoints.unwrap(stored)
    old = msgspec.msgpack.decode(own) if own else {}
    if not (rounds := old.get("rounds")):
        return stored
    history = HistoryMemory(rounds["since"], rounds["followed"], {}, 0.0, [], Best(label))
    layers.pop(checkpoints.STEPS, None)  # a history counts its own work
    return checkpoints.wrap(layers, msgspec.msgpack.encode(Memory(old["progress"], history)))
