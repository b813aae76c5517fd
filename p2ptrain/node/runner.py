"""The half of a node that runs its strategy: it delivers events and filters the requested effects."""

from collections.abc import Callable
from random import Random
from typing import Any, cast, get_args

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination.contract import Context, Event, Rules, Strategy, tested_on
from p2ptrain.coordination.outer import GO_ON, BuildOuter, OuterEvent, OuterStrategy, StepsEnded
from p2ptrain.coordination.stats import Transferred
from p2ptrain.membership.blob_index import TOO_LARGE, BlobIndex
from p2ptrain.membership.directory import Members
from p2ptrain.membership.membership import Membership
from p2ptrain.membership.report_gossip import ReportGossipConfig
from p2ptrain.membership.report_store import ReportStore
from p2ptrain.membership.reputation import DISTRUSTS, Reputation
from p2ptrain.node.early_stopping import EarlyStopping
from p2ptrain.node.ending.choice import ending_for
from p2ptrain.node.ending.contract import Parts
from p2ptrain.node.lifecycle import TRAINER_STOPPED, State, Trigger, next_state
from p2ptrain.node.requests import Requests
from p2ptrain.node.roles import OfferEvaluator, RoleChooser
from p2ptrain.node.run import Run
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import (
    REOPENED,
    Accuse,
    Checkpoint,
    Combine,
    Drop,
    Effect,
    Evaluate,
    Fetch,
    Finish,
    Halt,
    Note,
    Reduce,
    SendReport,
    SetTimer,
    Sign,
    Stage,
    Train,
    TrainerRequest,
)
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import MOVES, Contact, Move, Report
from p2ptrain.protocol.shared_effects import SharedRequest
from p2ptrain.protocol.spot_check import SpotCheck
from p2ptrain.protocol.types import PeerId

STRATEGY_TIMER = "strategy:"

TRANSFERRED = dict.fromkeys(get_args(Transferred))


class NodeSetup(Struct, frozen=True):
    """A node's configuration. The same setup and inputs always produce the same effects."""

    me: PeerId
    manifest: Manifest
    rules: Rules
    settings: Any
    """The strategy's defaults, with the manifest's overrides applied."""
    seed: int
    contact: Contact | None = None
    """This node's contact, or None in simulations that need no dialling."""
    spread: ReportGossipConfig = ReportGossipConfig()
    outer: BuildOuter | None = None
    """Builds the strategy that runs around that of `rules`, if the swarm has one."""


class _Idle:
    """Stands in for a strategy that waits, and keeps its memory so that a checkpoint loses none of it."""

    def __init__(self, memory: bytes) -> None:
        self._memory = memory

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        return []

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        return []

    def memory(self) -> bytes:
        return self._memory

    def activity(self) -> str:
        return ""


