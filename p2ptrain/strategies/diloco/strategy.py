"""What the node loads: the messages and the strategy."""

import msgspec

from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.strategies.diloco import messages
from p2ptrain.strategies.diloco.config import Config
from p2ptrain.strategies.diloco.history.engine import Engine
from p2ptrain.strategies.diloco.history.reading import DataRead
from p2ptrain.strategies.diloco.memory import Memory
from p2ptrain.strategies.diloco.run import Run
from p2ptrain.strategies.diloco.state.catalogue import Catalogue

MESSAGES = (
    messages.Record,
    messages.Candidacy,
    messages.Redirect,
    messages.Ready,
    messages.SnapshotOffer,
    messages.Contribution,
    messages.Aggregated,
    messages.Challenge,
    messages.Proof,
    messages.Complaint,
    messages.Recall,
    messages.Holders,
    messages.WorkClaim,
    messages.VerifyRequest,
    messages.HistoryResult,
    messages.LossRequest,
    messages.LossReport,
    Catalogue,
    DataRead,
    messages.Wait,
    messages.SpotVerdicts,
    messages.ConfirmRequest,
    messages.Confirmation,
)
"""A message's place is its kind, which is signed. `WorkClaim` must keep it: checkpoints hold claims."""


class Strategy:
    """Trains all the time, and leaves the exchange to `history/`."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._run: Run | None = None

    @property
    def rounds(self) -> Engine | None:
        """The member's rounds, for the simulator's checks; None until the trainer is ready."""
        return self._run.rounds if self._run else None

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        self._run = Run(ctx, self._config, ready)
        return self._run.start()

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        assert self._run is not None
        return self._run.handle(event)

    def memory(self) -> bytes:
        memory = self._run.memory() if self._run else Memory(Progress().memory())
        return msgspec.msgpack.encode(memory)

    def activity(self) -> str:
        return (self._run and self._run.activity()) or "training alone"
