"""Brings files of weights into `home/kept.py`'s folder, and deletes those that nothing names any more."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.training.shared_files import download, timeout_for
from p2ptrain.home import kept
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.blobs.chunks import clear_parts
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.trainer import swarm_files


class Store:
    """A daemon has one, which knows the files that are on their way."""

    def __init__(self, folder: SwarmFolder) -> None:
        self._folder = folder
        self._in_use: Counter[BlobId] = Counter()
        self._turns: WeakValueDictionary[BlobId, asyncio.Lock] = WeakValueDictionary()

    async def fetch(self, driver: Driver, sources: list[PeerId], file: Piece, timeout_s: Seconds) -> None:
        """Download a file, unless this computer has it. Raises OSError or P2PTrainError."""
        folder, blob = self._folder, file.blob
        # At the end of a run, the best copy and the result are often the same file.
        async with self._turns.setdefault(blob, asyncio.Lock()):
            if (folder.kept / blob).exists():
                return
            if (folder.blobs / blob).exists():
                return swarm_files.link(folder.blobs / blob, folder.kept / blob)
            await download(driver, sources, blob, file.size_bytes, folder.kept, timeout_s)

    @asynccontextmanager
    async def holding(self, driver: Driver, sources: list[PeerId], file: Piece) -> AsyncIterator[None]:
        """Fetch a file that no record names yet. It stays after the block only if one does by then."""
        self._in_use += Counter([file.blob])
        try:
            await self.fetch(driver, sources, file, timeout_for(file.size_bytes))
            yield
        finally:
            self._in_use -= Counter([file.blob])
            self.delete_unused()

    def delete_unused(self) -> None:
        clear_parts(self._folder.kept)
        kept.release(self._folder, kept.files(self._folder) - self._in_use.keys())
