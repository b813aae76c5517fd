"""Executes `Blind`, by which vertical training matches rows in private."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from p2ptrain.daemon.training.trainer import TrainerProcess
from p2ptrain.net.trust.identity import Blinding
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import (
    Blind,
)
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.types import BlobId
from p2ptrain.trainer.data.row_names import pack, unpack
from p2ptrain.trainer.process.messages import ExportRowNames
from p2ptrain.trainer.weights.blobs import FolderBlobs


class Blinder:
    """Blinds row names with this node's secret, one list at a time: two would share a core and a file."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._blobs = folder, FolderBlobs(folder)
        self._secret, self._lock = Blinding(), asyncio.Lock()

    async def blind(self, effect: Blind, trainer: TrainerProcess, feed: Callable[[Input], None]) -> None:
        """Blind the trainer's or a peer's row names, and feed the result to the node."""
        try:
            async with self._lock:
                names = await self._names(effect, trainer)
                blob, size_bytes = await asyncio.to_thread(self._write, names)
        except P2PTrainError as error:
            feed(inputs.LearnFailed(effect.tag, error.message))
        except OSError as error:
            feed(inputs.LearnFailed(effect.tag, f"row names could not be written: {error.strerror}"))
        else:
            feed(inputs.Published(effect.tag, blob, size_bytes))

    async def _names(self, effect: Blind, trainer: TrainerProcess) -> list[bytes]:
        if effect.names is not None:
            with self._blobs.open(effect.names) as content:
                return unpack(content)
        file = self._folder / "own.names"
        try:
            await trainer.move(ExportRowNames(effect.tag, str(file)))
            return unpack(file.read_bytes())
        finally:
            file.unlink(missing_ok=True)

    def _write(self, names: list[bytes]) -> tuple[BlobId, int]:
        return self._blobs.put(pack(list(self._secret.blind(names))))
