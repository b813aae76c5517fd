"""Downloads of blobs and pieces in virtual time, as in `net/blobs/fetch.py`.

A request takes a round trip. The bytes then share their source's uplink; downlinks are unlimited. A download
moves on to its next source when one fails, and a later attempt resumes where it stopped.
"""

from collections import Counter, deque
from functools import partial
from typing import Protocol

from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Fetch, Pull
from p2ptrain.protocol.inputs import FetchFailed, Pulled, PullFailed
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, remember
from p2ptrain.sim.host import Environment, Host
from p2ptrain.sim.uplink import Flow, Uplink

HEARTBEAT_S = 5.0
"""The time to detect a broken connection, as in the daemon."""

SOURCES_AT_ONCE = 4
LARGE_BLOB_BYTES, LARGE_PIECE_BYTES = limits.BLOB_CHUNK_BYTES, 32 * limits.MIB
"""Anything larger comes from several sources at once."""

PORTIONS = 64
"""Several sources take a download in this many portions, so that a faster one sends more of it."""

PARTIAL_MAX = 8
"""The unfinished downloads that a host keeps."""

NOT_SENT, TOO_LATE = "no peer sent it", "it did not arrive in time"


class Network(Environment, Protocol):
    """The part of `World` that transfers use."""

    hosts: dict[PeerId, Host]

    def latency(self, size_bytes: int) -> Seconds: ...
    def is_lost(self) -> bool: ...


class Download:
    """One `Fetch` or `Pull` in progress.

    unassigned: the bytes that have not arrived and that no source is sending.
    waiting: the sources not yet asked. asking: how many others are about to reply, or to be found silent.
    sources: those that have it, with their flow, or None while they have nothing to send.
    """

    def __init__(self, reader: Host, effect: Fetch | Pull, received: int) -> None:
        self.reader, self.effect = reader, effect
        self.unassigned = effect.size_bytes - received
        self.waiting = deque(dict.fromkeys(effect.sources))
        self.asking = 0
        self.sources: dict[Host, Flow | None] = {}
        self.delivered = Counter[Host]()
        large = LARGE_PIECE_BYTES if isinstance(effect, Pull) else LARGE_BLOB_BYTES
        self.at_once = min(SOURCES_AT_ONCE, len(self.waiting)) if effect.size_bytes > large else 1
        portion = max(limits.BLOB_CHUNK_BYTES, effect.size_bytes // PORTIONS)
        self.portion = portion if self.at_once > 1 else effect.size_bytes

    def is_held_by(self, host: Host) -> bool:
        return self.effect.blob in (host.learner.pieces if isinstance(self.effect, Pull) else host.blobs)


class SimTransfers:
    """All downloads in progress, and the uplinks that they share."""

    def __init__(self, world: Network) -> None:
        self._world = world
        self._uplinks: dict[Host, Uplink] = {}
        self._downloads: dict[Download, None] = {}
        self.is_blocked: dict[Host, bool] = {}
        self._partial: dict[Host, dict[BlobId, int]] = {}

    def uplink(self, host: Host) -> Uplink:
        if host not in self._uplinks:
            self._uplinks[host] = Uplink(self._world, host)
        return self._uplinks[host]

    def is_limited(self, peer: PeerId) -> bool:
        """Return whether a peer's transfers take time beyond their latency."""
        host = self._world.hosts.get(peer)
        return self._uplinks[host].is_limited if host in self._uplinks else self._world.faults.upload > 0

    def start(self, reader: Host, effect: Fetch | Pull) -> None:
        """Begin a download. The reader gets exactly one reply, unless it crashes."""
        if isinstance(effect, Pull) and effect.blob in reader.learner.pieces:
            return reader.feed_later(0.0, Pulled(effect.blob))
        received = self._partial.get(reader, {}).pop(effect.blob, 0)
        download = Download(reader, effect, received if received < effect.size_bytes else 0)
        self._downloads[download] = None
        self._world.after(effect.timeout_s, self._fail, download, TOO_LATE)
        self._go_on(download)

    def on_crash(self, host: Host) -> None:
        """End a host's downloads and uploads, and forget its `Throttle`."""
        for download in [one for one in self._downloads if one.reader is host]:
            self._end(download)
        self.drop_unreachable()
        if host in self._uplinks:
            self._uplinks[host].throttle(0.0)

    def drop_unreachable(self) -> None:
        """Stop the sources that are down or cut off. A reader notices silence later than a reset."""
        world = self._world
        for download in self._downloads:
            for source in [
                one for one in download.sources if not world.reaches(download.reader.peer, one.peer)
            ]:
                self._drop(download, source)
                self._await(download, HEARTBEAT_S if source.alive else 2 * world.faults.latency_s, None)

    def _go_on(self, download: Download) -> None:
        """Keep the sources busy, ask further ones, or end the download."""
        sources, world = download.sources, self._world
        for source in [one for one, flow in sources.items() if flow is None]:
            if not download.is_held_by(source) or self.is_blocked.get(source):
                del sources[source]
            elif size_bytes := min(download.unassigned, download.portion):
                download.unassigned -= size_bytes
                on_sent = partial(self._on_sent, download, source, size_bytes)
                sources[source] = self.uplink(source).start(size_bytes, on_sent)
        if sources and not any(sources.values()):
            return self._deliver(download, max(sources, key=download.delivered.__getitem__))
        while download.waiting and len(sources) + download.asking < download.at_once:
            peer = download.waiting.popleft()
            self._await(download, world.latency(0) + world.latency(0), None if world.is_lost() else peer)
        if not sources and not download.asking:
            self._fail(download, NOT_SENT)

    def _await(self, download: Download, wait_s: Seconds, peer: PeerId | None) -> None:
        download.asking += 1
        self._world.after(wait_s, self._on_reply, download, peer)

    def _on_reply(self, download: Download, peer: PeerId | None) -> None:
        if download not in self._downloads:
            return
        download.asking -= 1
        if peer is not None and self._world.reaches(download.reader.peer, peer):
            download.sources[self._world.hosts[peer]] = None
        self._go_on(download)

    def _on_sent(self, download: Download, source: Host, size_bytes: int) -> None:
        download.sources[source] = None
        if download.is_held_by(source):
            download.delivered[source] += size_bytes
        else:  # deleted too early: counting on an open file would flatter a strategy
            download.unassigned += size_bytes
        self._go_on(download)

    def _drop(self, download: Download, source: Host) -> None:
        if (flow := download.sources.pop(source)) is not None:
            download.unassigned += self.uplink(source).stop(flow)

    def _end(self, download: Download) -> None:
        del self._downloads[download]
        for source in list(download.sources):
            self._drop(download, source)

    def _deliver(self, download: Download, source: Host) -> None:
        self._end(download)
        reader, effect = download.reader, download.effect
        if isinstance(effect, Fetch):
            return reader.on_downloaded(reader.boot, effect, source)
        reader.learner.pieces[effect.blob] = source.learner.pieces[effect.blob]
        reader.feed(Pulled(effect.blob))

    def _fail(self, download: Download, reason: str) -> None:
        if download not in self._downloads:
            return
        self._end(download)
        reader, effect = download.reader, download.effect
        if chunks := (effect.size_bytes - download.unassigned) // limits.BLOB_CHUNK_BYTES:
            kept = self._partial.setdefault(reader, {})
            remember(kept, effect.blob, chunks * limits.BLOB_CHUNK_BYTES, PARTIAL_MAX)
        reader.feed_later(0.0, (PullFailed if isinstance(effect, Pull) else FetchFailed)(effect.blob, reason))
