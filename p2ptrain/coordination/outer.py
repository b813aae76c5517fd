"""The contract between a node and an *outer* strategy, which runs around the one that the founder has chosen.

It says when that one may start, and hears when it has ended. Unlike that one, it outlives the trainer, and
gets events during a pause and after the end. So it can take a finished node back to work, with `REOPENED`.

The node sends it the replies and timers with its `tags`, the ends of its downloads, `Pooled`, `TrainerLost`,
`StepsEnded`, and `GO_ON` after a start or a pause.
"""

from collections.abc import Callable
from typing import Protocol

from msgspec import Struct

from p2ptrain.coordination.chat_steps import ChatsView
from p2ptrain.coordination.contract import Context
from p2ptrain.membership.blob_index import BlobIndex
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Input, TimerFired, TrainerReady
from p2ptrain.protocol.messages import Report

GO_ON = TimerFired("go on")
"""It may work again."""

NEWS = TimerFired("news")
"""A member's report has arrived."""


class StepsEnded(Struct, frozen=True):
    """The inner strategy has ended, or was stopped early."""

    reason: str


OuterEvent = Input | StepsEnded


class RunView(Protocol):
    """Where the node's run stands.

    may_work: it has a trainer, and is neither paused nor finished.
    must_rest: the user wants a pause, even if it has finished.
    report: the last one that it has signed.
    """

    step: int
    samples: int
    must_rest: bool
    have_steps_ended: bool
    report: Report | None

    @property
    def may_work(self) -> bool: ...

    @property
    def is_finished(self) -> bool: ...


class OuterStrategy:
    """As it stands, it does nothing, and serves a swarm that has none.

    holds_steps: whether the inner strategy must wait.
    """

    tags: tuple[str, ...] = ()
    holds_steps = False

    def start(self, ctx: Context, ready: TrainerReady) -> None:
        """Start with a new trainer. The record of the result still says which data it was measured on."""

    def handle(self, ctx: Context, event: OuterEvent) -> list[Effect]:
        """Handle an event. A `Finish` after the end only gives that another reason."""
        return []

    def activity(self) -> str:
        """Say what it does in place of the inner strategy; empty if nothing."""
        return ""

    def warnings(self) -> list[str]:
        return []

    @property
    def goal(self) -> int:
        """The step at which it stops this member at the latest; 0 if the manifest says that."""
        return 0

    def chats(self) -> ChatsView | None:
        return None


BuildOuter = Callable[[Context, RunView, BlobIndex], OuterStrategy]
