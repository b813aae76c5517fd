"""The learning side of `diloco`: asks for steps beside the rounds."""

import math

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain._compat.rounds1 import messages as first_messages
from p2ptrain._compat.rounds1.adapter import FirstGauges, FirstRounds
from p2ptrain._compat.rounds1.engine import RoundsMemory
from p2ptrain._compat.rounds1.recovery import FirstRecovery
from p2ptrain.coordination import progress
from p2ptrain.coordination._anchor import Anchor
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Effect, Train
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published, Trained, TrainerReady
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco import _messages as messages
from p2ptrain.strategies.diloco._backoff import Setbacks
from p2ptrain.strategies.diloco._config import Config
from p2ptrain.strategies.diloco._evaluation import Evaluation
from p2ptrain.strategies.diloco._gauges import Gauges
from p2ptrain.strategies.diloco._history.engine import Engine, HistoryMemory
from p2ptrain.strategies.diloco._history.reading import DataRead
from p2ptrain.strategies.diloco._messages import Record
from p2ptrain.strategies.diloco._recovery import Recovery
from p2ptrain.strategies.diloco._result import Phase, Result
from p2ptrain.strategies.diloco._state.register import Register
from p2ptrain.strategies.diloco._turns import WAITING, Turn, Turns

MESSAGES = (
    *first_messages.MESSAGES,
    messages.Record,
    messages.WorkClaim,
    messages.Bid,
    messages.Ready,
    messages.SnapshotOffer,
    messages.Holders,
    messages.Referral,
    messages.Ruling,
    messages.Appraise,
    messages.Appraisal,
    Register,
    DataRead,
)
"""A message's place is its kind on the wire, so new ones go at the end. The first list also has those
that both protocols send."""

TRAIN_S: Seconds = 2.0
"""Steps are requested for this long at a time."""

ROUND_STEPS = 50
"""Data that is divided anew changes this often, and a member that lags by more takes the others' rate."""


class Memory(Struct, frozen=True):
    """State that survives a restart."""

    progress: bytes = b""
    rounds: RoundsMemory | None = None
    first_loss: float | None = None
    history: HistoryMemory | None = None
    setbacks: Setbacks | None = None
    turn: Turn | msgspec.UnsetType = msgspec.UNSET


class Strategy:
    """Trains all the time, and leaves the exchange to `_history/`."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._run: _Run | None = None

    @property
    def rounds(self) -> Engine | FirstRounds | None:
        """For the simulator's checks; None until the trainer is ready."""
        return self._run.rounds if self._run else None

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        self._run = _Run(ctx, self._config, ready)
        return self._run.start()

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        assert self._run is not None
        return self._run.handle(event)

    def memory(self) -> bytes:
        memory = self._run.memory() if self._run else Memory(Progress().memory())
        return msgspec.msgpack.encode(memory)

    def activity(self) -> str:
        return (self._run and self._run.activity()) or "training alone"


