"""The half of a node that faces its strategy: events go in, requested effects are granted or held back."""

from collections.abc import Callable
from random import Random
from typing import Any, cast, get_args

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.node.early_stopping import Stopping
from p2ptrain.node.lifecycle import RESTS, TEST_TAG, State, TrainerLifetime, Turn, follow
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import (
    Accuse,
    Checkpoint,
    Drop,
    Effect,
    Evaluate,
    Fetch,
    Finish,
    Halt,
    Note,
    Question,
    Reduce,
    SetTimer,
    Sign,
    Stage,
    Tell,
    Train,
)
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Contact, Report
from p2ptrain.protocol.types import OWN, PeerId
from p2ptrain.strategy.contract import Context, Event, Rules, Strategy, tested_on
from p2ptrain.strategy.speedup import Transferred
from p2ptrain.swarm.blob_index import TOO_LARGE, BlobIndex
from p2ptrain.swarm.membership import Members, Membership
from p2ptrain.swarm.report_gossip import SpreadConfig
from p2ptrain.swarm.report_store import ReportStore
from p2ptrain.swarm.reputation import DISTRUSTS, Reputation

STRATEGY_TIMER = "strategy:"
TRANSFERRED = dict.fromkeys(get_args(Transferred))


class Setup(Struct, frozen=True):
    """What a node is made of. Equal setups, seeds and inputs give equal effects."""

    me: PeerId
    manifest: Manifest
    rules: Rules
    settings: Any
    """The strategy's settings: the manifest's differences applied to its defaults."""
    seed: int
    contact: Contact | None = None
    """What this node says of itself; None where nobody has to be dialled (simulation)."""
    spread: SpreadConfig = SpreadConfig()


