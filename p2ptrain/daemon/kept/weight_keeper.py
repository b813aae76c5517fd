"""Keeps the swarm's best weights when their author leaves, and lets a trainer start from them.

A trainer keeps one copy, which only weights that it has itself evaluated as better can replace. A server
cannot evaluate, so it keeps the copies of several trainers; see `with_copy`.

Under `diloco` no weights pass through here: `strategies/diloco` carries them.

Weights are useless without the files that the manifest names, such as a tokeniser, so those are fetched too.
"""

import asyncio
import math
import re
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from p2ptrain.coordination.bookkeeping import finite_or_inf
from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.kept import route
from p2ptrain.daemon.kept.store import Store
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.training.shared_files import NamedFiles
from p2ptrain.home import kept
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.membership.blob_index import largest_blob
from p2ptrain.net.admission.join import network_of
from p2ptrain.net.admission.succession import COPIES_MAX, KeptCopy, with_copy
from p2ptrain.net.admission.swarm_state import SuccessionRules
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.node.lifecycle import State
from p2ptrain.node.roles import has_one_model
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import Adopt, Drop, Evaluate, OptimizerState
from p2ptrain.protocol.errors import P2PTrainError, WeightsError
from p2ptrain.protocol.messages import Offer, Piece
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ref, Seconds, remember
from p2ptrain.trainer import swarm_files

TAG = "kept:"

ROUND_S: Seconds = 20.0
"""One peer is asked in each round, if any is due."""

URGENT_S: Seconds = 2.0
"""A run on own files can end within one round, so a server copies what a newcomer needs this soon."""

ASK_AGAIN_S: Seconds = 900.0
"""A peer is due sooner if its report offers better weights (guess)."""

BYTES_PER_S, REST_MAX_S = 5_000, 3600.0
"""After a download, the next waits for its size at this rate: 20 s for 100 kB, an hour from 18 MB."""

DOWNLOADS_MAX = 3
"""A slow sender must not hold up the copies of others."""

MEET_S: Seconds = 10.0
"""How long a trainer that is ready waits for a first peer, and then for the offers of peers (guess)."""

BEHIND = 0.1
"""A returning member gives up its checkpoint only for a loss that is lower by this share (guess)."""

REMEMBERED_MAX = 256


