"""The contract between a node and its ending.

An ending writes `Context.result`, and returns requested effects as a strategy does. Four of them are meant
for the node: `Train`, `SendReport`, `Finish` once the result is settled, and `REOPENED`.
"""

from abc import ABC, abstractmethod
from typing import NamedTuple

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.different_data.scores import Overall
from p2ptrain.membership.blob_index import BlobIndex
from p2ptrain.node.early_stopping import EarlyStopping
from p2ptrain.node.requests import Requests
from p2ptrain.node.run import Run
from p2ptrain.protocol.effects import Effect, Finish, Split
from p2ptrain.protocol.inputs import Evaluated, TrainerReady
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.types import BlobId, PeerId


class Parts(NamedTuple):
    """What an ending gets from its node. `tested_on` is the split on which the result is tested."""

    ctx: Context
    run: Run
    blobs: BlobIndex
    requests: Requests
    stopping: EarlyStopping
    tested_on: Split


class Ending(ABC):
    """Owns the end of one member's run.

    holds_strategy: whether the strategy must wait.
    is_idle: whether it will never start, so that peers should ask elsewhere.
    reason: why the run has ended, once it has.
    """

    holds_strategy = False
    is_idle = False
    reason = ""

    # -- a trainer comes and goes ----------------------------------------------------------------------

    def prepare(self, ready: TrainerReady) -> list[Effect]:
        """Return what must be measured before anything else happens."""
        return []

    @property
    def is_prepared(self) -> bool:
        """False while the effects of `prepare` are under way."""
        return True

    @abstractmethod
    def begin(self, ready: TrainerReady) -> None:
        """Start with a new trainer, whose checkpoint has been recalled."""

    def on_trainer_lost(self) -> None:
        return

    # -- during the run --------------------------------------------------------------------------------

    def on_evaluated(self, event: Evaluated) -> None:
        """Note an evaluation that the strategy has asked for."""
        return

    def on_report(self, report: Report) -> None:
        """Note a report of the strategy."""
        return

    def on_wanted(self, blob: BlobId) -> None:
        """Note that the strategy asks for a download."""
        return

    @abstractmethod
    def on_members_changed(self) -> None:
        """Take in the members' latest reports, and who is banned."""

    def on_news(self) -> list[Effect]:
        """Return what the members' latest reports call for."""
        return []

    def go_on(self) -> list[Effect]:
        """Return whatever is due after a start or a pause."""
        return []

    @abstractmethod
    def complete(self, report: Report) -> Report:
        """Add what this member has to say about the result."""

    # -- the end ---------------------------------------------------------------------------------------

    @abstractmethod
    def on_finish(self, finish: Finish) -> list[Effect]:
        """The strategy has ended. Return `Finish`, now or later."""

    @abstractmethod
    def conclude(self) -> list[Effect]:
        """The node has finished. Record the result, and test it."""

    @abstractmethod
    def reopen(self, reason: str) -> None:
        """An outer strategy takes the finished node back to work."""

    # -- what the node shows ---------------------------------------------------------------------------

    @property
    @abstractmethod
    def tested(self) -> Evaluated | None:
        """The result on the test data."""

    @abstractmethod
    def overall(self, now: float) -> Overall | None:
        """Return the score on all members' held-out data, if their data differ."""

    @property
    def must_write_result(self) -> bool:
        """Whether its result is only in the checkpoint, and it is about to write a file for the others."""
        return False

    def activity(self) -> str:
        """Say what it does in place of the strategy; usually empty."""
        return ""

    @abstractmethod
    def warnings(self) -> list[str]:
        """Describe what keeps the result from being one model of all members' work."""

    @abstractmethod
    def is_needed_again(self) -> bool:
        """Return whether it has stopped early, and a member is here whose data the result lacks."""

    @abstractmethod
    def ended_apart(self) -> list[PeerId]:
        """Return the members in reach that have used up their steps, as this one has, without meeting it."""