class Runner:
    """The state of a node, and its strategy. `Node` routes inputs to it."""

    def __init__(self, setup: Setup, members: Members | None = None) -> None:
        self._setup = setup
        self._rng = Random(setup.seed)
        self._conduct = Reputation()
        self._membership = Membership(setup.me, self._rng, self._conduct, members or Members([setup.me]))
        self._ledger = ReportStore()
        self._blobs = BlobIndex()
        self._context = Context(
            setup.me, setup.manifest, self._rng, self._ledger, self._membership, self._conduct, self._blobs
        )
        self._strategy: Strategy | None = None
        self.duties = TrainerLifetime()
        self._has_trainer, self._parameters = False, 0
        self._state = State.STARTING
        self._reason = ""
        self._until = ""
        self._postponed: Train | None = None
        self._told: Report | None = None
        self._turned = False
        self._position = (0, 0)
        self._tested: inputs.Evaluated | None = None
        self._tested_on = tested_on(setup.settings)
        self._stopping = Stopping(setup.manifest, setup.settings)
        self._saved_step = 0

    def _on_offended(self, event: inputs.Offended) -> list[Effect]:
        if event.offence in DISTRUSTS:
            self._ledger.forget(event.peer)
        return self._conduct.charge(event.peer, event.offence, event.detail, self._context.now)

    def _checkpoint(self) -> list[Effect]:
        if self._strategy is None or not self._has_trainer:
            return []
        memory = self._stopping.memory(self._strategy.memory())
        return [Checkpoint(memory if len(memory) <= limits.MEMORY_BYTES_MAX else b"")]

    def _turn(self, turn: Turn, reason: str = "", until: str = "") -> None:
        after = follow(self._state, turn)
        if after is not self._state or (turn is Turn.PAUSE and after is State.PAUSED):
            self._state, self._reason, self._until = after, reason, until
            self._context.paused = after is State.PAUSED

            self._context.pacing.speedup.interrupt()

    # -- the strategy ------------------------------------------------------------------------------

    def _to_strategy(self, event: Event | Input) -> list[Effect]:
        context, stopping, event = self._context, self._stopping, cast("Event", event)
        if type(event) in TRANSFERRED:
            context.pacing.gauges.on_transferred(context.now, cast("Transferred", event))
        if self._strategy is None or stopping.has_stopped:
            return []
        effects = self._carry(self._strategy.handle(context, event))
        if self._state is not State.FINISHED and (wishes := stopping.handle(context, event)):
            effects += self._carry(wishes)
        return effects

    def _carry(self, wishes: list[Effect]) -> list[Effect]:
        """Turn a strategy's wishes into effects: some need the node's word first."""
        effects: list[Effect] = []
        had_stopped = self._stopping.has_stopped
        for wish in wishes:
            if self._stopping.has_stopped and not had_stopped:
                break  # the rest would change the result
            grant = GRANTS.get(type(wish))
            effects += [wish] if grant is None else grant(self, wish)
        return effects

    def _train(self, wish: Train) -> list[Effect]:
        if self._state is State.PAUSED:
            self._postponed = wish
            return []
        self._context.pacing.gauges.on_train(self._context.now)
        return [wish] if self._state is State.TRAINING else []

    def _take_stage(self, wish: Stage) -> list[Effect]:
        is_now = self._state is State.TRAINING
        return [wish] if is_now else self._to_strategy(inputs.LearnFailed(wish.tag, self._state))

    def _ask_trainer(self, wish: Question) -> list[Effect]:
        if not self._has_trainer:
            return self._to_strategy(inputs.LearnFailed(wish.tag, RESTS))
        self.duties.ask(self._context.now)
        if isinstance(wish, Evaluate):
            self._blobs.use(wish.refs)
        return [wish]

    def _fetch(self, wish: Fetch) -> list[Effect]:
        if wish.blob in self._blobs.held:
            return self._to_strategy(inputs.Fetched(wish.blob, self._setup.me))
        if self._blobs.is_fetching(wish.blob):
            return []
        if refusal := self._blobs.begin_fetch(wish) if self._has_trainer else RESTS:
            lie = [Accuse(wish.sources[0], Offence.BAD_WEIGHTS, refusal)] if refusal is TOO_LARGE else []
            charged = self._carry(cast("list[Effect]", lie))
            return [*charged, *self._to_strategy(inputs.FetchFailed(wish.blob, refusal))]
        self._context.pacing.gauges.on_transfer(self._context.now, wish.blob, wish.size_bytes)
        return [wish]

    def _reduce(self, wish: Reduce) -> list[Effect]:
        self._context.pacing.gauges.on_transfer(self._context.now, wish.tag)
        return [wish]

    def _report(self, wish: Tell) -> list[Effect]:
        told = self._tell(wish.report)
        if self._state is State.FINISHED or self._stopping.has_stopped:
            return told
        return [*told, *self._carry(self._stopping.on_report(self._context, wish.report))]

    def _tell(self, report: Report) -> list[Effect]:
        state = self._state
        is_deaf = state is State.PAUSED or self._stopping.has_stopped  # peers are to ask others
        report = replace(report, finished=state is State.FINISHED, paused=is_deaf)
        if self._told is not None:
            self._turned |= self._stage(report) != self._stage(self._told)
        self._told = report
        if report.offer is not None:
            self._blobs.pin(report.offer.blob)
        return [Sign(report)]

    def _stage(self, report: Report) -> tuple[bool, bool, bool]:
        """What others wait for: they are to hear at once when it changes."""
        return report.finished, report.paused, 0 < self._setup.manifest.steps <= report.step

    def _finish(self, wish: Finish) -> list[Effect]:
        if follow(self._state, Turn.FINISH) is self._state:
            return []
        self._turn(Turn.FINISH, wish.reason)
        self.duties.begin(self._context.now)
        effects = [Note("finished", {"reason": wish.reason}), Halt(), *self._tell_again()]
        return [*effects, *self._checkpoint(), Evaluate(TEST_TAG, (OWN,), self._tested_on)]

    def _tell_again(self) -> list[Effect]:
        """State the same loss in a new state."""
        return self._tell(self._told) if self._told is not None else []


GRANTS: dict[type[Effect], Callable[[Runner, Any], list[Effect]]] = {
    Train: Runner._train,
    Stage: Runner._take_stage,
    **dict.fromkeys(get_args(Question), Runner._ask_trainer),
    Fetch: Runner._fetch,
    Drop: lambda node, wish: node._blobs.drop(wish.blob),
    Reduce: Runner._reduce,
    Tell: Runner._report,
    Accuse: lambda node, it: node._on_offended(inputs.Offended(it.peer, it.offence, it.detail)),
    Finish: Runner._finish,
    SetTimer: lambda _, wish: [SetTimer(STRATEGY_TIMER + wish.key, wish.after_s)],
}
"""Wishes that the node has a say in."""
