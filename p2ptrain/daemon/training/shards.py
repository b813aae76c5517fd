"""Fetches the swarm's data for the trainer, and keeps it for other members. See `data/storage/`.

GET /shard/{reference}  -> 200 and the blob that holds this range of a hub file, 202 while it is being
                              fetched from the hub, or 404 if it cannot be

Blobs are checked against their hash as they arrive. The founder signed the hashes of the shards that it cut
or read. For any other part of a hub file, only the hub and the swarm's issuers are believed.
"""

import asyncio
import math
import random
from bisect import bisect
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from itertools import accumulate

from aiohttp import web

from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.training.shared_files import ATTEMPT_S, download
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.cache import CAP_BYTES, ShardCache
from p2ptrain.data.storage.hub import HubError
from p2ptrain.data.storage.index import Blob, HubSet, ShardIndex, load_index
from p2ptrain.display.formatting import human_bytes
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.channel.server import throttle
from p2ptrain.net.event_loop import Background, in_daemon_thread, loop_time
from p2ptrain.net.reach.client import ask
from p2ptrain.net.trust.certificates import Role, read_chain
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import P2PTrainError, UnreachableError
from p2ptrain.protocol.rate_limit import Buckets, backoff
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.process.messages import ShardReply

PATH = "/shard/"

REQUESTS_PER_S, REQUESTS_BURST = 4.0, 40
"""For each member. A fast GPU needs a range every few seconds."""

SERVED_BYTES_PER_S = 2_000_000
"""What this node fetches from the hub for others, on average: enough for several fast GPUs."""

HUB_FETCHES_MAX = 4
HUB_RETRY_FIRST_S, HUB_RETRY_MAX_S = 5.0, 300.0

REPLY_S: Seconds = 5.0
"""A request waits this long for the hub, and is then told to come again."""

ASKED_MAX = 4
"""Members that are asked to fetch one range."""

MIRROR_FIRST_S, MIRROR_MAX_S = 0.5, 30.0
MIRROR_FAILURES_MAX = 16
"""After this many shards that nobody has, a mirror rests before it tries the next ones."""

WARNING_S: Seconds = 300.0
"""This node fetches for others at most this far ahead of `SERVED_BYTES_PER_S`."""

NOBODY = "no online member has it"

Work = Callable[[str], Coroutine[None, None, str]]


