"""Tells servers how the run has ended, and has them keep all that an export needs.

`reporting/run_status/outcome.py` decides whose word holds. Members believe only trusted members' answers.
"""

import asyncio
import math
from contextlib import suppress
from operator import attrgetter

from msgspec.structs import replace

from p2ptrain.control.overview import Outcome
from p2ptrain.coordination.result import ends_with_snapshot, has_common_model
from p2ptrain.daemon.kept import route
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.reporting.run_status.outcome import INVITED, TRUSTED, VISITOR, Offers, Rank
from p2ptrain.daemon.reporting.run_status.own_outcome import OwnOutcome
from p2ptrain.daemon.reporting.status import Components
from p2ptrain.home import kept, snapshots
from p2ptrain.home import result as home_result
from p2ptrain.home.result import ResultFile
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import BlobId, PeerId, Ref, Seconds, peer_from_text, peer_text

EVERY_S: Seconds = 2.0
AGAIN_MAX_S: Seconds = 1800.0
"""After any news, a member asks at doubling intervals up to this."""

ASKED_MAX = 4
"""As many as a swarm has paired servers."""

RETRY_S: Seconds = 30.0
"""A server's pause after a copy that has left something missing."""

ANSWER_S: Seconds = 3.0
POLL_S: Seconds = 0.25
HAND_OVER_S: Seconds = 15.0
"""A member that stops waits this long for a server's copy. That is enough for a small model."""


