"""What the node loads: the messages, and the strategy, which runs the protocol that the manifest names."""

import msgspec

from p2ptrain._compat.rounds1 import messages as first_messages
from p2ptrain._compat.rounds1.engine import Rounds
from p2ptrain._compat.rounds1.strategy import FirstStrategy
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.strategies.diloco import _messages as messages
from p2ptrain.strategies.diloco._config import Config
from p2ptrain.strategies.diloco._history.engine import Engine
from p2ptrain.strategies.diloco._history.reading import DataRead
from p2ptrain.strategies.diloco._memory import Memory
from p2ptrain.strategies.diloco._run import Run
from p2ptrain.strategies.diloco._state.catalogue import Catalogue

MESSAGES = (
    *first_messages.MESSAGES,
    messages.Record,
    messages.WorkClaim,
    messages.Candidacy,
    messages.Ready,
    messages.SnapshotOffer,
    messages.Holders,
    messages.VerifyRequest,
    messages.HistoryVerdict,
    messages.LossRequest,
    messages.LossReport,
    Catalogue,
    DataRead,
)
"""A message's place is its kind on the wire, so new ones go at the end. The first list also has those
that both protocols send."""


class Strategy:
    """Trains all the time, and leaves the exchange to `_history/`."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._run: Run | FirstStrategy | None = None

    @property
    def rounds(self) -> Engine | Rounds | None:
        """The member's rounds, for the simulator's checks; None until the trainer is ready."""
        return self._run.rounds if self._run else None

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        protocol = Run if ctx.manifest.has_history else FirstStrategy
        self._run = protocol(ctx, self._config, ready)
        return self._run.start()

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        assert self._run is not None
        return self._run.handle(event)

    def memory(self) -> bytes:
        memory = self._run.memory() if self._run else Memory(Progress().memory())
        return msgspec.msgpack.encode(memory)

    def activity(self) -> str:
        return (self._run and self._run.activity()) or "training alone"