class ShardService:
    """Serves one swarm's data; does nothing if the swarm has none. `mirrors` says whether to keep all of it.

    Attributes:
        cap_bytes: the disk space for fetched shards.
    """

    def __init__(
        self, folder: SwarmFolder, network: SwarmNetwork, driver: Driver, mirrors: Callable[[], bool]
    ) -> None:
        manifest = folder.manifest()
        self.cap_bytes = CAP_BYTES
        stage = folder.stage()
        self._path = PATH if stage == 1 else f"{PATH}{stage}/"  # a range is one of this stage's files
        self._settings = manifest.task_config if manifest.shares_data else {}
        self._network, self._driver, self._mirrors = network, driver, mirrors
        self._cache = ShardCache(folder.files)
        self._index: ShardIndex | None = None
        self._fetching: dict[str, asyncio.Task[str]] = {}
        self._from_hub: dict[str, asyncio.Task[str]] = {}
        self._hub_failures, self._hub_error, self._hub_rests_until = 0, "", 0.0
        self._shortfall = ""
        self._rates = Buckets(REQUESTS_PER_S, REQUESTS_BURST, limits.PEERS_MAX)
        self._served_until: Seconds = 0.0
        self._missing: deque[str] = deque()
        self._mirrored_cap: int | None = None
        self._background, self._rng = Background(), random.Random()

    def routes(self) -> list[web.RouteDef]:
        return [web.get(self._path + "{reference}", self._serve, allow_head=False)]

    @property
    def warning(self) -> str:
        """What the user should know about the data, or ""."""
        if not self._hub_error:
            return self._shortfall
        others = " or that members send" if self._driver.transport.connected else ""
        return f"{self._hub_error}; training uses the data that is here{others}, and then waits for the hub"

    async def run(self) -> None:
        """Keep the files that every member needs, and as a mirror all shards."""
        retries = 0
        try:
            while self._settings:
                await asyncio.sleep(backoff(retries, MIRROR_FIRST_S, MIRROR_MAX_S))
                retries = retries + 1 if self._driver.transport.connected else 0
                with suppress(P2PTrainError, OSError):
                    retries = 0 if retries and await self._mirror() else retries
        finally:
            await self._background.cancel()

    async def fetch_for_trainer(self, reference: str) -> None:
        reason = await self._fetch_once(reference)
        self._driver.trainer.send(ShardReply(reference, reason))

    def make_room(self) -> None:
        """Delete half of the shards that can be fetched again, because the disk is full.

        The founder may be away for good, so a mirror's copy of its text may be the only one. So may a
        member's, unless a mirror is there.
        """
        contacts = map(self._network.contacts.of, self._driver.transport.connected)
        has_mirror = any(one is not None and not one.trains for one in contacts)
        trim = partial(self._cache.trim, only_hub=self._mirrors() or not has_mirror)
        trim(trim(math.inf) // 2)

    # -- fetching ------------------------------------------------------------------------------------

    async def _fetch_once(self, reference: str) -> str:
        """Return why a shard could not be fetched, or "". Callers that want the same one share the work."""
        return await self._shared(self._fetching, reference, self._fetch)

    async def _shared(self, running: dict[str, asyncio.Task[str]], reference: str, work: Work) -> str:
        if reference not in running:
            running[reference] = self._background.start(work(reference))
            running[reference].add_done_callback(lambda _: running.pop(reference))
        return await asyncio.shield(running[reference])

    async def _fetch(self, reference: str) -> str:
        try:
            if self._cache.blob_of(reference) is None:
                if reference.startswith("blob:"):
                    await self._download(reference, reference, self._sources())
                elif await self._shared(self._from_hub, reference, self._ask_hub):
                    await self._ask_members(reference)
                await asyncio.to_thread(self._cache.trim, self.cap_bytes or math.inf)
        except P2PTrainError as error:
            logger.debug("a shard was not fetched: %s", error.message)
            return f"{self._hub_error}, and {NOBODY}" if self._hub_error else _cause(error)
        except OSError as error:
            return f"it cannot be stored in {self._cache.store.folder}: {error.strerror}"
        return ""

    async def _download(self, reference: str, blob: str, sources: list[PeerId]) -> None:
        await download(self._driver, sources, *swarm_files.parse(blob), self._cache.store.folder, ATTEMPT_S)
        self._cache.mark(reference, blob)

    def _sources(self) -> list[PeerId]:
        """Return the connected members in random order, but mirrors first: those that do not train."""
        peers = sorted(self._driver.transport.connected)
        self._rng.shuffle(peers)
        return sorted(peers, key=lambda peer: (one := self._network.contacts.of(peer)) is None or one.trains)

    async def _hub(self, reference: str) -> HubSet:
        return (await self._read_index()).hub_of(reference)

    async def _ask_hub(self, reference: str) -> str:
        """Fetch a range from the hub, and return why that failed, or ""."""
        transport = self._driver.transport
        if loop_time() < self._hub_rests_until or transport.bandwidth.down.is_blocked:
            return self._hub_error or "transfers are paused"
        try:
            hub = await self._hub(reference)
            part = hub.range_of(reference)
            await transport.bandwidth.down.pay(part.stop - part.start)
            await in_daemon_thread(supply.fetch_from_hub, hub, reference, self._cache)
        except HubError as error:
            if error.message != self._hub_error:
                logger.warning("%s; %s", error.message, error.hint or "asking members for the data")
            rest_s = error.wait_s or backoff(self._hub_failures, HUB_RETRY_FIRST_S, HUB_RETRY_MAX_S)
            self._hub_failures, self._hub_rests_until = self._hub_failures + 1, loop_time() + rest_s
            self._hub_error = error.message
            return error.message
        except (P2PTrainError, OSError) as error:
            return str(error)
        transport.traffic.total.blobs_down += part.stop - part.start
        self._hub_failures, self._hub_error = 0, ""
        return ""

    async def _ask_members(self, reference: str) -> None:
        """Have a member fetch a range from the hub and send it. Raises P2PTrainError."""
        hub = await self._hub(reference)
        pinned, part = hub.pinned.get(reference), hub.range_of(reference)
        for peer in [one for one in self._sources() if pinned or self._is_issuer(one)][:ASKED_MAX]:
            with suppress(P2PTrainError):
                blob = await self._blob_at(peer, reference)
                if swarm_files.parse(blob)[1] == part.stop - part.start:
                    others = [one for one in self._sources() if one != peer]
                    return await self._download(
                        reference, pinned.reference if pinned else blob, [peer, *others]
                    )
        raise P2PTrainError(NOBODY)

    async def _blob_at(self, peer: PeerId, reference: str) -> str:
        deadline = loop_time() + ATTEMPT_S
        while loop_time() < deadline:
            reply = await ask(self._driver.transport, "GET", peer, self._path + reference, bytes_max=200)
            if reply.status == 200:
                return reply.body.decode("ascii", "replace")
            if reply.status != 202:
                break
            await asyncio.sleep(1 / REQUESTS_PER_S)
        raise P2PTrainError(NOBODY)

    def _is_issuer(self, peer: PeerId) -> bool:
        """Return whether the founder trusts a member to admit others, as it does its servers."""
        contact = self._network.contacts.of(peer)
        is_issuer = contact is not None and read_chain(contact.certificate).role is Role.ISSUER
        return is_issuer or peer in self._network.manager.state.delegates

    # -- for other members ---------------------------------------------------------------------------

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        throttle(self._rates, request)
        reference = request.match_info["reference"]
        try:
            part = (await self._hub(reference)).range_of(reference)
        except P2PTrainError:
            raise web.HTTPNotFound from None
        if self._cache.blob_of(reference) is None:
            if reference not in self._from_hub:
                if len(self._from_hub) >= HUB_FETCHES_MAX or self._served_until > loop_time() + WARNING_S:
                    raise web.HTTPServiceUnavailable
                seconds = (part.stop - part.start) / SERVED_BYTES_PER_S
                self._served_until = max(self._served_until, loop_time()) + seconds
            try:
                await asyncio.wait_for(self._shared(self._from_hub, reference, self._ask_hub), REPLY_S)
            except TimeoutError:
                return web.Response(status=202)
            await asyncio.to_thread(self._cache.trim, self.cap_bytes or math.inf)
        if (blob := self._cache.blob_of(reference)) is None:
            raise web.HTTPNotFound
        return web.Response(text=blob)

    async def _read_index(self) -> ShardIndex:
        """Raises P2PTrainError if it has not arrived."""
        if self._index is None:
            self._index = await asyncio.to_thread(
                load_index, str(self._settings.get("shards")), self._cache.store
            )
        return self._index

    async def _mirror(self) -> bool:
        """Fetch what is missing here, and return whether any shard came."""
        for name in ("shards", "schema") if self._mirrors() else ():  # a trainer asks for these itself
            await self._keep(str(self._settings[name]))
        if self._mirrors() and (start := str(self._settings.get("start", ""))):
            await self._keep(start)
            for reference in self._cache.store.get_json(start, "the last stage", dict[str, str]).values():
                await self._keep(reference)
        index = await self._read_index()
        # The test data is needed only at the end, so it must not delay the first step.
        if self._mirrors() or self._driver.node.view(loop_time(), with_peers=False).step:
            for source in index.sources:
                await self._keep(source.validation.reference)
                await self._keep(source.test.reference)
        if not self._mirrors():
            return False
        if self._mirrored_cap != self.cap_bytes:
            self._mirrored_cap, self._missing = self.cap_bytes, deque(self._share_of(index))
        before, failures = len(self._missing), 0
        while self._missing and failures < min(len(self._missing), MIRROR_FAILURES_MAX):
            reference = self._missing.popleft()
            if await self._fetch_once(reference):
                self._missing.append(reference)
                failures += 1
        return len(self._missing) < before

    def _share_of(self, index: ShardIndex) -> list[str]:
        """Return the shards that fit the cap. Mirrors that lack room for all each keep different ones."""
        by_reference: dict[str, Blob] = {}
        for source in index.sources:
            by_reference |= source.hub.pinned if source.hub else {one.reference: one for one in source.shards}
        blobs = list(by_reference.items())
        random.Random(self._network.membership.member.peer).shuffle(blobs)
        totals = list(accumulate(blob.size_bytes for _, blob in blobs))
        fitting = bisect(totals, self.cap_bytes or math.inf)
        self._shortfall = ""
        if fitting < len(blobs):
            needed = human_bytes(totals[-1])
            self._shortfall = (
                f"only a part of the swarm's data is kept here: raise limits.data above {needed}"
            )
        return [reference for reference, _ in blobs[:fitting]]

    async def _keep(self, reference: str) -> None:
        if self._cache.blob_of(reference) is None:
            folder = self._cache.store.folder
            await download(self._driver, self._sources(), *swarm_files.parse(reference), folder, ATTEMPT_S)


def _cause(error: P2PTrainError) -> str:
    return NOBODY if isinstance(error, UnreachableError) else error.message
