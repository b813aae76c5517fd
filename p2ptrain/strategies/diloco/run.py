"""The learning side of `diloco`: trains, evaluates and recovers beside the rounds."""

import msgspec
from msgspec.structs import replace

from p2ptrain.coordination import progress
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.different_data.anchor import Anchor
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published, Trained, TrainerReady
from p2ptrain.strategies.diloco.config import Config
from p2ptrain.strategies.diloco.evaluation import Evaluation
from p2ptrain.strategies.diloco.history.engine import Engine
from p2ptrain.strategies.diloco.memory import Memory, recall
from p2ptrain.strategies.diloco.messages import Record
from p2ptrain.strategies.diloco.recovery import Recovery
from p2ptrain.strategies.diloco.result import Phase, Result
from p2ptrain.strategies.diloco.stats import Stats
from p2ptrain.strategies.diloco.steps import Steps
from p2ptrain.strategies.diloco.turns import WAITING, Turns


class Run:
    """The strategy from the moment that its trainer is ready."""

    def __init__(self, ctx: Context, config: Config, ready: TrainerReady) -> None:
        memory, own = recall(ctx, ready)
        self._ctx = ctx
        self._own = own
        self.rounds = Engine(ctx, config, ready, self._on_applied, best=lambda: own.keep.offer)
        self._stats = Stats(self.rounds.member, ready, scales_batch=config.scale_batch)
        self.rounds.start(memory.history)
        self._steps = Steps(self.rounds.member, own, self._stats, config, ready)
        self._evaluation = Evaluation(ctx, own, self.rounds)
        self._recovery = Recovery(own, self.rounds, self._evaluation, memory.setbacks)
        self._result = Result(ctx, own, self.rounds, self._evaluation)
        self._anchor = Anchor()
        self._changes = 0
        self._turns = Turns(ctx, ready.batch or 1, memory.turn or None)
        self._ctx.shared_state.awaits_turn = False

    def start(self) -> list[Effect]:
        return self.rounds.handle(None) + self._evaluation.start_if_due() + self._go_on()

    def memory(self) -> Memory:
        return Memory(
            self._own.memory(),
            history=self.rounds.memory(),
            setbacks=self._recovery.setbacks,
            turn=self._turns.current or msgspec.UNSET,
        )

    def activity(self) -> str:
        if self._result.phase is Phase.CHOOSING:
            return "choosing the best result"
        if self._ctx.shared_state.awaits_turn and self._result.phase is Phase.TRAINING:
            return WAITING
        return self.rounds.describe()

    # -- events ----------------------------------------------------------------------------------------

    def handle(self, event: Event) -> list[Effect]:
        result = self._result
        effects = self.rounds.handle(event)
        if isinstance(event, Evaluated):
            result.refuse_if_poor(event)
        if result.phase in (Phase.CHOOSING, Phase.FINISHED):
            return effects + result.handle(event)
        match event:
            case Trained():
                effects += self._on_trained(event)
            case Evaluated(tag=self._evaluation.tag):
                effects += self._on_evaluated(event)
            case Published(tag=progress.TAG) | LearnFailed(tag=progress.TAG):
                effects += self._evaluation.on_kept(event)
        if result.phase is Phase.TRAINING:
            return effects + self._go_on()
        return effects + result.handle(event)

    def _on_applied(self, record: Record) -> None:
        self._stats.on_applied(record)
        self._result.on_applied(record)

    def _on_trained(self, event: Trained) -> list[Effect]:
        steps = self._steps.on_trained(event, self.rounds.record)
        self.rounds.count()
        if steps <= 0 or self._result.phase is not Phase.TRAINING:
            return []
        effects = self._recovery.on_trained(event, steps)
        if self._recovery.is_measuring or self._recovery.is_on_probation:
            return self.rounds.handle(None)
        return effects or self._evaluation.start_if_due() or self._stats.report_if_due(self._own)

    def _on_evaluated(self, event: Evaluated) -> list[Effect]:
        effects = self._evaluation.on_evaluated(event)
        if self._result.phase is Phase.TRAINING:
            self._recovery.on_evaluated(event)
        return effects + self.rounds.handle(None)

    # -- steps -----------------------------------------------------------------------------------------

    def _go_on(self) -> list[Effect]:
        """Take more steps, or end the run."""
        rounds = self.rounds
        self._steps.forecast_end(rounds.last_cycle_s)
        if self._recovery.holds_the_end:
            self._recovery.go_on()
            return rounds.handle(None)
        if self._result.watch_for_end():
            rounds.stop_if_over()  # or the member's remaining steps would become a branch
        if self._steps.are_awaited or self._recovery.is_measuring:
            return []
        self._recovery.go_on()
        if self._recovery.is_measuring:
            return rounds.handle(None)
        if self._steps.are_done(has_run_ended=rounds.has_ended) or rounds.is_overdue:
            return self._result.on_steps_done()
        if rounds.is_catching_up:
            self._anchor.drop()
            return []
        return [] if rounds.has_trained_enough else self._take_turn()

    def _take_turn(self) -> list[Effect]:
        """Ask for steps, unless members with other data must train first."""
        rounds = self.rounds
        member = rounds.member
        left = self._turns.steps_left(member.unix_time, self._own.samples)
        had_waited = self._ctx.shared_state.awaits_turn
        self._ctx.shared_state.awaits_turn = not left
        changes = self._ctx.shared_state.changes - member.kept_branches
        if self._ctx.shared_state.awaits_turn or changes != self._changes:
            self._changes = changes
            self._anchor.drop()
        if self._ctx.shared_state.awaits_turn:
            return [] if had_waited else self._own.report()
        train = self._steps.request(rounds.record, member.rounds.effective_members)
        train = replace(train, steps=int(min(train.steps, left)))
        return self._anchor.pull(self._ctx, self._own.step) + rounds.direct(train)
