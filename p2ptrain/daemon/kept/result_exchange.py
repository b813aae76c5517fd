"""Tells members which model this one holds, and fetches the model of one that is ahead.

A trusted member's final model also replaces another final one, as it does between running members.

It needs no trainer, so it also works during a pause. The command that asked for the weights evaluates them.
"""

import asyncio
from collections.abc import Callable
from typing import Literal

from msgspec.structs import replace

from p2ptrain.control.result import FetchState
from p2ptrain.coordination.result import goal_digest
from p2ptrain.coordination.shared_state import SNAPSHOT_WANTED
from p2ptrain.daemon.kept import route
from p2ptrain.daemon.kept.outcome_exchange import OutcomeExchange
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.reporting.status import Components
from p2ptrain.daemon.training.summaries import SummaryExchange
from p2ptrain.home import kept
from p2ptrain.home import result as home_result
from p2ptrain.home.kept import Fetched, Held, RunProgress
from p2ptrain.home.result import ResultFile
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.runner import STRATEGY_TIMER
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.messages import Offer, Piece, Report
from p2ptrain.protocol.summaries import ONLY_SUMMARIES
from p2ptrain.protocol.types import BlobId, PeerId, Ref, Seconds, short

ROUND_S: Seconds = 1.0
ANSWER_S: Seconds = 15.0
"""The longest wait for a first answer. It is enough to reach a member through a relay."""

OTHERS_S: Seconds = 3.0
"""The wait for further answers, and for other ways to members whose first dial has failed."""

WRITING_S: Seconds = 120.0
"""The longest wait for a server that writes its snapshot."""

TRIES = 3