class OutcomeExchange:
    """Sets `ProgressTracker.outcome`."""

    def __init__(self, parts: Components, file: ResultFile, background: Background) -> None:
        self._parts = parts
        self._file = file
        self._node = parts.driver.node
        self._transport = parts.network.transport
        self._background = background
        self._stage = parts.folder.stage()
        self._state = parts.network.manager.state
        self._manifest = parts.folder.manifest()
        self._own = OwnOutcome(parts, file)
        parts.progress.outcome = home_result.outcome_of(parts.folder)
        self._offers = Offers(self._rank, parts.progress.outcome)
        self._rollbacks = (-1, 0)
        self._occasion: object = None
        self._asked: dict[PeerId, tuple[Seconds, int]] = {}
        self._answers: dict[PeerId, route.Answer] = {}
        self._copying: asyncio.Task[None] | None = None
        self._tried = "", -math.inf

    async def run(self) -> None:
        while True:
            await asyncio.sleep(EVERY_S)
            await self._step()

    async def hand_over(self) -> None:
        """Give the servers a result that is new, before this daemon stops."""
        try:
            async with asyncio.timeout(HAND_OVER_S):
                while await self._own.update() and not (self._outcome and self._outcome.is_kept):
                    await self.refresh()
                    if not any(one.is_copying for one in self._answers.values()):
                        return
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            logger.warning("the server has not copied the whole result yet, and goes on at the next start")

    async def refresh(self) -> None:
        """Ask at once."""
        self._asked = {}
        await self._step()

    @property
    def _outcome(self) -> Outcome | None:
        return self._offers.current

    @property
    def _serves(self) -> bool:
        return self._node.state is State.SERVING

    def _rank(self, peer: PeerId) -> Rank:
        brief = self._node.context.shared_state.brief
        trust = TRUSTED if peer in brief.trusted else VISITOR if brief.is_visitor(peer) else INVITED
        slot = self._parts.driver.slot_of(peer)
        return Rank(trust, limits.PEERS_MAX if slot is None else slot)

    # -- what holds here -------------------------------------------------------------------------------

    async def _step(self) -> None:
        own = await self._own.update()
        if self._serves:
            self._copy()
        else:
            await self._ask(own)
        self._review(own)

    def _review(self, own: Outcome | None = None) -> None:
        """Drop an outcome that no longer holds, and show and store the one that does."""
        parts, offers = self._parts, self._offers
        if self._outcome is not None:
            reports = (one.report for one in self._node.reports.entries())
            training = {one.sender: one.message.step for one in reports if not one.message.finished}
            offers.observe(training, is_checked=self._node.context.shared_state.has_ended)
        if not self._fits(self._outcome):
            offers.adopt(None)
        if own and (self._outcome is None or self._replaces(own, self._outcome)):
            offers.adopt(own if self._fits(own) else None)
        outcome = self._outcome
        if outcome is not None and self._serves:
            outcome = replace(outcome, is_kept=self._has_all(outcome))
        if outcome != parts.progress.outcome:
            parts.progress.outcome = outcome
            self._file.note(outcome)

    def _replaces(self, own: Outcome, other: Outcome) -> bool:
        found = attrgetter("blob", "weights", "score", "caveats")
        return own.author == other.author and found(own) != found(other)

    def _fits(self, outcome: Outcome | None) -> bool:
        manager = self._parts.network.manager
        if manager.state is not self._state:  # a server without a history does not restart for a new goal
            self._state = manager.state
            self._manifest = self._parts.progress.manifest = self._parts.folder.manifest()
        if outcome is None or manager.revokes(peer_from_text(outcome.author)):
            return False
        if (count := self._node.context.shared_state.rollbacks) != self._rollbacks[0]:
            self._rollbacks = count, snapshots.read(self._parts.folder).count
        is_undone = outcome.rollbacks < self._rollbacks[1]
        return home_result.is_for(outcome, self._manifest, self._stage) and not is_undone

    # -- a member --------------------------------------------------------------------------------------

    async def _ask(self, own: Outcome | None) -> None:
        """Offer this member's outcome to the servers, and learn theirs. Without any, ask the founder."""
        connected, trusted = self._transport.connected, self._node.context.shared_state.brief.trusted
        servers = sorted((one for one in self._node.bootstraps if one in connected), key=self._rank)
        peers = servers[:ASKED_MAX]
        if not (set(servers) & set(trusted) or self._parts.here in trusted):
            peers += [one for one in trusted if one in connected][:1]
        finished = sum(one.report.message.finished for one in self._node.reports.entries())
        occasion = own, self._outcome is None, finished.bit_length(), self._parts.progress.computers() > 0
        if occasion != self._occasion and (own or finished or self._outcome):
            self._asked = {}
        self._occasion = occasion
        self._asked = {peer: self._asked.get(peer, (-math.inf, 0)) for peer in peers}
        due = [peer for peer in peers if self._asked[peer][0] <= loop_time()]
        self._answers = {peer: one for peer, one in self._answers.items() if peer in peers}
        await asyncio.gather(*(self._ask_one(peer, own) for peer in due))
        believed = [peer for peer in peers if peer in trusted and peer in self._answers]
        if not set(believed) & set(due):
            return
        heard = next(filter(self._fits, (self._answers[peer].outcome for peer in believed)), None)
        if heard is not None or believed[0] in servers:  # the founder knows only of its own
            self._offers.adopt(heard)

    async def _ask_one(self, peer: PeerId, own: Outcome | None) -> None:
        _, retries = self._asked.get(peer, (0.0, 0))
        self._answers.pop(peer, None)
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                answer = await route.ask(self._transport, peer, route.Question(own))
            if answer is not None:
                self._answers[peer] = answer
        is_copying = peer in self._answers and self._answers[peer].is_copying
        wait_s = backoff(retries, EVERY_S, 5 * EVERY_S if is_copying else AGAIN_MAX_S)
        self._asked[peer] = loop_time() + wait_s, retries + 1

    # -- a server --------------------------------------------------------------------------------------

    def answer(self, peer: PeerId, offer: Outcome | None) -> tuple[Outcome | None, bool]:
        """Return the outcome to tell a member, and whether its files are being copied."""
        if not self._serves:
            return self._own.latest, False
        if offer is not None and offer.author == peer_text(peer) and self._fits(offer):
            self._hear(peer, offer)
        self._review()
        self._copy()
        return self._parts.progress.outcome, self._is_copying

    def _hear(self, peer: PeerId, offer: Outcome) -> None:
        # The snapshot has been checked round by round, and a visitor's file has not.
        if ends_with_snapshot(self._manifest) and self._rank(peer).trust == VISITOR:
            offer = replace(offer, blob="", size_bytes=0)
        slots = (self._parts.driver.slot_of(one) or 0 for one in self._node.members)
        offer = replace(offer, rollbacks=min(offer.rollbacks, self._rollbacks[1]))
        self._offers.hear(offer, is_over=self._parts.progress.view().is_finished, last_slot=max(slots))

    @property
    def _bytes_max(self) -> int:
        return self._node.context.shared_state.brief.keep_bytes

    @property
    def _is_copying(self) -> bool:
        return self._copying is not None and not self._copying.done()

    def _has_all(self, outcome: Outcome) -> bool:
        if outcome.blob:
            has_weights = kept.has_final(self._parts.folder, outcome.blob)
        else:
            has_weights = ends_with_snapshot(self._manifest) and self._node.context.shared_state.has_ended
        return has_weights and not self._parts.network.keeper.files.wanted(limits.BLOB_BYTES_MAX)

    def _copy(self) -> None:
        outcome = self._outcome
        if outcome is None or self._is_copying or self._has_all(outcome):
            return
        if outcome.blob == self._tried[0] and loop_time() < self._tried[1] + RETRY_S:
            return
        if has_common_model(self._manifest) and outcome.size_bytes <= self._bytes_max:
            # Whoever has ended with the author has the same bits.
            sources = [one for one in self._transport.connected if self._node.context.has_finished(one)]
            author = peer_from_text(outcome.author)
            sources = list(dict.fromkeys([author] * (author in self._transport.connected) + sources))
            if sources:
                self._copying = self._background.start(self._fetch(outcome, sources[:ASKED_MAX]))

    async def _fetch(self, outcome: Outcome, sources: list[PeerId]) -> None:
        parts, keeper, blob = self._parts, self._parts.network.keeper, BlobId(Ref(outcome.blob))
        try:
            await keeper.files.fetch(parts.driver, sources, self._bytes_max)
            if blob:
                async with keeper.store.holding(parts.driver, sources, Piece(blob, outcome.size_bytes)):
                    kept.store_final(parts.folder, blob)
        except (P2PTrainError, OSError) as error:
            logger.debug("the result was not copied: %s", error)
            return
        finally:
            self._tried = outcome.blob, loop_time()
        self._review()
