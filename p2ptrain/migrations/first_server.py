"""Begins a server's history with the weights that it has kept under the first protocol of `diloco` (0.2.1).

It held whole copies of its members' best weights, and did not know the work in them. So the copy with the
lowest loss gets the least work that counts: a newcomer takes it, and any member that has trained replaces it.
The copies themselves stay.
"""

import hashlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from p2ptrain.migrations.checkpoints import UNREADABLE, Tensors
from p2ptrain.migrations.step import Change, Folder
from p2ptrain.net.admission.succession import KeptCopy
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import hash_blob
from p2ptrain.strategies.diloco import Config
from p2ptrain.strategies.diloco.messages import Position, Term
from p2ptrain.strategies.diloco.state.ancestry import Label
from p2ptrain.strategies.diloco.state.member import FRAGMENT_VALUES_MIN
from p2ptrain.system import durable

if TYPE_CHECKING:
    from p2ptrain.trainer.diloco.rule import Values

HISTORY = "history"
"""The index of `daemon/training/kept_weights.py`."""

BUFFERS = ("running_mean", "running_var")
"""A copy does not say which tensors are trained. If a model has other buffers, members refuse the snapshot
for its size, and the server takes theirs."""

INT8_BLOCK = 1024


def keep_as_history(folder: Folder) -> Iterator[Change]:
    has_trained = any(folder.checkpoint.glob("checkpoint*.safetensors"))
    if has_trained or (folder.kept / HISTORY).exists():
        return
    try:
        copies = msgspec.msgpack.decode((folder.kept / "index").read_bytes(), type=list[KeptCopy])
    except UNREADABLE:
        return
    if not (manifest := folder.manifest()).has_history:
        return
    files = (folder.kept / one.offer.blob for one in sorted(copies, key=lambda one: one.offer.loss))
    if best := next(filter(_is_usable, files), None):
        yield partial(_write_history, best, manifest)


def _is_usable(copy: Path) -> bool:
    """Return False if a copy is damaged, or a member has sent something else than weights."""
    import numpy as np

    try:
        is_whole = hash_blob(copy.read_bytes()) == copy.name
        values = _trained_values(copy)
    except UNREADABLE:
        return False
    return is_whole and len(values) > 0 and bool(np.isfinite(values).all())


def _trained_values(copy: Path) -> Values:
    """Decode a file of `trainer/weights/packing.py` without torch."""
    import numpy as np

    from p2ptrain.trainer.diloco.rule import from_bfloat16

    tensors = Tensors(copy)
    tag = {"f32": "F32", "bf16": "BF16", "int8": "I8"}[tensors.metadata["codec"]]
    data = bytearray()
    for name, entry in tensors.entries.items():
        if entry["dtype"] == tag and not name.endswith(BUFFERS):
            data += tensors.read(name)
    if tag == "I8":
        scales = np.repeat(np.frombuffer(tensors.read(".scales"), "<f4"), INT8_BLOCK)
        values: Values = np.frombuffer(data, np.int8) * scales[: len(data)]
        return values
    return from_bfloat16(np.frombuffer(data, "<u2")) if tag == "BF16" else np.frombuffer(data, "<f4")


def _write_history(copy: Path, manifest: Manifest) -> None:
    import numpy as np

    from p2ptrain.trainer.diloco import snapshot
    from p2ptrain.trainer.diloco.fragments import Fragments
    from p2ptrain.trainer.diloco.pieces import FOLDER, FolderPieces

    values = _trained_values(copy)
    wanted = msgspec.convert(manifest.strategy_config, Config).fragments
    fragments = Fragments(len(values), max(1, min(wanted, len(values) // FRAGMENT_VALUES_MIN)))
    stored = []
    for at in range(fragments.count):
        weights = np.concatenate([view.reshape(-1) for view in fragments.views(values, at)])
        part = snapshot.write(snapshot.Fragment(weights, np.zeros(len(weights), "<u2")))
        piece = FolderPieces(copy.parent).put(part)
        stored.append((len(weights), piece, (), hashlib.sha256(weights.data).digest()))
    durable.sync(copy.parent / FOLDER)
    digest = bytes.fromhex(copy.name)
    label = Label(Position(0, digest, work=1), (Term(digest[:8], 0, 0),), len(values))
    index = {"label": label.encode(), "fragments": stored, "undo": []}
    durable.write(copy.parent / HISTORY, msgspec.msgpack.encode(index))
