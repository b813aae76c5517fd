"""Downloads one of the archiver's dated snapshots, for `export --snapshot`. The node knows nothing of it."""

import asyncio

from p2ptrain.control.api import SnapshotDownload
from p2ptrain.home import snapshots
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.blobs.pull import Puller
from p2ptrain.net.event_loop import Background
from p2ptrain.net.transport import Transport
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.limits import UPLOAD_MIN
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco.state.catalogue import KeptSnapshot


class SnapshotDownloads:
    def __init__(self, folder: SwarmFolder, transport: Transport, background: Background) -> None:
        self._folder = folder
        self._transport = transport
        self._background = background
        self._tasks: dict[bytes, asyncio.Task[None]] = {}
        self._failure = ""

    def advance(self, name: str) -> SnapshotDownload:
        """Begin a download unless it is running, and say how far it is. Raises P2PTrainError if it failed."""
        catalogue = snapshots.read(self._folder)
        kept = snapshots.find(catalogue, name)
        if failure := self._failure:
            self._failure = ""
            hint = "check that the server is online, with `p2ptrain peers`, and try again"
            raise P2PTrainError(f"the snapshot could not be downloaded: {failure}", hint)
        done = sum(one.size_bytes for one in kept.offer.parts if snapshots.file_of(self._folder, one))
        self._tasks = {digest: task for digest, task in self._tasks.items() if not task.done()}
        if done < kept.size_bytes and kept.digest not in self._tasks:
            self._tasks[kept.digest] = self._background.start(self._download(kept, catalogue.archiver))
        return SnapshotDownload(done, kept.size_bytes)

    async def _download(self, kept: KeptSnapshot, archiver: PeerId) -> None:
        puller = Puller(self._transport, snapshots.downloads(self._folder))
        try:
            for part in kept.offer.parts:
                timeout_s = 30 + part.size_bytes / UPLOAD_MIN
                await puller.pull([archiver], part.blob, part.size_bytes, timeout_s, lambda *_: None)
        except P2PTrainError as error:
            self._failure = error.message
