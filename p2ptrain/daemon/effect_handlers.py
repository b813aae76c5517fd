"""Background jobs between the trainer and peers: `Blind`, `Reduce`, and fetching shared files."""

import asyncio
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import numpy as np

from p2ptrain.control.formatting import human_bytes
from p2ptrain.daemon.logs import logger
from p2ptrain.daemon.resources.readings import DISK_FREE_MIN
from p2ptrain.daemon.ring_allreduce import RingError, RingPosition, Values, average, refuse
from p2ptrain.daemon.runtime import now
from p2ptrain.net.blobs.fetch import fetch_from_any
from p2ptrain.net.streams import Streams
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.identity import Blinding
from p2ptrain.protocol.effects import Blind, Reduce
from p2ptrain.protocol.errors import Offence, P2PTrainError
from p2ptrain.protocol.inputs import Input, LearnFailed, Published, Reduced, ReduceFailed
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.trainer.data.row_names import pack, unpack
from p2ptrain.trainer.process.messages import ExportRowNames, ExportValues, FileRequest, ImportValues
from p2ptrain.trainer.weights.blobs import FolderBlobs

NAMES_SUFFIX = ".names"
"""Marks a short-lived file of unblinded row names."""

RING_NAME = re.compile("[0-9a-f]{32}")
"""A ring's name becomes part of file and stream names."""

RING_SUFFIX = ".ring"
"""Marks a file that is being averaged."""

ATTEMPT_S: Seconds = 300.0
"""After this, a download resumes and includes members that have connected since."""

RETRY_FIRST_S: Seconds = 0.25
RETRY_MAX_S: Seconds = 5.0


class FileMover(Protocol):
    """See `TrainerProcess.move`."""

    async def move(self, command: ExportValues | ImportValues | ExportRowNames) -> int: ...


class Blinder:
    """Blinds row names with this node's secret, one list at a time: two would share a core and a file."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._blobs = folder, FolderBlobs(folder)
        self._secret, self._lock = Blinding(), asyncio.Lock()

    async def blind(self, effect: Blind, trainer: FileMover, feed: Callable[[Input], None]) -> None:
        """Blind the trainer's or a peer's row names, and feed the result to the node."""
        try:
            async with self._lock:
                names = await self._names(effect, trainer)
                blob, size_bytes = await asyncio.to_thread(self._write, names)
        except P2PTrainError as error:
            feed(LearnFailed(effect.tag, error.message))
        except OSError as error:
            feed(LearnFailed(effect.tag, f"row names could not be written: {error.strerror}"))
        else:
            feed(Published(effect.tag, blob, size_bytes))

    async def _names(self, effect: Blind, trainer: FileMover) -> list[bytes]:
        if effect.names is not None:
            with self._blobs.open(effect.names) as content:
                return unpack(content)
        file = self._folder / f"own{NAMES_SUFFIX}"
        try:
            await trainer.move(ExportRowNames(effect.tag, str(file)))
            return unpack(file.read_bytes())
        finally:
            file.unlink(missing_ok=True)

    def _write(self, names: list[bytes]) -> tuple[BlobId, int]:
        return self._blobs.put(pack(list(self._secret.blind(names))))


async def reduce(
    effect: Reduce, streams: Streams, trainer: FileMover, folder: Path, feed: Callable[[Input], None]
) -> None:
    """Export values from the trainer to a file, average it over a ring, and import the result."""
    if not RING_NAME.fullmatch(effect.name):
        return feed(ReduceFailed(effect.tag, "invalid ring name"))
    started, file = now(), folder / f"{effect.name}{RING_SUFFIX}"
    try:
        await _reduce(effect, streams, trainer, file)
    except RingError as error:
        feed(ReduceFailed(effect.tag, error.message, error.silent))
    except P2PTrainError as error:
        feed(ReduceFailed(effect.tag, error.message))
    except OSError as error:
        feed(ReduceFailed(effect.tag, f"the values cannot be read: {error.strerror}"))
    else:
        feed(Reduced(effect.tag, now() - started))
    finally:
        with suppress(OSError):
            file.unlink()


async def _reduce(effect: Reduce, streams: Streams, trainer: FileMover, file: Path) -> None:
    group, me = effect.group, streams.me
    distinct = len(dict.fromkeys(group)) == len(group)
    if not distinct or len(group) < 2 or me not in group:
        raise RingError("invalid ring for this peer")
    position = RingPosition(group, group.index(me), effect.name, effect.silence_s, effect.ranges)
    try:
        await trainer.move(ExportValues(effect.tag, effect.ref, str(file), effect.ranges))
    except P2PTrainError as error:
        refuse(streams, position, error.message)
        raise
    await average(streams, position, _mapped(file), effect.weight)
    await trainer.move(ImportValues(effect.tag, effect.out, str(file), effect.ranges))


def _mapped(file: Path) -> Values:
    return np.memmap(file, np.float32, "r+") if file.stat().st_size else np.zeros(0, np.float32)


def delete_temporary_files(folder: Path) -> None:
    """Delete the files that `Blind` and `Reduce` left behind in an earlier run."""
    for leftover in (*folder.glob(f"*{NAMES_SUFFIX}"), *folder.glob(f"*{RING_SUFFIX}")):
        leftover.unlink(missing_ok=True)


class SharedFileFetcher:
    """Fetches shared files that the trainer lacks from connected members (`trainer/swarm_files.py`)."""

    def __init__(
        self, transport: Transport, folder: Path, offended: Callable[[PeerId, Offence, str], None]
    ) -> None:
        self._transport, self._folder, self._offended = transport, folder, offended
        self._waiting: dict[BlobId, str] = {}

    @property
    def waiting(self) -> str:
        """A description of the file that training is waiting for, or an empty string."""
        return next(iter(self._waiting.values()), "")

    async def fetch(self, wanted: FileRequest) -> None:
        """Retry until the file has arrived."""
        if wanted.blob in self._waiting:
            return
        self._folder.mkdir(exist_ok=True)
        what, retries = f"{wanted.what} ({human_bytes(wanted.size_bytes)})", 0
        logger.info("fetching %s from members", what)
        while reason := await self._attempt(wanted, what):
            self._waiting[wanted.blob] = f"waiting for {what}: {reason}"
            await asyncio.sleep(backoff(retries, RETRY_FIRST_S, RETRY_MAX_S))
            retries += 1
        del self._waiting[wanted.blob]

    async def _attempt(self, wanted: FileRequest, what: str) -> str:
        """Return the reason for failure, or an empty string on success."""
        self._waiting[wanted.blob] = f"fetching {what} from members"
        if (self._folder / wanted.blob).exists():
            return ""
        if shutil.disk_usage(self._folder).free < wanted.size_bytes + DISK_FREE_MIN:
            return "the disk is too full"
        try:
            await fetch_from_any(
                self._transport,
                sorted(self._transport.connected),
                wanted.blob,
                wanted.size_bytes,
                self._folder,
                ATTEMPT_S,
                lambda liar, error: self._offended(liar, error.offence, error.detail),
            )
        except P2PTrainError as error:
            logger.debug("%s", error.message)
            return "no online member has sent it"
        return ""