class ResultExchange:
    """Answers members, and runs one fetch at a time.

    Args:
        trusted: returns the founder, the owners and the servers that may admit members.
    """

    def __init__(
        self,
        parts: Components,
        file: ResultFile,
        background: Background,
        trusted: Callable[[], tuple[PeerId, ...]],
        outcomes: OutcomeExchange,
    ) -> None:
        self._outcomes = outcomes
        self._parts = parts
        self._file = file
        self._node = parts.driver.node
        self._transport = parts.network.transport
        self._background = background
        self._trusted = trusted
        self._stage = parts.folder.stage()
        self._task: asyncio.Task[None] | None = None
        self._ended: FetchState | None = None
        self.summaries: SummaryExchange | None = None
        self._wanted: tuple[Piece, ...] = ()

    # -- answering -------------------------------------------------------------------------------------

    def answer(self) -> Held | None:
        return self._agreed() or self._held()

    def _standing(self) -> RunProgress:
        return home_result.standing(self._parts.folder, self._file.stored.result, self._node.work)

    def _held(self) -> Held | None:
        """Return the model of this member's own run."""
        context = self._node.context
        result = self._file.stored.result
        own, goal = self._standing(), goal_digest(context.manifest)
        offer = context.held(result.settled_offer) or context.held(result.offer)
        if context.manifest.has_history and result.kept is None:
            self._parts.driver.feed(inputs.TimerFired(STRATEGY_TIMER + SNAPSHOT_WANTED))
            newest = context.shared_state.snapshot
            if newest is not None and (
                offer is None or result.best is None or newest.steps >= result.best.work
            ):
                standing = RunProgress(own.rollbacks, own.is_final or newest.is_final, newest.steps)
                return Held(self._stage, standing, newest.parts, True, goal)
        if self._node.must_write_result:
            return Held(self._stage, own, (), goal=goal)
        if offer is None:
            return None
        weights = result.tested_weights if offer == result.settled_offer else None
        return Held(self._stage, own, (_piece(offer),), False, goal, weights or "")

    def _agreed(self) -> Held | None:
        """Return the weights of the swarm's outcome, if their file is here."""
        outcome = self._parts.progress.outcome
        if outcome is None or not (outcome.blob and kept.has(self._parts.folder, outcome.blob)):
            return None
        piece = Piece(BlobId(Ref(outcome.blob)), outcome.size_bytes)
        standing = RunProgress(outcome.rollbacks, True, outcome.work)
        return Held(self._stage, standing, (piece,), False, bytes.fromhex(outcome.goal), outcome.weights)

    # -- fetching --------------------------------------------------------------------------------------

    def advance(self, bytes_max: int) -> FetchState:
        """Begin a fetch unless one is running, and say how far it is. Its end is told once."""
        if (ended := self._ended) is not None:
            self._ended = self._task = None
            return ended
        if self._task is None or self._task.done():
            self._task = self._background.start(self._run(bytes_max))
        folder = self._parts.folder.kept
        done = sum(one.size_bytes for one in self._wanted if (folder / one.blob).exists())
        size = sum(one.size_bytes for one in self._wanted)
        return FetchState("downloading" if size else "asking", done, size)

    async def _run(self, bytes_max: int) -> None:
        try:
            self._ended = FetchState(await self._fetch(bytes_max))
        finally:
            self._ended = self._ended or FetchState("unanswered")

    async def _fetch(self, bytes_max: int) -> Literal["fetched", "current", "unanswered"]:
        if self.summaries is not None:  # the command solves the head from them
            has_answered = await self.summaries.catch_up(ANSWER_S + WRITING_S)
            if bytes_max == ONLY_SUMMARIES:
                return "current" if has_answered else "unanswered"
        answers = await self._gather()
        await self._outcomes.refresh()
        if not any(self._parts.folder.checkpoint.glob("*.safetensors")):  # no trainer has fetched them
            sources = sorted(self._transport.connected, key=lambda peer: peer not in answers)
            await self._parts.network.keeper.files.fetch(self._parts.driver, sources, bytes_max)
            await self._parts.credit.refresh()  # for the model's card
        trusted, own = self._trusted(), self._present()

        def rank(peer: PeerId) -> tuple[bool, int, bool, bool, int]:
            theirs = answers[peer].standing
            is_agreed = self._is_agreed(answers[peer])
            return peer in trusted, theirs.rollbacks, theirs.is_final, is_agreed, theirs.work

        ahead = [peer for peer, held in answers.items() if held.standing.is_ahead_of(own.standing)]
        first = max(answers, key=rank, default=None)
        if not ahead and first in trusted and self._parts.here not in trusted:
            theirs = answers[first]
            is_rival = theirs.standing.is_final and not own.standing.is_ahead_of(theirs.standing)
            ahead = [first] if is_rival and own.parts and theirs.differs_from(own) else []
        for peer in sorted(ahead, key=rank, reverse=True)[:TRIES]:
            if await self._download(peer, answers[peer], bytes_max):
                return "fetched"
        return "current" if answers and not ahead else "unanswered"

    def _present(self) -> Held:
        """Return what this computer would export without asking. Only a final result names its file."""
        result, own = self._file.stored.result, self._standing()
        if earlier := home_result.accepted(self._parts.folder, result, own.work):
            return earlier.held
        parts = (_piece(result.settled_offer),) if result.settled_offer else ()
        return Held(self._stage, own, parts, weights=result.tested_weights or "")

    def _is_agreed(self, held: Held) -> bool:
        outcome = self._parts.progress.outcome
        return outcome is not None and bool(held.weights) and held.weights == outcome.weights

    def _is_for_this_goal(self, goal: bytes) -> bool:
        """If it is not, one of the two members is about to learn a new goal from the other."""
        return goal in (b"", goal_digest(self._parts.folder.manifest()))

    async def _gather(self) -> dict[PeerId, Held]:
        """Return the models of the members that answer soon."""
        answers: dict[PeerId, Held] = {}
        began = loop_time()
        until = began + ANSWER_S
        while True:
            peers = [one for one in self._transport.connected if not (one in answers and answers[one].parts)]
            found = await asyncio.gather(*map(self._ask, peers))
            answers |= {peer: held for peer, held in zip(peers, found, strict=True) if held is not None}
            answers = {peer: held for peer, held in answers.items() if self._is_for_this_goal(held.goal)}
            whole = {peer: held for peer, held in answers.items() if held.parts}
            now = loop_time()
            expected = set(self._node.reachable(now)) - answers.keys()
            if whole or not expected:
                until = min(until, now + OTHERS_S)
            has_everybody = len(whole) >= len(self._node.members) - 1 > 0
            # Nobody can be ahead of a trusted member's final model.
            has_everybody |= any(whole[one].standing.is_final for one in self._trusted() if one in whole)
            if has_everybody or now >= (began + WRITING_S if len(whole) < len(answers) else until):
                return whole | self._kept_by_servers(whole)
            await asyncio.sleep(ROUND_S)

    async def _ask(self, peer: PeerId) -> Held | None:
        if not self._node.trusts(peer, loop_time()):
            return None
        answer = await route.ask(self._transport, peer, route.Question(wants_newest=True))
        return answer.newest if answer and answer.stage == self._stage else None

    def _reported(self, report: Report) -> Held | None:
        """Return the best weights that a report offers. Under `diloco` it does not tell their work."""
        has_history = self._node.context.manifest.has_history
        if report.offer is None or (has_history and not report.finished):
            return None
        outcome = self._parts.progress.outcome
        is_final = report.finished and (outcome is None or outcome.blob in ("", report.offer.blob))
        is_final &= report.end is None or self._is_for_this_goal(report.end.goal)
        standing = RunProgress(self._standing().rollbacks, is_final, report.step)
        return Held(self._stage, standing, (_piece(report.offer),))

    def _kept_by_servers(self, answered: dict[PeerId, Held]) -> dict[PeerId, Held]:
        """Return the models of members that are away. Without a history, a server may have copied them."""
        has_server = any(peer in self._transport.connected for peer in self._node.bootstraps)
        if self._node.context.manifest.has_history or not has_server:
            return {}
        reports = (entry.report for entry in self._node.reports.entries())
        away = (one for one in reports if one.sender not in answered and one.sender != self._parts.here)
        return {one.sender: held for one in away if (held := self._reported(one.message))}

    async def _download(self, peer: PeerId, held: Held, bytes_max: int) -> bool:
        parts = self._parts
        if sum(one.size_bytes for one in held.parts) > bytes_max:
            return False
        self._wanted = held.parts
        sources = [
            one for one in dict.fromkeys([peer, *self._node.bootstraps]) if one in self._transport.connected
        ]
        name = parts.network.name_of(short(peer))
        own = self._file.stored.result.settled_offer
        held = replace(held, goal=held.goal or goal_digest(parts.folder.manifest()))
        fetched = Fetched(held, name, wall_clock().timestamp(), instead_of=own.blob if own else "")
        try:
            kept.store_offered(parts.folder, fetched)  # first, so that a second try finds the parts
            parts.network.keeper.store.delete_unused()
            for part in held.parts:
                timeout_s = 30 + part.size_bytes / limits.UPLOAD_MIN
                await parts.network.keeper.store.fetch(parts.driver, sources, part, timeout_s)
        except (P2PTrainError, OSError) as error:
            logger.warning("the model of %s could not be fetched: %s", short(peer), error)
            return False
        finally:
            self._wanted = ()
        return True


def _piece(offer: Offer) -> Piece:
    return Piece(offer.blob, offer.size_bytes)
