"""A member's side of `layerwise`."""

from functools import partial

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination import progress
from p2ptrain.coordination.base_strategy import RESULT_CHOSEN, STEPS_DONE
from p2ptrain.coordination.bookkeeping import deliver_own
from p2ptrain.coordination.claims import TOLERANCE
from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.coordination.deadlines import Cooldown, FailureDetector
from p2ptrain.coordination.finalisation import Finalisation
from p2ptrain.coordination.global_weights import RoundWeights
from p2ptrain.coordination.layer_blocks import is_block
from p2ptrain.coordination.leader_election import within_reach
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.messages import Message, Offer
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.layerwise.coordinator import BlockCoordinator
from p2ptrain.strategies.layerwise.protocol import LEFT_MAX, Assign, Config, Here, Lead, Result
from p2ptrain.strategies.layerwise.worker import BlockJob, BlockWorker, Phase

ALONE_STEPS = 50


MESSAGES: tuple[type[Message], ...] = (Lead, Here, Assign, Result)

COMPANY_S = 5.0
"""How long a peer waits for others before it trains alone (guess)."""


class Memory(Struct, frozen=True):
    """State that survives a restart."""

    keep: Offer | None
    lr_scale: float
    term: int
    newest: RoundWeights | None


class Strategy:
    """A worker that also coordinates when elected."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._own = Progress()
        self._finalisation = Finalisation(config.settle_s, TOLERANCE, shares_weights=True)
        self._latest = (0, 0)
        self._cooldown, self._company = Cooldown(), FailureDetector()
        self._build((), 1)

    def _build(self, layers: tuple[inputs.Layer, ...], parts: int) -> None:
        """Create both roles. A model with unknown layers counts as one layer."""
        self._layers = layers or (inputs.Layer((), 1.0),)
        self._worker = BlockWorker(self._config, self._layers, self._own)
        self._newest = self._worker.newest
        self._coordinator = BlockCoordinator(self._config, self._layers, parts, self._own, self._newest)
        self._election = self._coordinator.election

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        self._own.update(ready)
        self._build(ready.layers, ctx.manifest.parts)
        if ready.memory:
            memory = msgspec.msgpack.decode(ready.memory, type=Memory)
            self._own.restore(ctx, memory.keep, memory.lr_scale)
            self._election.term = memory.term
            if memory.newest is not None:
                self._newest.round, self._newest.weights = memory.newest.number, ctx.held(memory.newest.offer)
        self._company.reset(ctx.now)
        self._election.wait(ctx.now)
        return self._tick(ctx)

    def memory(self) -> bytes:
        own, newest = self._own, self._newest.snapshot()
        return msgspec.msgpack.encode(Memory(own.keep.offer, own.lr_scale, self._election.term, newest))

    def activity(self) -> str:
        suffix = "; merging the peers' layers" if self._coordinator.is_active else ""
        return f"{self._worker.phase}{suffix}"

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        worker = self._worker
        match event:
            case _ if worker.phase is Phase.DONE:
                return []
            case inputs.TimerFired(key="tick"):
                return self._tick(ctx)
            case PeerMessage(sender=sender, message=message):
                return self._on_message(ctx, sender, message) if ctx.trusts(sender) else []
            case inputs.PeerDown(peer=peer) if peer == self._election.holder and worker.phase is Phase.WAIT:
                return [SetTimer("tick", 0.0)]
            case _ if worker.phase is Phase.SETTLE:
                effects = self._settle(ctx, event)
            case _:
                effects = self._on_own_work(ctx, event)
        return [*effects, *self._coordinated(ctx, self._coordinator.handle(ctx, event))]

    def _on_own_work(self, ctx: Context, event: Event) -> list[Effect]:
        worker = self._worker
        before = worker.phase
        if isinstance(event, inputs.Trained):
            self._own.update(event)
            if worker.phase is Phase.ALONE:
                worker.advance("steps taken")
        match event:
            case inputs.Evaluated(tag="own"):
                effects = self._own.on_measured(ctx, event, ctx.manifest.seed)
            case inputs.Published(tag=progress.TAG) | inputs.LearnFailed(tag=progress.TAG):
                effects = self._own.on_kept(event)
            case _:
                effects = worker.handle(ctx, event)
        is_free = worker.phase is Phase.WAIT and before is not Phase.WAIT
        return [*effects, *(self._wait(ctx, before) if is_free else [])]

    # -- timers ------------------------------------------------------------------------------------

    def _tick(self, ctx: Context) -> list[Effect]:
        """Repeat unanswered requests and run the election."""
        effects: list[Effect] = [SetTimer("tick", self._config.ask_again_s)]
        worker, coordinator = self._worker, self._coordinator
        if ctx.paused:
            return effects
        if ctx.active_partners():
            self._company.reset(ctx.now)
            effects += self._election.run(ctx)
            effects += coordinator.open(ctx) if self._election.leads else []
        effects += coordinator.ask_newest()
        effects += self._coordinated(ctx, coordinator.tick(ctx))
        return [*effects, *(self._find_work(ctx) if worker.phase is Phase.WAIT else [])]

    # -- messages ----------------------------------------------------------------------------------

    def _on_message(self, ctx: Context, sender: PeerId, message: Message) -> list[Effect]:
        match message:
            case Lead() if self._election.on_order(ctx, sender, message.term):
                result = [Send(sender, self._result())] if self._worker.result else []
                return [Send(sender, self._here(ctx)), *result]
            case Assign() if self._election.on_order(ctx, sender, message.term):
                return self._on_assign(ctx, sender, message)
            case Here() | Result():
                effects = self._election.on_request(ctx, message.term)
                return effects + (self._on_asked(ctx, sender, message) if self._election.leads else [])
            case _:
                return []

    def _on_asked(self, ctx: Context, sender: PeerId, message: Here | Result) -> list[Effect]:
        coordinator = self._coordinator
        effects = [] if coordinator.is_active else [*coordinator.open(ctx), *coordinator.ask_newest()]
        if isinstance(message, Here):
            newest = RoundWeights(message.round, message.newest) if message.newest else None
            effects += coordinator.on_idle(ctx, sender, message.left, newest)
        elif is_block((message.begin, message.end), self._layers) and message.steps > 0:
            effects += coordinator.on_result(ctx, sender, message)
        return self._coordinated(ctx, effects)

    def _coordinated(self, ctx: Context, effects: list[Effect]) -> list[Effect]:
        """Follow the assignment that the local coordinator gives to this node, if any."""
        return deliver_own(ctx.me, effects, partial(self._on_assign, ctx, ctx.me))

    def _on_assign(self, ctx: Context, author: PeerId, assign: Assign) -> list[Effect]:
        worker = self._worker
        if assign.steps > 0 and not is_block((assign.begin, assign.end), self._layers):
            return []
        assign = replace(assign, round=within_reach(assign.round, self._newest.round))
        if (assign.term, assign.round) < self._latest or worker.phase is Phase.SETTLE:
            return []
        self._latest = (assign.term, assign.round)
        if worker.offer(BlockJob(author, assign)):
            if worker.phase is not Phase.WAIT:
                return []
            if author != ctx.me and worker.result is not None:
                self._election.patience.waits.add(self._election.waited_s(ctx.now))
            return self._find_work(ctx)
        if worker.result is None or worker.result.term == assign.term or author == ctx.me:
            return []
        return [Send(author, self._result())]

    # -- an idle worker ----------------------------------------------------------------------------

    def _wait(self, ctx: Context, before: Phase) -> list[Effect]:
        """Become idle, and submit the last result."""
        has_result = before is Phase.PUBLISH and self._worker.result is not None
        self._election.wait(ctx.now, is_answered=has_result)
        self._cooldown.begin(ctx.now, self._config.ask_again_s if self._worker.is_held else 0.0)
        submitted = self._submit(ctx) if has_result else []
        return [*submitted, *(self._find_work(ctx) if self._worker.phase is Phase.WAIT else [])]

    def _submit(self, ctx: Context) -> list[Effect]:
        """Send the coordinator the result, or report as idle."""
        if self._worker.result is None:
            return self._election.send(ctx, self._here(ctx))
        if self._election.holder == ctx.me:
            return self._coordinated(ctx, self._coordinator.on_result(ctx, ctx.me, self._result()))
        return self._election.send(ctx, self._result())

    def _result(self) -> Result:
        """Return the last result, addressed to the current term."""
        worker = self._worker
        assert worker.result is not None
        worker.result = replace(worker.result, term=self._election.term)
        return worker.result

    def _here(self, ctx: Context) -> Here:
        left = self._own.steps_left(ctx, LEFT_MAX)
        return Here(self._election.term, self._newest.round, left, self._newest.weights)

    def _find_work(self, ctx: Context) -> list[Effect]:
        """Start the next assignment, or else finish, train alone or poll the coordinator."""
        worker, election, peers = self._worker, self._election, ctx.active_partners()
        if not self._cooldown.is_over(ctx.now):
            return []
        if worker.next is not None:
            election.stop_waiting()
            return worker.start_job(ctx, worker.next)
        if self._own.is_done(ctx):
            submitted = worker.result is not None and peers
            if submitted and election.awaits_receipt(ctx.now):
                return self._ask(ctx)
            election.stop_waiting()
            worker.advance(STEPS_DONE)
            return self._own.evaluate("last")
        if not peers:
            waits = ctx.expects_others() and not self._company.is_silent(ctx.now, 1, COMPANY_S)
            return [] if waits else self._train_alone(ctx)
        return self._ask(ctx)

    def _ask(self, ctx: Context) -> list[Effect]:
        return self._submit(ctx) if self._election.should_ask(ctx.now) else []

    def _train_alone(self, ctx: Context) -> list[Effect]:
        worker = self._worker
        self._election.stop_waiting()
        worker.advance("no peer available")
        evaluation = self._own.evaluate_if_due(ctx, self._config.report_s)
        self._newest.weights = worker.result = None
        self._newest.round += 1
        train = self._own.train(ctx, ctx.pacing.round_steps(ctx, ALONE_STEPS))
        return [*evaluation, replace(train, round=self._newest.round)]

    def _settle(self, ctx: Context, event: Event) -> list[Effect]:
        effects = self._finalisation.settle(ctx, event, self._own)
        if self._finalisation.is_over:
            self._worker.advance(RESULT_CHOSEN)
            self._coordinator.close()
        return effects
