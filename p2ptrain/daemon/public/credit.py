"""Saves credit and carries it between members. A member that replies with 404 is not a witness.

POST /credit/notice     whether the receiver's work was taken in -> true
POST /credit/receipt    the sender's record -> `ReceiptReply`
POST /credit/changes    the last `StoreChanges`, without versions -> the next
POST /credit/records    authors -> their records
GET  /credit/work       -> `ModelWork`
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from types import NoneType

from aiohttp import web
from msgspec.structs import replace

from p2ptrain.control.api import DeviceView
from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.home.credit_files import CreditFiles
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.membership.credit import model_work
from p2ptrain.membership.credit.collector import (
    ROUND_S,
    CreditCollector,
    ReceiptReply,
)
from p2ptrain.membership.credit.model_work import ModelWork, Place
from p2ptrain.membership.credit.records import (
    BOOTSTRAP_BYTES_MAX,
    CHANGES_MAX,
    MEMBER_BYTES_MAX,
    RECORD_BYTES_MAX,
    CreditStore,
    StoreChanges,
)
from p2ptrain.membership.credit.table import CreditRow, CreditTable, OwnCredit
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.reach.endpoint import Endpoint
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError, UnreachableError
from p2ptrain.protocol.rate_limit import TokenBucket, backoff
from p2ptrain.protocol.types import PeerId, Seconds, remember

TICK_S: Seconds = 1.0
CLOSE_S: Seconds = 2.0
REFRESH_S: Seconds = 8.0

BATCH = 32
"""Records in one reply. One batch is requested per tick."""

PUBLISH_S_PER_MEMBER: Seconds = 5.0
"""Servers then receive about 17,000 records a day, whatever the size of the swarm."""

BOOTSTRAP_PULL_S: Seconds = 30.0
MEMBER_PULL_S: Seconds = 3600.0
SMALL_PEERS_MAX = 128
"""In larger swarms, only servers fetch the whole table."""

SAVED_BYTES_PER_S = 20_000
"""Spaces out writes of the table: the largest is saved about hourly. Peers have what a crash loses."""

FAILURES = (UnreachableError, RemoteProtocolError, TimeoutError)


def _endpoint[Q, A](name: str, question: type[Q], answer: type[A]) -> Endpoint[Q, A]:
    bytes_max = max((BATCH + 1) * RECORD_BYTES_MAX, model_work.BYTES_MAX)
    return Endpoint(f"/credit/{name}", question, answer, bytes_max, 2.0, 32, RECORD_BYTES_MAX)


NOTICE = _endpoint("notice", bool, bool)
RECEIPT = _endpoint("receipt", bytes, ReceiptReply)
CHANGES = _endpoint("changes", StoreChanges, StoreChanges)
RECORDS = _endpoint("records", list[PeerId], list[bytes])
WORK = _endpoint("work", NoneType, ModelWork)


def card_class(devices: Sequence[DeviceView]) -> str:
    """Return the class of the training devices, by their total memory."""
    cards = [device for device in devices if device.place != "cpu"]
    if not cards or cards[0].place.startswith("mps"):
        return "apple" if cards else "cpu"
    gib = round(sum(card.memory_total or 0 for card in cards) / limits.GIB)
    return "gpu" if not gib else "gpu-small" if gib <= 8 else "gpu-medium" if gib <= 16 else "gpu-large"


class CreditService:
    """Collects this node's credit, witnesses others' and keeps the table. Build it before listening.

    Attributes:
        enabled: the user's setting. A node that opts out still signs receipts for others.
        collects: false during a visit for `export`, which must not add a row to the swarm's table.
    """

    def __init__(
        self,
        folder: SwarmFolder,
        identity: Identity,
        network: SwarmNetwork,
        driver: Driver,
        *,
        trains: bool,
        devices: Callable[[], Sequence[DeviceView]],
    ) -> None:
        self.enabled = self.collects = True
        self._me, self._network, self._node = identity.peer, network, driver.node
        self._trains, self._devices = trains, devices
        self._files = CreditFiles(folder, identity, logger.warning)
        bytes_max, setup = MEMBER_BYTES_MAX if trains else BOOTSTRAP_BYTES_MAX, driver.node.setup
        tokens = read_manifest(folder.record().manifest).example_tokens
        self._store = CreditStore(bytes_max, folder.record().boots, self._files.records(), tokens)
        self._collector = CreditCollector(self._files.book(), self._store, setup.settings, _unix_s)
        if tokens:
            self._collector.meter.example_worth = setup.manifest.example_tokens / tokens
        self._work, self._example_tokens, self._stage = self._files.model_work(), tokens, folder.stage()
        self._saved_work = self._work.place
        self._refresh()
        self._background = Background()
        self._uploads = TokenBucket(0.1 if trains else 2 * BATCH, 16 * BATCH)
        self._cursors: dict[PeerId, StoreChanges] = {}
        self._published_at, self._sent_bytes = -math.inf, 0
        self._saved_at, self._saved_cursor = loop_time(), self._store.cursor
        self._table, self._table_until = CreditTable(""), -math.inf
        driver.observers.append(self._collector.observe)
        network.transport.add_routes(self._routes())

    # -- views ---------------------------------------------------------------------------------------

    def own(self) -> OwnCredit:
        own = self._collector.view(loop_time())
        return replace(own, row=own.row and self._work.row_with(own.row, self._example_tokens))

    def table(self) -> CreditTable:
        """Return all rows. The result is cached for a millisecond per row."""
        if loop_time() >= self._table_until:
            table = self._store.table(_unix_s(), self._network.manager.revokes)
            self._table = self._work.shown_in(table, self._example_tokens)
            self._table_until = loop_time() + len(self._table.rows) / 1000
        return self._table

    async def refresh(self) -> bool:
        """Bring the table level with a server's, which its page shows. Return whether there was an answer."""
        if not self._trains:
            return True
        servers = [one for one in self._bootstraps(0) if one in self._network.transport.connected]
        with suppress(*FAILURES):
            async with asyncio.timeout(REFRESH_S):
                for peer in servers[:1] or sorted(self._network.transport.connected)[:1]:
                    if self.collects:
                        self._collector.record()
                        await self._present(peer)
                    await self._pull(peer)
                    return True
        return len(self._node.members) == 1

    def row(self, credit_id: str) -> CreditRow | None:
        row = self._store.row(credit_id, self._network.manager.revokes)
        return row and self._work.row_with(row, self._example_tokens)

    def fresh_table(self) -> CreditTable:
        self._table_until = -math.inf
        return self.table()

    def gives_receipts(self, peer: PeerId) -> bool:
        """Return whether a connected peer is known to say so when it takes in this node's work."""
        return self._collector.has_replied(peer)

    # -- lifecycle -----------------------------------------------------------------------------------

    def start(self) -> None:
        self._background.start(self._pull_in_turn())
        if self.collects:
            self._background.start(self._tick())

    async def close(self) -> None:
        """Collect the last receipts, and save."""
        await self._background.cancel()
        self._published_at = -math.inf
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                if self.collects:
                    await self._collect(is_full=True)
        self._save(self._files.save_records, self._store.records.values())
        self._count_work()
        self._save_work()

    async def _tick(self) -> None:
        collector, store = self._collector, self._store
        collecting: asyncio.Task[None] | None = None
        while True:
            self._count_work()
            while collector.notices:
                self._background.start(self._notify(*collector.notices.popitem()))
            if collecting is None or collecting.done():
                has_changed = self._refresh()
                if has_changed or collector.is_due(loop_time(), self._network.transport.connected):
                    collecting = self._background.start(self._collect(is_full=has_changed))
            may_save = loop_time() - self._saved_at > max(5.0, store.size_bytes / SAVED_BYTES_PER_S)
            if may_save and store.cursor != self._saved_cursor:
                self._saved_at, self._saved_cursor = loop_time(), store.cursor
                self._save(self._files.save_records, store.records.values())
                self._save_work()
            await asyncio.sleep(TICK_S)

    def _count_work(self) -> None:
        shared_state, meter = self._node.context.shared_state, self._collector.meter
        workers: set[PeerId] = set()
        for counted in shared_state.take_counted():
            examples = {peer: round(one * meter.example_worth) for peer, one in counted.examples.items()}
            self._work.add(Place(self._stage, shared_state.rollbacks, counted.work), examples, _unix_s())
            workers |= examples.keys()
        if not self._trains:
            meter.on_counted(sorted(workers), has_ended=shared_state.has_ended)

    def _save_work(self) -> None:
        if self._work.place != self._saved_work:
            self._saved_work = self._work.place
            self._save(self._files.save_model_work, self._work)

    def _refresh(self) -> bool:
        """Pass on the user's settings, and return whether they changed."""
        collector, wanted = self._collector, (self._network.name, self.enabled)
        collector.certificate = self._network.membership.chain
        if (collector.name, collector.enabled) == wanted:
            return False
        collector.name, collector.enabled = wanted
        self._published_at = -math.inf
        return True

    def _save[T](self, write: Callable[[T], None], value: T) -> None:
        try:
            write(value)
        except OSError as error:
            logger.warning("credit cannot be saved: %s", error.strerror)

    # -- requests ------------------------------------------------------------------------------------

    async def _ask[Q, A](self, peer: PeerId, endpoint: Endpoint[Q, A], question: Q) -> A:
        if (answer := await endpoint.ask(self._network.transport, peer, question)) is None:
            raise UnreachableError("it is no witness")
        return answer

    async def _notify(self, peer: PeerId, is_taken_in: bool) -> None:
        with suppress(*FAILURES):
            await self._ask(peer, NOTICE, is_taken_in)

    async def _collect(self, *, is_full: bool) -> None:
        collector = self._collector
        if self._trains and (devices := self._devices()):
            collector.book.saved.card = card_class(devices)
        before, self._sent_bytes = self._sent_bytes, self._network.transport.traffic.total.blobs_up
        collector.book.count(_unix_s(), sent_bytes=self._sent_bytes - before)
        try:
            for peer in collector.round(loop_time(), self._network.transport.connected, is_full=is_full):
                await self._present(peer)
            if loop_time() - self._published_at >= PUBLISH_S_PER_MEMBER * len(self._node.members):
                await self._publish()
        finally:
            collector.record()
            self._save(self._files.save_book, collector.book)

    async def _present(self, peer: PeerId) -> bool:
        """Show this node's record to a peer, and return whether the peer stored it."""
        with suppress(*FAILURES):
            for _ in range(2):
                reply = await self._ask(peer, RECEIPT, self._collector.sign().raw)
                self._collector.on_reply(peer, reply)
                if not reply.newer:
                    return True
        return False

    async def _publish(self) -> None:
        """Give the record to one server, another each time. The rest fetch it from there."""
        for peer in self._bootstraps(self._collector.book.saved.serial):
            if await self._present(peer):
                self._published_at = loop_time()
                return

    def _bootstraps(self, turn: int) -> list[PeerId]:
        """Return up to three other servers, in rotation."""
        found = [peer for peer in self._node.bootstraps if peer != self._me]
        return [found[(turn + at) % len(found)] for at in range(min(3, len(found)))]

    async def _pull_in_turn(self) -> None:
        """Fetch new records. Servers ask members too, who may know those that left before they came."""
        transport = self._network.transport
        for turn in count():
            await asyncio.sleep(backoff(turn, 15.0, MEMBER_PULL_S if self._trains else BOOTSTRAP_PULL_S))
            connected, bootstraps = sorted(transport.connected), self._bootstraps(turn)
            neighbour = [connected[self._store.cursor % len(connected)]] if connected else []
            if not self._trains:
                sources = bootstraps + (neighbour if turn % 20 == 0 else [])
            else:
                sources = (bootstraps[:1] or neighbour) if len(self._node.members) <= SMALL_PEERS_MAX else []
            for peer in () if transport.bandwidth.down.is_blocked else sources:
                with suppress(*FAILURES):
                    async with asyncio.timeout(ROUND_S):
                        await self._pull(peer)

    async def _pull(self, peer: PeerId) -> None:
        context = self._node.context
        if context.manifest.has_history and peer in context.shared_state.brief.trusted:
            theirs = await self._ask(peer, WORK, None)
            self._work = max(theirs, self._work, key=lambda one: one.total)
        while True:
            changes = await self._ask(peer, CHANGES, self._cursors.get(peer, StoreChanges()))
            wanted = [version.author for version in changes.versions if self._store.lacks(version)]
            for at in range(0, len(wanted), BATCH):
                for raw in (await self._ask(peer, RECORDS, wanted[at : at + BATCH]))[:BATCH]:
                    with suppress(RemoteProtocolError):  # one bad record must not hold back the rest
                        self._store.learn(self._files.codec.open_record(raw))
                    await asyncio.sleep(TICK_S / BATCH)
            remember(self._cursors, peer, StoreChanges(changes.boot, changes.cursor), SMALL_PEERS_MAX)
            if len(changes.versions) < CHANGES_MAX or self._trains:
                return
            await asyncio.sleep(TICK_S)

    # -- replies -------------------------------------------------------------------------------------

    def _routes(self) -> list[web.RouteDef]:
        rates = NOTICE.new_rates()
        return [
            NOTICE.route(self._serve_notice, rates),
            RECEIPT.route(self._serve_receipt, rates),
            CHANGES.route(lambda _, last: self._store.changes(last), rates),
            RECORDS.route(self._serve_records, rates),
            WORK.route(lambda *_: self._work, rates),
        ]

    def _serve_notice(self, peer: PeerId, is_taken_in: bool) -> bool:
        self._collector.on_notice(loop_time(), peer, is_taken_in)
        return True

    def _serve_receipt(self, peer: PeerId, raw: bytes) -> ReceiptReply:
        return self._collector.reply(
            loop_time(), peer, raw, is_connected=peer in self._network.transport.connected
        )

    def _serve_records(self, _: PeerId, authors: list[PeerId]) -> list[bytes]:
        found = [stored.raw for stored in map(self._store.records.get, authors[:BATCH]) if stored]
        if self._network.transport.bandwidth.up.is_blocked or not self._uploads.take(loop_time(), len(found)):
            raise web.HTTPTooManyRequests
        return found


def _unix_s() -> float:
    return wall_clock().timestamp()