class _Run:
    """The strategy from the moment that its trainer is ready."""

    def __init__(self, ctx: Context, config: Config, ready: TrainerReady) -> None:
        memory = msgspec.msgpack.decode(ready.memory, type=Memory) if ready.memory else Memory()
        self._ctx = ctx
        self._config = config
        self._own = Progress()
        self._own.resume(ctx, replace(ready, memory=memory.progress))
        if not memory.progress:  # a trainer that had no checkpoint yet may have offered weights
            self._own.restore(ctx, None, 1.0)

        self.rounds: Engine | FirstRounds
        self._recovery: Recovery | FirstRecovery
        if ctx.manifest.has_history:
            self.rounds = engine = Engine(
                ctx, config, ready, self._on_applied, best=lambda: self._own.keep.offer
            )
            self._gauges = Gauges(engine.member, ready, scales_batch=config.scale_batch)
            engine.start(memory.history)
            self._evaluation = Evaluation(ctx, self._own, engine)
            self._recovery = Recovery(self._own, engine, self._evaluation, memory.setbacks)
        else:
            self.rounds = first = FirstRounds(ctx, config, ready, self._on_applied)
            engine = first.as_engine()
            self._gauges = FirstGauges(first.member, ready, scales_batch=config.scale_batch)
            first.start(memory.rounds)
            self._evaluation = Evaluation(ctx, self._own, engine)
            self._recovery = FirstRecovery(self._own, first, memory.first_loss)
        self._result = Result(ctx, self._own, engine, self._evaluation)

        # A script cannot be told to take no steps, and the statistics of batch norm come only from steps.
        self._may_skip_steps = not ctx.manifest.is_attached and ready.numbers <= ready.parameters
        self._awaits_steps = False

        self._anchor = Anchor()
        self._changes = 0
        self._turns = Turns(ctx, ready.batch or 1, memory.turn or None)
        self._ctx.board.awaits_turn = False

    def start(self) -> list[Effect]:
        return self.rounds.handle(None) + self._evaluation.start_if_due() + self._go_on()

    def memory(self) -> Memory:
        recovery = self._recovery
        first_loss = recovery.watch.first if isinstance(recovery, FirstRecovery) else None
        memory = Memory(self._own.memory(), first_loss=first_loss, setbacks=recovery.setbacks)
        memory = replace(memory, turn=self._turns.current or msgspec.UNSET)
        return replace(memory, **{self.rounds.MEMORY_FIELD: self.rounds.memory()})

    def activity(self) -> str:
        if self._result.phase is Phase.CHOOSING:
            return "choosing the best result"
        return (
            WAITING
            if self._ctx.board.awaits_turn and self._result.phase is Phase.TRAINING
            else self.rounds.describe()
        )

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
        self._gauges.on_applied(record)
        self._result.on_applied(record)

    def _on_trained(self, event: Trained) -> list[Effect]:
        steps = event.step - self._own.step
        self._awaits_steps = False
        self._own.update(event)
        self._gauges.on_trained(event, self.rounds.record)
        self.rounds.count()
        if steps <= 0 or self._result.phase is not Phase.TRAINING:
            return []
        effects = self._recovery.on_trained(event, steps)
        if self._recovery.is_measuring or self._recovery.is_on_probation:
            return self.rounds.handle(None)
        return effects or self._evaluation.start_if_due() or self._gauges.report_if_due(self._own)

    def _on_evaluated(self, event: Evaluated) -> list[Effect]:
        effects = self._evaluation.on_evaluated(event)
        if self._result.phase is Phase.TRAINING:
            self._recovery.on_evaluated(event)
        return effects + self.rounds.handle(None)

    # -- steps -----------------------------------------------------------------------------------------

    def _go_on(self) -> list[Effect]:
        """Take more steps, or end the run."""
        rounds = self.rounds
        work = rounds.member.work
        work.expect_end(self._ctx.now, self._left_s() - rounds.last_cycle_s)
        work.is_done |= self._own.is_done(self._ctx)
        self._result.watch_for_end()
        if self._awaits_steps or self._recovery.is_measuring:
            return []
        self._recovery.go_on()
        if self._recovery.is_measuring:
            return rounds.handle(None)
        came_after_end = rounds.has_ended and not self._own.step and self._may_skip_steps
        if self._own.is_done(self._ctx) or came_after_end or rounds.is_overdue:
            return self._result.on_steps_done()
        if rounds.is_catching_up:
            self._anchor.drop()
            return []
        return self._take_turn(rounds) if isinstance(rounds, Engine) else [self._train()]

    def _take_turn(self, rounds: Engine) -> list[Effect]:
        """Ask for steps, unless members with other data must train first."""
        member = rounds.member
        left = self._turns.steps_left(member.unix_time, self._own.samples)
        had_waited, self._ctx.board.awaits_turn = self._ctx.board.awaits_turn, not left
        changes = self._ctx.board.changes - member.kept_branches
        if self._ctx.board.awaits_turn or changes != self._changes:
            self._changes = changes
            self._anchor.drop()
        if self._ctx.board.awaits_turn:
            return [] if had_waited else self._own.report()
        train = self._train()
        train = replace(train, steps=int(min(train.steps, left)))
        return self._anchor.pull(self._ctx, self._own.step) + rounds.direct(train)

    def _left_s(self) -> Seconds:
        """Return how long this member will go on training with others; inf if that is not known."""
        member = self.rounds.member
        record = member.history.latest  # also between two leaders
        if record is None or not record.step_s or not member.goal:
            return math.inf
        left_s = self._own.steps_left(self._ctx, 0) * record.step_s
        if self._ctx.count.goal:  # a goal in tokens is reached by all together
            return left_s / len(record.members)
        return left_s

    def _train(self) -> Train:
        own = self._own
        record = self.rounds.record
        self._awaits_steps = True
        batch, step_s = self._gauges.begin(record)
        steps = max(1, min(round(TRAIN_S / step_s), 1000)) if step_s else 2
        train = replace(own.train(self._ctx, steps), round=own.step // ROUND_STEPS, batch=batch, members=1)
        if record is None:
            return train
        # A member that was away would undo, at its high rate, what the others gain from their low one.
        lag = record.step - own.step
        if lag > ROUND_STEPS and not self._ctx.count.goal:
            train = replace(train, ahead=max(train.ahead, lag))
        if self._config.scale_lr:
            train = replace(train, members=self.rounds.effective_members(record))
        return replace(train, gain=1.0)
