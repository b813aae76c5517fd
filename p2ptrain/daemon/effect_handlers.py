"""Fetches the swarm's files that the trainer lacks, from whoever is connected (`trainer/swarm_files.py`).

Carries out `Reduce`: the trainer writes numbers to a file, a ring averages it, the trainer reads it.

Carries out `Blind`: names of rows go from the trainer, or from a peer, through this node's secret.
"""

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
from p2ptrain.daemon.resources.state import DISK_FREE_MIN
from p2ptrain.daemon.ring_allreduce import Numbers, Place, RingError, average, refuse
from p2ptrain.daemon.runtime import now
from p2ptrain.net.blobs.fetch import fetch_from_any
from p2ptrain.net.streams import Flows
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.blinding import Blinding
from p2ptrain.protocol.effects import Blind, Reduce
from p2ptrain.protocol.errors import Offence, P2PTrainError
from p2ptrain.protocol.inputs import Input, LearnFailed, Published, Reduced, ReduceFailed
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.trainer.data.row_names import pack, unpack
from p2ptrain.trainer.process.messages import Export, Import, Name, Wanted
from p2ptrain.trainer.weights.blobs import FolderBlobs

BLINDING_FILE = ".names"
"""Ends the name of a file with names that anybody could read: it is there for a moment."""


class Namer(Protocol):
    """What is needed of a trainer."""

    async def move(self, command: Name) -> int:
        """Write names to a file; raises P2PTrainError when that cannot be."""
        ...


class Blinder:
    """Blinds one list of names after the other: two at once would only share a core, and a file.

    Args:
        folder: where blobs lie.
    """

    def __init__(self, folder: Path) -> None:
        forget_names(folder)
        self._folder, self._blobs = folder, FolderBlobs(folder)
        self._secret, self._turn = Blinding(), asyncio.Lock()

    async def blind(self, effect: Blind, trainer: Namer, feed: Callable[[Input], None]) -> None:
        """Carry it out, and feed the answer."""
        try:
            async with self._turn:
                names = await self._names(effect, trainer)
                blob, size_bytes = await asyncio.to_thread(self._write, names)
        except P2PTrainError as error:
            feed(LearnFailed(effect.tag, error.message))
        except OSError as error:
            feed(LearnFailed(effect.tag, f"names of rows could not be written: {error.strerror}"))
        else:
            feed(Published(effect.tag, blob, size_bytes))

    async def _names(self, effect: Blind, trainer: Namer) -> list[bytes]:
        if effect.names is not None:
            with self._blobs.open(effect.names) as content:
                return unpack(content)
        file = self._folder / f"own{BLINDING_FILE}"
        try:
            await trainer.move(Name(effect.tag, str(file)))
            return unpack(file.read_bytes())
        finally:
            file.unlink(missing_ok=True)

    def _write(self, names: list[bytes]) -> tuple[BlobId, int]:
        return self._blobs.put(pack(list(self._secret.blind(names))))


def forget_names(folder: Path) -> None:
    """Delete what an earlier run of the program left behind."""
    for leftover in folder.glob(f"*{BLINDING_FILE}"):
        leftover.unlink(missing_ok=True)


NAME = re.compile("[0-9a-f]{32}")
"""Of a reduction: it names a file and flows."""

REDUCING_FILE = ".ring"
"""Ends the name of a file that is being averaged."""


class Mover(Protocol):
    """What is needed of a trainer."""

    async def move(self, command: Export | Import) -> int:
        """Write or read a file; raises P2PTrainError when that cannot be."""
        ...


async def reduce(
    effect: Reduce, flows: Flows, trainer: Mover, folder: Path, feed: Callable[[Input], None]
) -> None:
    """Carry it out, and feed the answer."""
    if not NAME.fullmatch(effect.name):
        return feed(ReduceFailed(effect.tag, "that is no name of a ring"))
    began, file = now(), folder / f"{effect.name}{REDUCING_FILE}"
    try:
        await _reduce(effect, flows, trainer, file)
    except RingError as error:
        feed(ReduceFailed(effect.tag, error.message, error.silent))
    except P2PTrainError as error:
        feed(ReduceFailed(effect.tag, error.message))
    except OSError as error:
        feed(ReduceFailed(effect.tag, f"the numbers cannot be read: {error.strerror}"))
    else:
        feed(Reduced(effect.tag, now() - began))
    finally:
        with suppress(OSError):
            file.unlink()


async def _reduce(effect: Reduce, flows: Flows, trainer: Mover, file: Path) -> None:
    group, me = effect.group, flows.me
    unlike = len(dict.fromkeys(group)) == len(group)
    if not unlike or len(group) < 2 or me not in group:
        raise RingError("that is no ring for this peer")
    place = Place(group, group.index(me), effect.name, effect.silence_s, effect.ranges)
    try:
        await trainer.move(Export(effect.tag, effect.ref, str(file), effect.ranges))
    except P2PTrainError as error:
        refuse(flows, place, error.message)
        raise
    await average(flows, place, _mapped(file), effect.weight)
    await trainer.move(Import(effect.tag, effect.out, str(file), effect.ranges))


def _mapped(file: Path) -> Numbers:
    return np.memmap(file, np.float32, "r+") if file.stat().st_size else np.zeros(0, np.float32)


def forget_rings(folder: Path) -> None:
    """Delete what an earlier run of the program left behind."""
    for leftover in folder.glob(f"*{REDUCING_FILE}"):
        leftover.unlink(missing_ok=True)


ATTEMPT_S: Seconds = 300.0
"""Then members that came meanwhile are asked too; what has arrived is kept."""

RETRY_FIRST_S: Seconds = 0.25
RETRY_MAX_S: Seconds = 5.0


class Sharing:
    """Of one swarm. offended: is told of a member that sent something else."""

    def __init__(
        self, transport: Transport, folder: Path, offended: Callable[[PeerId, Offence, str], None]
    ) -> None:
        self._transport, self._folder, self._offended = transport, folder, offended
        self._waiting: dict[BlobId, str] = {}

    @property
    def waiting(self) -> str:
        """What training waits for, in words; mostly empty."""
        return next(iter(self._waiting.values()), "")

    async def fetch(self, wanted: Wanted) -> None:
        """Try until the file is here."""
        if wanted.blob in self._waiting:
            return
        self._folder.mkdir(exist_ok=True)
        what, retry_s = f"{wanted.what} ({human_bytes(wanted.size_bytes)})", RETRY_FIRST_S
        logger.info("fetching %s from members", what)
        while trouble := await self._attempt(wanted, what):
            self._waiting[wanted.blob] = f"waiting for {what}: {trouble}"
            await asyncio.sleep(retry_s)
            retry_s = min(RETRY_MAX_S, 1.5 * retry_s)
        del self._waiting[wanted.blob]

    async def _attempt(self, wanted: Wanted, what: str) -> str:
        """Return why it failed; empty: the file is here."""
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
            return "no member that is online has sent it"
        return ""