class StrategyRunner:
    """Holds a node's state and strategy. The subclass `Node` routes inputs to it."""

    def __init__(self, setup: NodeSetup, members: Members | None = None) -> None:
        self._setup = setup
        self._rng = Random(setup.seed)
        self._reputation = Reputation()
        self._membership = Membership(setup.me, self._rng, self._reputation, members or Members([setup.me]))
        self._reports = ReportStore()
        self._blobs = BlobIndex()
        self.context = Context(
            setup.me,
            setup.manifest,
            self._rng,
            self._reports,
            self._membership,
            self._reputation,
            self._blobs,
        )
        self.strategy: Strategy | None = None
        self.roles = RoleChooser(self.context)
        self._run = Run()
        self.trainer_lifetime = self._run.lifetime
        self._requests = Requests(self._blobs)
        self._stopping = EarlyStopping(setup.manifest, setup.settings)
        self._tested_on = tested_on(setup.settings)
        self._ending = ending_for(
            Parts(self.context, self._run, self._blobs, self._requests, self._stopping, self._tested_on)
        )
        self._outer = setup.outer(self.context, self._run, self._blobs) if setup.outer else OuterStrategy()
        for tag in self._outer.tags:
            self._requests.expect(tag, self._to_outer)
        self._parameters = 0
        self._reason = ""
        self._until = ""
        self._unstarted: inputs.TrainerReady | None = None
        self._postponed: Train | None = None
        self._awaits_steps = self._takes_stages = False
        self._last_move: Move | None = None
        self._saved_step = self._measured_step = 0
        self._saved_work: int | None = None  # others' work changes the weights too
        self._metrics: dict[float, dict[str, float]] = {}  # by the loss beside which they were measured
        self._trained_alone = False
        self._departure: inputs.Paused | inputs.Leaving | None = None

    @property
    def state(self) -> State:
        return self._run.state

    @state.setter
    def state(self, state: State) -> None:
        self._run.state = state

    @property
    def _has_ended(self) -> bool:
        """Whether it takes no more steps, though its result may not be settled yet."""
        return self.state is State.FINISHED or self._run.have_steps_ended

    def _on_offended(self, event: inputs.Offended) -> list[Effect]:
        if event.offence in DISTRUSTS:
            self._reports.forget(event.peer)
        return self._reputation.charge(event.peer, event.offence, event.detail, self.context.now)

    def _checkpoint(self) -> list[Effect]:
        if self.strategy is None or not self._run.has_trainer:
            return []
        self._saved_work = self.context.shared_state.steps
        memory = self.context.count.memory(self._stopping.memory(self.strategy.memory()))
        memory = self.context.scores.memory(memory)
        return [Checkpoint(memory if len(memory) <= limits.MEMORY_BYTES_MAX else b"")]

    def _transition(self, trigger: Trigger, reason: str = "", until: str = "") -> None:
        after = next_state(self.state, trigger)
        if after is not self.state or (trigger is Trigger.PAUSE and after is State.PAUSED):
            self.state, self._reason, self._until = after, reason, until
            self.context.paused = after is State.PAUSED and self._departure is None
            self.context.pacing.speedup.interrupt()

    # -- the strategy ------------------------------------------------------------------------------

    def _start_strategy(self, ready: inputs.TrainerReady) -> list[Effect]:
        """Start the strategy now, or as soon as the ending and the outer strategy let it."""
        self.strategy = _Idle(ready.memory)
        self._unstarted = ready
        return self._go_on()

    def _run_strategy(self, ready: inputs.TrainerReady) -> list[Effect]:
        setup = self._setup
        self.strategy = setup.rules.build(setup.settings) if self._run.trains else OfferEvaluator()
        initial = self.strategy.start(self.context, ready)  # even after a stop, to load its memory
        return self._grant(self._stopping.conclude(self.context) if self._stopping.has_stopped else initial)

    def _to_strategy(self, event: Event) -> list[Effect]:
        context, stopping = self.context, self._stopping
        if type(event) in TRANSFERRED:
            context.pacing.stats.on_transferred(context.now, cast("Transferred", event))
        if self.strategy is None:
            return []
        requested = [] if stopping.has_stopped else self.strategy.handle(context, event)
        effects = self._grant(requested) if requested else []
        if context.manifest.target_loss is not None and not self._has_ended:
            effects += self._grant(stopping.handle(context, event))
        return effects

    def _grant(self, requested: list[Effect]) -> list[Effect]:
        """Turn the strategy's requested effects into actual ones; see `GRANTS`."""
        effects: list[Effect] = []
        had_stopped = self._stopping.has_stopped
        for effect in requested:
            if self._stopping.has_stopped and not had_stopped:
                break  # the rest would change the result
            grant = GRANTS.get(type(effect))
            effects += [effect] if grant is None else grant(self, effect)
        return effects

    def _train(self, effect: Train) -> list[Effect]:
        if self.state is State.PAUSED:
            self._postponed = effect
            return []
        self.context.pacing.stats.on_train(self.context.now)
        self.roles.on_train(effect.steps)
        self._awaits_steps = self.state is State.TRAINING
        return [effect] if self._awaits_steps else []

    def _halt(self, effect: Halt) -> list[Effect]:
        """Early stopping does not know whether the strategy has steps under way."""
        return [] if self._stopping.has_stopped and not self._awaits_steps else [effect]

    def _take_stage(self, effect: Stage) -> list[Effect]:
        is_training = self.state is State.TRAINING
        self._takes_stages |= is_training
        return [effect] if is_training else self._to_strategy(inputs.LearnFailed(effect.tag, self.state))

    def _ask_trainer(self, effect: TrainerRequest | SharedRequest | SpotCheck) -> list[Effect]:
        if not self._run.has_trainer:
            return self._to_strategy(inputs.LearnFailed(effect.tag, TRAINER_STOPPED))
        self.trainer_lifetime.used_at = self.context.now
        if isinstance(effect, Evaluate):
            self._blobs.use(effect.refs)
        elif isinstance(effect, Combine) and self._setup.rules.combines_quietly:
            effect = replace(effect, quiet=True)
        return [effect]

    def _fetch(self, effect: Fetch) -> list[Effect]:
        self._ending.on_wanted(effect.blob)
        if effect.blob in self._blobs.held:
            return self._to_strategy(inputs.Fetched(effect.blob, self._setup.me))
        if self._blobs.is_fetching(effect.blob):
            return []
        if refusal := self._blobs.begin_fetch(effect) if self._run.has_trainer else TRAINER_STOPPED:
            lie = [Accuse(effect.sources[0], Offence.BAD_WEIGHTS, refusal)] if refusal is TOO_LARGE else []
            charged = self._grant(cast("list[Effect]", lie))
            return [*charged, *self._to_strategy(inputs.FetchFailed(effect.blob, refusal))]
        self.context.pacing.stats.on_transfer(self.context.now, effect.blob, effect.size_bytes)
        return [] if self._requests.is_downloading(effect.blob) else [effect]

    def _reduce(self, effect: Reduce) -> list[Effect]:
        self.context.pacing.stats.on_transfer(self.context.now, effect.tag)
        return [effect]

    def _report(self, effect: SendReport) -> list[Effect]:
        self._ending.on_report(effect.report)
        last = self._sign_report(effect.report)
        if self._has_ended or self._stopping.has_stopped:
            return last
        return [*last, *self._grant(self._stopping.on_report(self.context, effect.report))]

    def _note(self, effect: Note) -> list[Effect]:
        if effect.event in MOVES:
            source = str(effect.fields.get("from", "")) if effect.event == "adopted" else ""
            self._last_move = Move(effect.event, self._run.step, source[:8])
        return [effect]

    def _sign_report(self, report: Report) -> list[Effect]:
        # Peers should ask elsewhere.
        is_idle = self.context.paused or self._stopping.has_stopped or self._ending.is_idle
        kept = self.context.result.kept if self.context.result.is_final else None
        last = self._run.report
        report = replace(
            self._ending.complete(report),
            finished=self._has_ended,
            paused=is_idle or not self._run.trains,
            step_us=self.roles.step_us,
            last_move=self._last_move,
        )
        if last is not None:
            self._run.must_announce |= self._flags(report) != self._flags(last)
        if last is None or report.loss != last.loss:
            self._measured_step = report.step  # other reports repeat the loss
        if kept and kept.step is not None:
            self._measured_step = kept.step
        self._run.report = report
        if report.offer is None:
            return [Sign(report)]
        self._blobs.pin(report.offer.blob)
        return [Sign(report), *self._blobs.trim()]

    def _flags(self, report: Report) -> tuple[object, ...]:
        """Return what peers wait on. Changes to it are announced immediately."""
        return report.finished, report.paused, 0 < self._setup.manifest.steps <= report.step, report.end

    def _repeat_report(self) -> list[Effect]:
        """Repeat the last report with the current state."""
        return self._sign_report(self._run.report) if self._run.report is not None else []

    # -- the outer strategy ------------------------------------------------------------------------

    def _to_outer(self, event: OuterEvent) -> list[Effect]:
        """Return its requested effects, ready for `_follow`."""
        requested: list[Effect] = []
        for effect in self._outer.handle(self.context, event):
            match effect:
                case Fetch() if refusal := self._blobs.refusal(effect):
                    requested += self._to_outer(inputs.FetchFailed(effect.blob, refusal))
                case Fetch():
                    requested += self._requests.download(effect, self._to_outer)
                case Finish() if self.state is State.FINISHED:
                    self._ending.reason = effect.reason
                case SendReport():
                    self._run.step, self._run.samples = effect.report.step, effect.report.samples
                    requested.append(effect)
                case _:
                    if effect is REOPENED:
                        self._ending.reopen("the members' summaries have changed")
                    requested.append(effect)
        return requested

    def _go_on(self) -> list[Effect]:
        """Return whatever is due after a start or a pause."""
        return self._follow([*self._to_outer(GO_ON), *self._ending.go_on()])

    # -- the ending --------------------------------------------------------------------------------

    def _on_finish(self, effect: Finish) -> list[Effect]:
        """Leave the run to the ending. Partners need not wait for this member any longer."""
        if self._has_ended:
            return []
        requested = [*self._to_outer(StepsEnded(effect.reason)), *self._ending.on_finish(effect)]
        if any(isinstance(one, Finish) for one in requested):
            return self._follow(requested)
        halt = [Halt()] if self._awaits_steps or self._takes_stages else []
        return [*halt, *self._repeat_report(), *self._checkpoint(), *self._follow(requested)]

    def _follow(self, requested: list[Effect]) -> list[Effect]:
        """Carry out what the ending or the outer strategy requests, and start a strategy that has waited."""
        effects: list[Effect] = []
        for effect in requested:
            if isinstance(effect, Finish):
                effects += self._finish(effect)
            elif isinstance(effect, SendReport):
                effects += self._sign_report(effect.report)
            elif isinstance(effect, Train):
                effects += self._train(effect)
            elif effect is REOPENED:
                effects += self._reopen()
            else:
                effects.append(effect)
        if self._unstarted is not None and not (self._ending.holds_strategy or self._outer.holds_steps):
            ready, self._unstarted = self._unstarted, None
            effects += self._run_strategy(ready)
        return effects

    def _finish(self, effect: Finish) -> list[Effect]:
        if next_state(self.state, Trigger.FINISH) is self.state:
            return []
        self._transition(Trigger.FINISH)
        self._ending.reason = effect.reason
        self._trained_alone = effect.alone
        self.trainer_lifetime.on_finished(self.context.now)
        test = self._ending.conclude()
        effects = [Note("finished", {"reason": effect.reason}), Halt(), *self._repeat_report()]
        return [*effects, *self._checkpoint(), *test]

    def _reopen(self) -> list[Effect]:
        self.state = State.STARTING
        self._reason = self._ending.reason
        self.trainer_lifetime.on_reopened()
        if self._run.has_trainer:
            self._transition(Trigger.TRAINER_READY)
        return [REOPENED, *self._repeat_report(), *self._go_on()]


GRANTS: dict[type[Effect], Callable[[StrategyRunner, Any], list[Effect]]] = {
    Train: StrategyRunner._train,
    Stage: StrategyRunner._take_stage,
    **dict.fromkeys(get_args(TrainerRequest | SharedRequest | SpotCheck), StrategyRunner._ask_trainer),
    Fetch: StrategyRunner._fetch,
    Drop: lambda node, effect: node._blobs.drop(effect.blob),
    Reduce: StrategyRunner._reduce,
    SendReport: StrategyRunner._report,
    Halt: StrategyRunner._halt,
    Note: StrategyRunner._note,
    Accuse: lambda node, it: node._on_offended(inputs.Offended(it.peer, it.offence, it.detail)),
    Finish: StrategyRunner._on_finish,
    SetTimer: lambda _, effect: [SetTimer(STRATEGY_TIMER + effect.key, effect.after_s)],
}
"""Handlers for requested effects that the node checks, rewrites or performs itself."""
