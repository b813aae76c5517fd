"""The strategy of a swarm whose manifest has `rounds` 1. It has no probation, no turns and no end date."""

from p2ptrain._compat.rounds1.engine import Rounds
from p2ptrain._compat.rounds1.recovery import FirstRecovery
from p2ptrain.coordination import progress
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published, Trained, TrainerReady
from p2ptrain.strategies.diloco._config import Config
from p2ptrain.strategies.diloco._evaluation import Evaluation
from p2ptrain.strategies.diloco._gauges import Gauges
from p2ptrain.strategies.diloco._memory import Memory, recall
from p2ptrain.strategies.diloco._messages import Record
from p2ptrain.strategies.diloco._result import Phase, Result, exceeds_tolerance
from p2ptrain.strategies.diloco._rounds.schedule import UNLIKE_MAX
from p2ptrain.strategies.diloco._state.member import Member
from p2ptrain.strategies.diloco._steps import Steps


class FirstStrategy:
    """Trains and evaluates beside the first protocol's rounds, from the moment that the trainer is ready."""

    def __init__(self, ctx: Context, config: Config, ready: TrainerReady) -> None:
        memory, own = recall(ctx, ready)
        self._own = own
        self.rounds = Rounds(ctx, config, ready, self._on_applied)
        self._gauges = FirstGauges(self.rounds.member, ready, scales_batch=config.scale_batch)
        self.rounds.start(memory.rounds)
        self._steps = Steps(self.rounds.member, own, self._gauges, config, ready)
        self._evaluation = FirstEvaluation(ctx, own, self.rounds)
        self._recovery = FirstRecovery(own, self.rounds, memory.first_loss)
        self._result = FirstResult(ctx, own, self.rounds, self._evaluation)

    def start(self) -> list[Effect]:
        return self.rounds.handle(None) + self._evaluation.start_if_due() + self._go_on()

    def memory(self) -> Memory:
        return Memory(self._own.memory(), self.rounds.memory(), self._recovery.watch.first)

    def activity(self) -> str:
        return "choosing the best result" if self._result.phase is Phase.CHOOSING else self.rounds.describe()

    def handle(self, event: Event) -> list[Effect]:
        effects = self.rounds.handle(event)
        if isinstance(event, Evaluated):
            self._result.refuse_if_poor(event)
        if self._result.phase not in (Phase.CHOOSING, Phase.FINISHED):
            effects += self._on_reply(event)
        return effects + (self._go_on() if self._is_training else self._result.handle(event))

    @property
    def _is_training(self) -> bool:
        return self._result.phase is Phase.TRAINING

    def _on_applied(self, record: Record) -> None:
        self._gauges.on_applied(record)

    def _on_reply(self, event: Event) -> list[Effect]:
        match event:
            case Trained():
                return self._on_trained(event)
            case Evaluated(tag=self._evaluation.tag):
                self._recovery.on_evaluated(event)
                return self._evaluation.on_evaluated(event) + self.rounds.handle(None)
            case Published(tag=progress.TAG) | LearnFailed(tag=progress.TAG):
                return self._evaluation.on_kept(event)
        return []

    def _on_trained(self, event: Trained) -> list[Effect]:
        steps = self._steps.on_trained(event, self.rounds.record)
        if steps <= 0 or not self._is_training:
            return []
        way_back = self._recovery.on_trained(event, steps)
        return way_back or self._evaluation.start_if_due() or self._gauges.report_if_due(self._own)

    def _go_on(self) -> list[Effect]:
        """Take more steps, or end the run. A member stops only after its last step."""
        rounds = self.rounds
        self._steps.forecast_end(rounds.last_cycle_s)
        self._result.watch_for_end()
        if self._steps.are_awaited:
            return []
        if self._steps.are_done(has_run_ended=rounds.has_ended):
            return self._result.on_steps_done()
        if rounds.is_catching_up:
            return []
        record = rounds.record
        return [self._steps.request(record, len(record.members) if record else 1)]


class FirstGauges(Gauges):
    """Lets a fast member's batch grow, and ignores the plan's critical batch."""

    def __init__(self, member: Member, ready: TrainerReady, *, scales_batch: bool) -> None:
        super().__init__(member, ready, scales_batch=scales_batch)
        self._batch_factor_max = UNLIKE_MAX
        self._critical_tokens = 0


class FirstEvaluation(Evaluation):
    """Keeps the best weights recent even in a group, because they are what this protocol's servers store."""

    def _is_backed_up(self) -> bool:
        return False


class FirstResult(Result):
    """Judges the result by one tolerance, and counts every member of the last round as a contributor."""

    def _is_poor(self, loss: float, good_loss: float) -> bool:
        return exceeds_tolerance(loss, good_loss)

    def _have_most_contributed(self, last: Record) -> bool:
        return True
