"""Downloads the files that members share, such as a tokeniser or a frozen base."""

import asyncio
import shutil
from pathlib import Path

from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.resources.readings import DISK_FREE_MIN
from p2ptrain.display.formatting import human_bytes
from p2ptrain.net.blobs.fetch import fetch_from_any
from p2ptrain.protocol.errors import P2PTrainError, RemoteProtocolError
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.trainer.process.messages import FileRequest

ATTEMPT_S: Seconds = 300.0
"""After this, the download of a shared file resumes and includes members that have connected since."""

RETRY_FIRST_S, RETRY_MAX_S = 0.25, 5.0
DISK_FULL = "the disk is too full"


class SharedFileFetcher:
    """Fetches shared files that the trainer lacks from connected members (`trainer/swarm_files.py`)."""

    def __init__(self, driver: Driver, folder: Path) -> None:
        self._driver, self._folder = driver, folder
        self._waiting: dict[BlobId, str] = {}

    @property
    def waiting(self) -> str:
        """A description of the file that training is waiting for, or an empty string."""
        return next(iter(self._waiting.values()), "")

    async def fetch(self, wanted: FileRequest) -> None:
        """Retry until the file has arrived."""
        if (blob := wanted.blob) in self._waiting:
            return
        what, retries = f"{wanted.what} ({human_bytes(wanted.size_bytes)})", 0
        logger.info("fetching %s from members", what)
        while not (self._folder / blob).exists():
            self._waiting[blob] = f"fetching {what} from members"
            sources = sorted(self._driver.transport.connected)
            try:
                await download(self._driver, sources, blob, wanted.size_bytes, self._folder, ATTEMPT_S)
            except P2PTrainError as error:
                logger.debug("%s", error.message)
                reason = DISK_FULL if error.message == DISK_FULL else "no online member has sent it"
                self._waiting[blob] = f"waiting for {what}: {reason}"
                await asyncio.sleep(backoff(retries, RETRY_FIRST_S, RETRY_MAX_S))
                retries += 1
        self._waiting.pop(blob, None)


async def download(
    driver: Driver, sources: list[PeerId], blob: BlobId, size_bytes: int, folder: Path, timeout_s: Seconds
) -> None:
    """Fetch a file if there is room for it, or raise P2PTrainError."""

    def lied(liar: PeerId, error: RemoteProtocolError) -> None:
        driver.offended(liar, error.offence, error.detail)

    await asyncio.to_thread(folder.mkdir, exist_ok=True)
    if shutil.disk_usage(folder).free < size_bytes + DISK_FREE_MIN:
        raise P2PTrainError(DISK_FULL)
    await fetch_from_any(driver.transport, sources, blob, size_bytes, folder, timeout_s, lied)