class WeightKeeper:
    """Keeps weights while `rules` returns any. The trainer's replies reach the driver through `feed`."""

    def __init__(
        self, folder: SwarmFolder, rules: Callable[[], SuccessionRules | None], *, trains: bool
    ) -> None:
        self.driver: Driver
        self._folder, self._rules, self.trains = folder, rules, trains
        self._me, self._manifest = folder.membership().member.peer, folder.manifest()
        self._copies = kept.copies(folder)
        self._stage = folder.stage()
        self._ready: inputs.TrainerReady | None = None
        self._resuming: asyncio.Task[None] | None = None
        self._replies: dict[str, asyncio.Future[inputs.Input]] = {}
        self._asked: dict[PeerId, tuple[Seconds, Offer | None]] = {}
        self._evaluated: dict[BlobId, None] = {}
        self._fetching: dict[BlobId, PeerId] = {}
        self._rest_until: Seconds = 0.0
        self._background = Background()
        self.files = NamedFiles(folder.files, self._manifest)
        self.store = Store(folder)

    @property
    def offers(self) -> tuple[Offer, ...]:
        """The weights that are kept here, each with its lowest claim, so that no liar can talk them down."""
        offers = sorted((one.offer for one in self._copies), key=lambda one: -one.loss)
        return tuple({one.blob: one for one in offers}.values())

    @property
    def is_enabled(self) -> bool:
        """Whether this swarm keeps weights at all."""
        return bool(self._bytes_max)

    @property
    def lacks_files(self) -> bool:
        """Whether it does not train, and has yet to copy files that the manifest names."""
        return not self.trains and bool(self.files.wanted(self._shared_bytes_max))

    def answer(self) -> tuple[Offer, ...]:
        self._keep_own()
        return self.offers

    def feed(self, event: inputs.Input) -> None:
        """Take the replies to this keeper's requests, and hold back `TrainerReady` until it has resumed."""
        if (tag := getattr(event, "tag", "")).startswith(TAG):
            if (reply := self._replies.pop(tag, None)) and not reply.done():
                reply.set_result(event)
            return
        if isinstance(event, inputs.TrainerLost):
            self._ready = None
            if self._resuming is not None and self._resuming.cancel():
                self._resuming = None
            while self._replies:
                self._replies.popitem()[1].cancel()
        elif isinstance(event, inputs.TrainerReady) and not self._manifest.is_attached:
            self._ready = event
            if self._bytes_max and self._resuming is None and len(self.driver.node.members) > 1:
                self._resuming = self._background.start(self._resume(event))
                return
        self.driver.feed(event)

    async def run(self) -> None:
        try:
            self._background.start(self._keep_shared_files())
            while True:
                await asyncio.sleep(ROUND_S)
                if self._bytes_max:
                    self._keep_own()
                    if peer := self._next_peer():
                        self._background.start(self._copy_from(peer))
        finally:
            await self._background.cancel()

    @property
    def _bytes_max(self) -> int:
        """The largest weights to keep; 0 where the history carries them, or the summaries."""
        is_carried = self._manifest.has_history or self._manifest.summaries.replace_strategy
        return 0 if is_carried else self._file_bytes_max

    @property
    def _file_bytes_max(self) -> int:
        """The largest file to keep; 0 if there are no rules, or each member has a model of its own."""
        rules = self._rules()
        if rules is None or not has_one_model(self._manifest):
            return 0
        if self._ready is None:
            return rules.weights_bytes
        return min(rules.weights_bytes, largest_blob(self._ready))

    @property
    def _loss(self) -> float:
        return min((one.offer.loss for one in self._copies if one.is_evaluated), default=math.inf)

    @property
    def _has_common_model(self) -> bool:
        """Whether this member's best weights are those for everybody's data, whatever their loss here."""
        return self.driver.node.context.scores.has_mixed

    def _reported(self, peer: PeerId) -> Offer | None:
        entry = self.driver.node.reports.of(peer)
        return entry.report.message.offer if entry else None

    # -- copying -------------------------------------------------------------------------------------

    def _keep_own(self) -> None:
        offer = self._reported(self._me) if self.trains else None
        if offer is None or offer.size_bytes > self._bytes_max:
            return
        if offer not in self.offers if self._has_common_model else offer.loss < self._loss:
            with suppress(OSError):  # it was dropped meanwhile, or the disk is full
                swarm_files.link(self._folder.blobs / offer.blob, self._folder.kept / offer.blob)
                self._store_best(offer)

    def _next_peer(self) -> PeerId | None:
        """Return the due peer that has waited longest. Ranking by claims would let a liar take every turn."""
        if loop_time() < self._rest_until or len(self._fetching) >= DOWNLOADS_MAX:
            return None
        if self.trains and (self._ready is None or self.driver.node.state in (State.PAUSED, State.STARTING)):
            return None
        due = []
        for peer in self.driver.transport.connected:
            (at, before), offer = self._asked.get(peer, (-math.inf, None)), self._reported(peer)
            has_news = offer is not None and offer != before and (not self.trains or offer.loss < self._loss)
            if (has_news or loop_time() - at >= ASK_AGAIN_S) and peer not in self._fetching.values():
                due.append((at, peer))
        return min(due)[1] if due else None

    async def _offers_of(self, peer: PeerId) -> list[Offer]:
        remember(self._asked, peer, (loop_time(), self._reported(peer)), REMEMBERED_MAX)
        answer = await route.ask(self.driver.transport, peer, route.Question())
        offers = answer.copies if answer and answer.stage == self._stage else ()
        return sorted((one for one in offers if one.size_bytes <= self._bytes_max), key=lambda one: one.loss)

    async def _copy_from(self, peer: PeerId) -> None:
        for offer in (await self._offers_of(peer))[: None if self.trains else 1]:
            await self._consider(peer, offer)

    async def _consider(self, peer: PeerId, offer: Offer) -> None:
        is_useless = self.trains and (offer.loss >= self._loss or offer.blob in self._evaluated)
        is_useless |= self._has_common_model
        if is_useless or offer.blob in self._fetching:
            return
        path, file = self.driver.transport.path_to(peer), self._folder.kept / offer.blob
        self._fetching[offer.blob], is_new = peer, not file.exists()
        try:
            async with self.store.holding(self.driver, [peer], Piece(offer.blob, offer.size_bytes)):
                if is_new:
                    self._rest_until = loop_time() + min(REST_MAX_S, offer.size_bytes / BYTES_PER_S)
                if file.stat().st_size != offer.size_bytes or _is_partial(file):
                    raise WeightsError("they are not the full weights that were offered")
                if not self.trains:
                    network = network_of(path.address.host if path and path.address else None)
                    self._store(with_copy(self._copies, KeptCopy(offer, peer, network)))
                elif (loss := (await self._evaluate(offer.blob))[0]) < self._loss:
                    self._store_best(replace(offer, loss=loss), peer)
        except (OSError, P2PTrainError) as error:
            logger.debug("the best weights were not copied: %s", error)
        finally:
            del self._fetching[offer.blob]

    def _store_best(self, offer: Offer, sponsor: bytes = b"") -> None:
        """Replace the evaluated copy. Those from a time without a trainer stay until they are evaluated."""
        self._store([*self._unevaluated[1 - COPIES_MAX :], KeptCopy(offer, sponsor, is_evaluated=True)])

    @property
    def _unevaluated(self) -> list[KeptCopy]:
        return [one for one in self._copies if not one.is_evaluated and one.offer.blob not in self._evaluated]

    def _store(self, copies: list[KeptCopy]) -> None:
        kept.store_copies(self._folder, copies)
        self._copies = copies
        self.store.delete_unused()

    async def _keep_shared_files(self) -> None:
        while self.files.wanted(limits.BLOB_BYTES_MAX):
            await asyncio.sleep(URGENT_S if self._manifest.needs_files else ROUND_S)
            if self.lacks_files:
                sources = list(self.driver.transport.connected)
                await self.files.fetch(self.driver, sources, self._shared_bytes_max)

    @property
    def _shared_bytes_max(self) -> int:
        """The largest shared file to copy. Those of a swarm with summaries are kept even without rules."""
        return self._file_bytes_max or limits.GIB * bool(self._manifest.summaries)

    # -- the trainer ---------------------------------------------------------------------------------

    async def _resume(self, ready: inputs.TrainerReady) -> None:
        """Adopt the best kept weights if they beat the local ones, and then let the strategy start."""
        with suppress(OSError, P2PTrainError):
            await self._collect()
            copy = next((one for one in self._copies if one.is_evaluated), None)
            if copy and not 0 < self._manifest.steps <= ready.step:
                best = copy.offer
                copied, own = await self._evaluate(best.blob, OWN)
                is_own = ready.step > 0 and (self._manifest.learns_from_all or not copy.sponsor)
                if not is_own and copied + (BEHIND * abs(copied) if ready.step else 0.0) < own:
                    await self._request(best.blob, lambda tag, ref: Adopt(tag, ref, OptimizerState.RESET))
                    logger.info(
                        "resuming from the swarm's best weights: loss %.4g instead of %.4g", copied, own
                    )
                    # At step 0, a strategy may draw new weights and rely on catching up with a peer.
                    others = filter(None, map(self._reported, self.driver.transport.connected))
                    can_catch_up = any(one.loss <= copied for one in others)
                    memory = ready.memory if self._manifest.has_race else b""  # it has the chosen rate
                    step = ready.step or int(not can_catch_up)
                    ready = replace(ready, step=step, memory=memory, has_kept_weights=True)
        self.driver.feed(ready)

    async def _collect(self) -> None:
        """Try the offers of the first peers that connect, the lowest claim first."""
        transport, deadline = self.driver.transport, loop_time() + MEET_S
        offers = [(self._me, one.offer) for one in self._unevaluated]

        async def add(peer: PeerId) -> None:
            offers.extend([(peer, offer) for offer in await self._offers_of(peer)])

        asking: dict[PeerId, asyncio.Task[None]] = {}
        while loop_time() < deadline:
            asking |= {
                peer: self._background.start(add(peer)) for peer in transport.connected if peer not in asking
            }
            has_met_all = len(asking) >= len(self.driver.node.members) - 1
            has_enough = has_met_all or offers
            if has_enough and all(task.done() for task in asking.values()):
                break
            await asyncio.sleep(MEET_S / 40)
        # Each peer has one turn before any has a second, so that a liar cannot use them all.
        turns = [
            (sum(one == peer for one, _ in offers[:at]), offer.loss, at)
            for at, (peer, offer) in enumerate(offers)
        ]
        for *_, at in sorted(turns)[: 2 * COPIES_MAX]:
            await self._consider(*offers[at])

    async def _evaluate(self, blob: BlobId, *others: Ref) -> list[float]:
        """Return the losses of kept weights and of `others`. Raises WeightsError if they are invalid."""
        if self._ready is not None:  # in advance, so that weights that crash the trainer get only one try
            remember(self._evaluated, blob, None, REMEMBERED_MAX)
        reply = await self._request(blob, lambda tag, ref: Evaluate(tag, (ref, *others)))
        assert isinstance(reply, inputs.Evaluated)
        return finite_or_inf(reply.believable().losses)

    async def _request(self, blob: BlobId, make: Callable[[str, Ref], Evaluate | Adopt]) -> inputs.Input:
        """Lend kept weights to the trainer under a random name: the node may drop or fetch the real one."""
        if self._ready is None:
            raise P2PTrainError("there is no trainer")
        alias = BlobId(Ref(secrets.token_hex(32)))
        swarm_files.link(self._folder.kept / blob, self._folder.blobs / alias)
        waiting = self._replies[TAG + alias] = asyncio.get_running_loop().create_future()
        try:
            self.driver.trainer.send(make(TAG + alias, alias))
            reply: inputs.Input = await waiting
        finally:
            self.driver.trainer.send(Drop(alias))
            with suppress(OSError):
                (self._folder.blobs / alias).unlink()
        if isinstance(reply, inputs.LearnFailed):
            raise WeightsError(reply.reason)
        return reply


def _is_partial(file: Path) -> bool:
    """Return whether a blob's header marks it as a delta or a part, which is of no use by itself."""
    with file.open("rb") as stream:
        return re.match(rb'\{"__metadata__":\{[^}]*"(base|ranges)"', stream.read(256)[8:]) is not None
