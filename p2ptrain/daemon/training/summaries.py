"""Passes the members' summaries on, and tells the node of them. It needs no trainer, so a server runs it too.

POST /head    a `Holding` -> a `Reply`, both as msgpack; the summaries are served like any blob

A member asks each peer when they connect, and whenever its own holding has changed. A peer that sees newer
entries in a question asks back. An entry is stored after its summaries, so whoever has it can serve them.
"""

import asyncio
import math
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.daemon.peers.peer_registry import PeerRegistry
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.training.shared_files import download
from p2ptrain.home import summaries as home_summaries
from p2ptrain.home.summaries import SummaryStore
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission import entries as admission_entries
from p2ptrain.net.admission.entries import SignedEntry, Version
from p2ptrain.net.event_loop import Background, loop_time, wait_for_event
from p2ptrain.net.reach.endpoint import Endpoint
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.errors import P2PTrainError, RemoteProtocolError
from p2ptrain.protocol.messages import PeerName, Piece
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.summaries import AUTHORS_MAX, Entry, bytes_max
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, plural

ENTRIES_MAX = AUTHORS_MAX + 1
HOLDING_BYTES_MAX = 64 * ENTRIES_MAX
REPLY_BYTES_MAX = HOLDING_BYTES_MAX + (admission_entries.BYTES_MAX + 8) * ENTRIES_MAX

TICK_S: Seconds = 1.0
REST_S: Seconds = 0.5
"""The least time between two questions to one peer."""

RETRY_S: Seconds = 10.0
AGAIN_S: Seconds = 300.0
"""A peer is asked again after these times, if its answer was of no use and if it was."""

MEET_S: Seconds = 10.0
"""How long after the start a member that is not connected yet may still answer (guess)."""

HAND_OVER_S: Seconds = 15.0
"""A member that stops waits this long for the servers to copy its summary."""

ENTRIES_PER_S, ENTRIES_AT_ONCE = 0.2, 2 * AUTHORS_MAX
"""An author signs a new entry for each summary that reaches it."""

SUMMARIES_PER_S, SUMMARIES_AT_ONCE = 1 / 300, 12
"""Each new summary of an author costs every member a download and a new head (guess)."""


class Holding(Struct, frozen=True, array_like=True):
    """What a member has. Fields may only be appended.

    is_answer: it asks only because of the peer's question, so the peer must not ask back.
    lacks_files: it is a server, and has yet to copy the files that a newcomer needs, such as the model.
    """

    versions: Annotated[dict[PeerName, Version], Meta(max_length=ENTRIES_MAX)]
    is_answer: bool = False
    lacks_files: bool = False


class Reply(Struct, frozen=True, array_like=True):
    """The peer's own holding, and its entries that are newer than those in the question."""

    holding: Holding
    entries: Annotated[tuple[bytes, ...], Meta(max_length=ENTRIES_MAX)]


HEAD = Endpoint(
    "/head", Holding, Reply, REPLY_BYTES_MAX, 2 / REST_S, 16, question_bytes_max=HOLDING_BYTES_MAX
)


class Conversation(Struct):
    """What is known of a connected peer. `holding` is None until it has answered."""

    due_at: Seconds = 0.0
    is_answer: bool = False
    is_asking: bool = False
    holding: Holding | None = None
    asked_at: Seconds = -math.inf


