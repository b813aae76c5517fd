"""A member's side of `layerwise`."""

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination import progress
from p2ptrain.coordination.base_strategy import RESULT_CHOSEN, STEPS_DONE
from p2ptrain.coordination.claims import TOLERANCE
from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.coordination.deadlines import Cooldown, FailureDetector
from p2ptrain.coordination.finalisation import Finalisation
from p2ptrain.coordination.global_weights import RoundWeights
from p2ptrain.coordination.progress import Progress
from p2ptrain.coordination.terms.plans import Elsewhere
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Effect, SetTimer
from p2ptrain.protocol.messages import Message, Offer
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.layerwise.coordinator import CoordinatorLink
from p2ptrain.strategies.layerwise.protocol import LEFT_MAX, Config, Job, Ready, Round
from p2ptrain.strategies.layerwise.worker import BlockJob, BlockWorker, Phase

ALONE_STEPS = 50


MESSAGES: tuple[type[Message], ...] = (Round, Ready, Elsewhere)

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
        self._cooldown, self._company = Cooldown(), FailureDetector()
        self._build((), 1)

    def _build(self, layers: tuple[inputs.Layer, ...], parts: int) -> None:
        """Create both roles. A model with unknown layers counts as one layer."""
        self._layers = layers or (inputs.Layer((), 1.0),)
        self._worker = BlockWorker(self._config, self._layers, self._own)
        self._newest = self._worker.newest
        self._link = CoordinatorLink(self._config, self._layers, parts, self._own)
        self._election = self._link.election
        self._plan: Round | None = None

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
        return [*self._tick(ctx), *self._follow_plans(ctx)]

    def memory(self) -> bytes:
        own, newest = self._own, self._newest.snapshot()
        return msgspec.msgpack.encode(Memory(own.keep.offer, own.lr_scale, self._election.term, newest))

    def activity(self) -> str:
        suffix = "; merging the peers' layers" if self._link.coordinator else ""
        return f"{self._worker.phase}{suffix}"

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Handle an event as worker and as coordinator, then follow any new plan."""
        if self._worker.phase is Phase.DONE:
            return []
        return [*self._handle(ctx, event), *self._link.handle(ctx, event), *self._follow_plans(ctx)]

    def _handle(self, ctx: Context, event: Event) -> list[Effect]:
        phase = self._worker.phase
        match event:
            case inputs.TimerFired(key="tick"):
                return self._tick(ctx)
            case PeerMessage(sender=sender, message=message):
                return self._on_message(ctx, sender, message)
            case inputs.PeerDown(peer=peer) if peer == self._election.holder and phase is Phase.WAIT:
                return [SetTimer("tick", 0.0)]
            case _ if phase is Phase.SETTLE:
                return self._settle(ctx, event)
            case _:
                return self._on_own_work(ctx, event)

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
        if ctx.paused:
            return effects
        if ctx.active_partners():
            self._company.reset(ctx.now)
            effects += self._link.watch(ctx, self._ready(ctx))
        effects += self._link.go_on(ctx)
        return [*effects, *(self._find_work(ctx) if self._worker.phase is Phase.WAIT else [])]

    # -- plans -------------------------------------------------------------------------------------

    def _on_message(self, ctx: Context, sender: PeerId, message: Message) -> list[Effect]:
        link = self._link
        match message:
            case Round():
                link.on_round(ctx, sender, message)
                # It is sent again until this member has taken it up, so a failed download is tried again.
                is_repeated = message == self._plan == link.plan and sender == self._election.holder
                return self._follow(ctx, message) if is_repeated else []
            case Ready():
                return link.on_ready(ctx, sender, message, self._ready(ctx))
            case Elsewhere() if link.on_elsewhere(ctx, sender, message) and self._worker.phase is Phase.WAIT:
                return self._submit(ctx)
            case _:
                return []

    def _follow_plans(self, ctx: Context) -> list[Effect]:
        effects: list[Effect] = []
        while (plan := self._link.plan) is not None and plan is not self._plan:
            self._plan = plan
            if not self._worker.has_begun(plan):
                effects += self._follow(ctx, plan)
            elif self._worker.phase is Phase.WAIT:  # another coordinator finishes the round
                effects += self._submit(ctx)
        return effects

    def _follow(self, ctx: Context, plan: Round) -> list[Effect]:
        """Queue this node's job in a round, or only the weights if its steps are done."""
        worker, author, job = self._worker, self._election.holder, plan.job_of(ctx.me)
        if self._own.is_done(ctx):
            job = Job(ctx.me, (0, len(self._layers)), 0)
        if author is None or job is None or not job.fits(self._layers) or worker.has_begun(plan):
            return []
        worker.next = BlockJob(author, plan, job)
        if worker.phase is not Phase.WAIT:
            return []
        if author != ctx.me and worker.result is not None:
            self._election.patience.waits.add(self._election.waited_s(ctx.now))
        return self._find_work(ctx)

    # -- an idle worker ----------------------------------------------------------------------------

    def _wait(self, ctx: Context, before: Phase) -> list[Effect]:
        """Become idle, and submit the last result."""
        has_result = before is Phase.PUBLISH and self._worker.result is not None
        self._election.wait(ctx.now, is_answered=has_result)
        self._cooldown.begin(ctx.now, self._config.ask_again_s if self._worker.is_held else 0.0)
        submitted = self._submit(ctx) if has_result else []
        return [*submitted, *(self._find_work(ctx) if self._worker.phase is Phase.WAIT else [])]

    def _submit(self, ctx: Context) -> list[Effect]:
        return self._link.report(ctx, self._ready(ctx))

    def _ready(self, ctx: Context) -> Ready:
        """Return this member's report. It does not count a round in which it is still at work."""
        worker, weights = self._worker, self._newest.weights
        number = max(0, self._newest.round - (worker.phase in (Phase.TRAIN, Phase.PUBLISH)))
        base, size_bytes = (weights.blob, weights.size_bytes) if weights else (None, 0)
        return Ready(0, number, self._own.steps_left(ctx, LEFT_MAX), base, size_bytes, worker.result)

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
        self._election.leave_office()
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
            self._election.leave_office()
        return effects