class SummaryExchange:
    """Build it before listening, in a swarm that has summaries."""

    def __init__(
        self,
        folder: SwarmFolder,
        identity: Identity,
        network: SwarmNetwork,
        driver: Driver,
        book: PeerRegistry,
    ) -> None:
        self._folder = folder
        self._stage = folder.stage()
        self._identity = identity
        self._network = network
        self._driver = driver
        self._book = book
        self._store = SummaryStore(folder)
        self._store.sweep()
        self._manifest = folder.manifest()
        self._bytes_max = bytes_max(self._manifest)
        self._peers: dict[PeerId, Conversation] = {}
        self._fetching: set[BlobId] = set()
        self._entry_rates = Buckets(ENTRIES_PER_S, ENTRIES_AT_ONCE, limits.PEERS_MAX)
        self._summary_rates = Buckets(SUMMARIES_PER_S, SUMMARIES_AT_ONCE, limits.PEERS_MAX)
        self._began = loop_time()
        self._told: inputs.Pooled | None = None
        self._lacked_files = False
        self._dropped = network.manager.state.dropped
        self._wake = asyncio.Event()
        self._background = Background()
        network.transport.blobs.summaries = self._store.path
        network.transport.add_routes([HEAD.route(self._answer)])
        network.on_connect.append(self._on_connect)
        driver.declare = self._declare

    async def run(self) -> None:
        """Work until cancelled. Start this before the trainer, so that the node knows its own entry."""
        try:
            while True:
                self._wake.clear()
                self._tick()
                await wait_for_event(self._wake, REST_S if self._is_busy else TICK_S)
        finally:
            await self._background.cancel()

    def count_authors(self) -> int:
        return sum(one.entry.summary is not None for one in self._store.entries.values())

    def _tick(self) -> None:
        connected, now = self._network.transport.connected, loop_time()
        self._peers = {peer: self._peers.get(peer) or Conversation() for peer in connected}
        self._follow_decisions()
        if self._lacked_files != self._network.keeper.lacks_files:
            self._lacked_files = not self._lacked_files
            self._tell_peers()
        for peer, talk in self._peers.items():
            if not talk.is_asking and now >= max(talk.due_at, talk.asked_at + REST_S):
                talk.is_asking, talk.asked_at, talk.due_at = True, now, now + AGAIN_S
                self._background.start(self._ask(peer, talk))
        self._tell_node()

    def _on_connect(self, peer: PeerId) -> None:
        self._peers[peer] = Conversation()
        self._wake.set()

    def _tell_peers(self) -> None:
        for talk in self._peers.values():
            talk.due_at, talk.is_answer = 0.0, False
        self._wake.set()

    # -- whose summaries count ---------------------------------------------------------------------------

    def _is_left_out(self, peer: PeerId) -> bool:
        return peer in self._network.manager.state.dropped or peer in self._book.banned

    def _is_refused(self, signed: SignedEntry) -> bool:
        is_void = self._network.manager.revocations.removes(signed.member)
        return is_void or self._is_left_out(signed.entry.author)

    def _follow_decisions(self) -> None:
        """Delete the summaries of members that are dropped, revoked or banned, and withdraw the own one."""
        me, store = self._identity.peer, self._store
        if self._dropped != (dropped := self._network.manager.state.dropped):
            self._dropped = dropped
            self._tell_peers()  # a summary may count again
        if refused := [peer for peer, one in store.entries.items() if peer != me and self._is_refused(one)]:
            store.remove(refused)
        own = store.entries.get(me)
        if home_summaries.is_withdrawn(self._folder) and (own is None or own.entry != Entry(me)):
            self._declare(Entry(me))

    def _declare(self, entry: Entry) -> None:
        own = self._store.entries.get(entry.author)
        if home_summaries.is_withdrawn(self._folder):  # the node does not know yet
            self._store.discard(entry.files)
            entry = Entry(entry.author)
        # The time keeps the numbers rising if the last entry was lost.
        number = max(own.version[0] + 1 if own else 0, round(1000 * wall_clock().timestamp()))
        self._store.put(
            admission_entries.sign(self._identity, self._network.membership, entry, number, self._stage)
        )
        self._told = None
        self._tell_peers()
        self._tell_node()

    def _tell_node(self) -> None:
        me = self._identity.peer
        entries = {
            peer: home_summaries.in_stage(one, self._stage) for peer, one in self._store.entries.items()
        }
        entries |= {PeerId(peer): Entry(PeerId(peer)) for peer in self._network.manager.state.dropped}
        is_left_out = self._is_left_out(me) or home_summaries.is_withdrawn(self._folder)
        pooled = inputs.Pooled(
            tuple(entries[peer] for peer in sorted(entries)), is_left_out, self._is_settled
        )
        if pooled != self._told:
            self._told = pooled
            self._driver.feed(pooled)

    # -- how far the summaries have spread ---------------------------------------------------------------

    @property
    def _is_busy(self) -> bool:
        return any(talk.is_asking or talk.due_at <= loop_time() for talk in self._peers.values())

    @property
    def _has_asked_all(self) -> bool:
        """Whether every member that can be expected to answer has been asked for its newer entries."""
        now = loop_time()
        is_early = now < self._began + MEET_S and set(self._driver.node.reachable(now)) - self._peers.keys()
        return not (is_early or self._is_busy)

    async def catch_up(self, most_s: Seconds) -> bool:
        """Wait for the entries of the members in reach. Return whether any has answered."""
        until = loop_time() + most_s
        while not self._has_asked_all and loop_time() < until:  # noqa: ASYNC110 - it depends on the time too
            await asyncio.sleep(REST_S / 5)
        return any(talk.holding is not None for talk in self._peers.values())

    async def hand_over(self) -> None:
        """Wait until the servers in reach have this member's summary, before this daemon stops."""
        until = loop_time() + HAND_OVER_S
        while self._servers_behind:
            if loop_time() >= until:
                return logger.warning("the server has not copied your summary yet; it does at the next start")
            await asyncio.sleep(REST_S / 5)

    @property
    def _has_own_entry(self) -> bool:
        me = self._identity.peer
        return me in self._store.entries and not self._is_left_out(me)

    @property
    def _holders(self) -> dict[PeerId, Holding]:
        """The peers in reach that have this member's newest entry."""
        me = self._identity.peer
        version = self._store.entries[me].version
        holdings = {peer: talk.holding for peer, talk in self._peers.items() if talk.holding is not None}
        return {peer: one for peer, one in holdings.items() if one.versions.get(me) == version}

    @property
    def _servers_behind(self) -> set[PeerId]:
        """The servers in reach that lack this member's newest entry, and would take it."""
        return self._servers - self._holders.keys() if self._has_own_entry else set()

    @property
    def _servers(self) -> set[PeerId]:
        return self._peers.keys() & self._driver.node.bootstraps

    @property
    def _is_settled(self) -> bool:
        """Whether this member could leave: the servers in reach have what it brings, or else some member."""
        if not (self._has_own_entry and self._peers):
            return self._has_asked_all
        whole = {peer for peer, one in self._holders.items() if not one.lacks_files}
        return self._has_asked_all and bool(whole) and self._servers <= whole

    def _lacks_own_part(self, server: PeerId) -> bool:
        holding, me = self._peers[server].holding if server in self._peers else None, self._identity.peer
        return holding is not None and (
            holding.lacks_files or not (me in holding.versions or self._is_left_out(me))
        )

    def warnings(self) -> list[str]:
        node, me = self._driver.node, self._identity.peer
        known = {me, *node.bootstraps, *self._store.entries, *self._peers}
        missing = [peer for peer in node.members if peer not in known and not self._is_left_out(peer)]
        summaries = self._manifest.summaries
        lacks = "the head lacks" if summaries.give_head else "the model lacks"
        lacks = "the model may lack" if summaries is Summaries.SPARE else lacks
        examples = self._manifest.traits.examples
        found = []
        if me in self._network.manager.state.dropped:
            found.append(f"the founder has dropped your summary, so {lacks} your {examples}")
        if node.state is State.FINISHED and any(map(self._lacks_own_part, node.bootstraps)):
            found.append(
                "the server is still copying your summary or the model; stay online until it has them"
            )
        if missing and not (node.bootstraps or summaries is Summaries.SPARE):
            found.append(
                f"{lacks} the {examples} of {plural(len(missing), 'member')}; without a server, "
                "summaries pass only between members that are online together"
            )
        return found

    # -- the exchange ------------------------------------------------------------------------------------

    def _holding(self, *, is_answer: bool = False) -> Holding:
        versions = {peer: one.version for peer, one in self._store.entries.items()}
        return Holding(versions, is_answer, self._network.keeper.lacks_files)

    def _answer(self, asker: PeerId, theirs: Holding) -> Reply:
        own = self._holding()
        if talk := self._peers.get(asker):
            talk.holding = theirs
            if _newer(theirs, own) and not theirs.is_answer and talk.due_at:
                talk.due_at, talk.is_answer = 0.0, True
            self._wake.set()
        return Reply(own, tuple(self._store.entries[peer].raw for peer in _newer(own, theirs)))

    async def _ask(self, peer: PeerId, talk: Conversation) -> None:
        is_done = False
        try:
            reply = await HEAD.ask(self._network.transport, peer, self._holding(is_answer=talk.is_answer))
            if reply is not None:
                talk.holding = reply.holding
                signed = [admission_entries.read(self._network.membership, raw) for raw in reply.entries]
                is_done = all([await self._take(peer, one) for one in signed])
        except RemoteProtocolError as error:
            self._driver.offended(peer, error.offence, error.detail)
        except P2PTrainError as error:
            logger.debug("the summaries were not exchanged: %s", error.message)
        finally:
            talk.is_asking = False
            talk.due_at = talk.due_at if is_done else min(talk.due_at, loop_time() + RETRY_S)
            self._wake.set()

    async def _take(self, source: PeerId, signed: SignedEntry) -> bool:
        """Download an entry's summaries, and store it. Return False if that is worth another try."""
        store, author, files = self._store, signed.entry.author, signed.entry.files

        def is_wanted() -> bool:
            return store.wants(signed) and not self._is_refused(signed)

        if not is_wanted() or any(one.size_bytes > self._bytes_max for one in files):
            return True
        while any(one.blob in self._fetching for one in files):  # noqa: ASYNC110 - from another peer, as a rule
            await asyncio.sleep(REST_S / 5)
        if not is_wanted():
            return True
        now, new = loop_time(), [one for one in files if not store.file_of(one).exists()]
        if self._summary_rates.of(author).available(now) < len(new) or not self._entry_rates.take(
            author, now
        ):
            return False
        try:
            await self._download(source, new)
            self._summary_rates.take(author, now, len(new))
            if is_wanted() and all(store.file_of(one).stat().st_size == one.size_bytes for one in files):
                store.put(signed)
                self._tell_peers()
        except (P2PTrainError, OSError) as error:
            logger.debug("a summary was not copied: %s", error)
            return False
        finally:
            store.discard(new)
        return True

    async def _download(self, source: PeerId, summaries: list[Piece]) -> None:
        blobs = {one.blob for one in summaries}
        self._fetching |= blobs
        try:
            for one in dict.fromkeys(summaries):
                timeout_s = MEET_S + one.size_bytes / limits.UPLOAD_MIN
                await download(self._driver, [source], one.blob, one.size_bytes, self._store.path, timeout_s)
        finally:
            self._fetching -= blobs


def _newer(one: Holding, other: Holding) -> list[PeerId]:
    """Return the authors whose entries `one` has in a newer version than `other`."""
    return [peer for peer, version in one.versions.items() if version > other.versions.get(peer, (-1, b""))]
