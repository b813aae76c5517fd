"""What a node and its strategy tell each other. It outlives the trainer, and so the strategy."""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import median_low

from msgspec import Struct

from p2ptrain.coordination.delivery import Kept
from p2ptrain.membership.membership import Membership
from p2ptrain.membership.report_store import ReportStore
from p2ptrain.membership.step_count import TIMER, StepCount
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.inputs import Briefed, Metered
from p2ptrain.protocol.messages import TAG_BYTES, Piece, Steps
from p2ptrain.protocol.types import PeerId, Seconds

EVERY_S: Seconds = 30.0

COUNTED_MAX = 64
"""Credit looks every second, and no member adds so many records in that time."""

SNAPSHOT_WANTED = "snapshot wanted"
"""The key of a timer that asks the strategy to set `SharedState.snapshot`."""


class NewestSnapshot(Struct, frozen=True):
    """The newest shared weights that a member can serve. `parts` is empty while it writes them."""

    steps: int
    is_final: bool
    parts: tuple[Piece, ...] = ()


class Transfer(Struct, frozen=True):
    """The download of the shared weights. `left_s` is None until its speed is known."""

    done_bytes: int
    size_bytes: int
    left_s: Seconds | None = None


class LastAverage(Struct, frozen=True):
    """When and with whom a member has averaged, and its validation loss before and after."""

    at: Seconds
    partner: PeerId
    before: float
    after: float


class Counted(Struct, frozen=True):
    """The members' examples that have brought the shared weights to this `work`."""

    work: int
    examples: dict[PeerId, float]


@dataclass
class SharedState:
    """Each field has one owner, the only file that writes it. Those that two sides change have methods here.

    brief: the founder's decisions, and the difference between the node's clock and Unix time.
    meter: how much of today's traffic is left.
    is_leaving: the user has asked for a stop or a pause.
    heard: the steps that each neighbour says are in its weights.

    steps: the progress of the weights here, in steps with the task's batch; None if there are none.
    surplus_steps: their further work, which a crowd has done beyond the planned pace.
    lost_steps: work that was in the weights here and no longer is.
    changes: counts the times that the weights were replaced, when `steps` jumps.
    is_current: no weights with more work are being sought or fetched.
    has_ended: the shared weights are the result of the run.
    catalogue: the kept snapshots and the rollbacks, encoded. The node recalls it at the start.
    rollbacks, rolled_back_steps: the sums in it.
    snapshot: the answer to the last `SNAPSHOT_WANTED`.

    is_shared: rounds are taking its work to another member.
    delivered_at, reached_server: when a round last counted its work, and whether a server has that round.
    owes: the member should stay for now, because work that only it has is on its way to another. The node
        clears it once the wait is over.
    is_stranded: that work has not arrived, though a server or another member should have it.
    kept: how much of its recent work is in the model; None until it has been in enough rounds with others.
    average: its last one with a partner.
    counted: the latest work that has gone into the history, until credit takes it.

    is_split: a member in reach trains another history.
    failing: the members whose updates are left out, because spot checks find them untrained.
    is_apart: its steps are kept out of the rounds.
    awaits_turn: the member takes no steps until members with other data have.
    gpu_fault: why the member has stopped training; usually empty.
    race: how the race for the learning rate stands, or what it chose; usually empty.
    rate_hint: says that the learning rate seems too high; usually empty.
    """

    # From the node.
    brief: Briefed = field(default_factory=Briefed)
    meter: Metered = field(default_factory=Metered)
    is_leaving: bool = False
    heard: dict[PeerId, int] = field(default_factory=dict)

    # From the strategy: what is in the weights.
    steps: int | None = None
    surplus_steps: int = 0
    lost_steps: int = 0
    changes: int = 0
    is_current: bool = False
    has_ended: bool = False
    catalogue: bytes = b""
    rollbacks: int = 0
    rolled_back_steps: int = 0
    snapshot: NewestSnapshot | None = None

    # From the strategy: whether this member's work reaches others.
    is_shared: bool = False
    delivered_at: Seconds | None = None
    reached_server: bool = False
    owes: bool = False
    is_stranded: bool = False
    kept: Kept | None = None
    average: LastAverage | None = None
    counted: deque[Counted] = field(default_factory=lambda: deque(maxlen=COUNTED_MAX))

    # From the strategy: what to tell the user.
    is_split: bool = False
    failing: tuple[PeerId, ...] = ()
    is_apart: bool = False
    awaits_turn: bool = False
    gpu_fault: str = ""
    race: str = ""
    transfer: Transfer | None = None
    warnings: tuple[str, ...] = ()
    rate_hint: str = ""

    def set_catalogue(self, data: bytes) -> None:
        self.catalogue = data

    def set_owes(self, owes: bool) -> None:
        self.owes = owes

    def count(self, counted: Counted) -> None:
        self.counted.append(counted)

    def take_counted(self) -> list[Counted]:
        taken = list(self.counted)
        self.counted.clear()
        return taken


class ModelCount(StepCount):
    """Takes the steps towards a goal in tokens from the weights themselves.

    Neighbours tell each other their counts. A member shows theirs while its own weights are out of date, as
    during a pause. They never set its rate or end its run.
    """

    def __init__(
        self, me: PeerId, goal: int, reports: ReportStore, membership: Membership, shared_state: SharedState
    ) -> None:
        super().__init__(me, goal, reports, membership)
        self._shared_state = shared_state

    def refresh(self) -> None:
        shared_state = self._shared_state
        if not self.goal:
            return
        self.total = self.claimed = shared_state.steps or 0
        if shared_state.heard and not shared_state.is_current:
            vouched = [
                steps for peer, steps in shared_state.heard.items() if peer in shared_state.brief.trusted
            ]
            self.claimed = max(self.total, *(vouched or [median_low(shared_state.heard.values())]))

    def is_reached_by(self, peer: PeerId) -> bool:
        return 0 < self.goal <= self._shared_state.heard.get(peer, 0)

    def on_step(self, now: Seconds, step: int) -> list[Effect]:
        return []

    def on_steps(self, now: Seconds, sender: PeerId, message: Steps) -> list[Effect]:
        if self.goal and message.table and self._membership.trusts(sender, now):
            self._shared_state.heard[sender] = min(message.table[0][1], self.goal)
            self.refresh()
        return []

    def send(self, peers: Iterable[PeerId]) -> list[Effect]:
        message = Steps(((self._me[:TAG_BYTES], self.total),))
        return [Send(peer, message) for peer in peers if self.total]

    def on_timer(self, now: Seconds) -> list[Effect]:
        if not self.goal:
            return []
        peers = self._membership.audience(now)
        heard = self._shared_state.heard
        self._shared_state.heard = {peer: heard[peer] for peer in peers if peer in heard}
        self.refresh()
        return [*self.send(peers), SetTimer(TIMER, EVERY_S)]


STOP_MAX_S: Seconds = 540.0
"""Enough to send a finished model of 250 million parameters at 20 Mbit/s. A stop usually takes far less."""

PAUSE_MAX_S: Seconds = 120.0
"""The trainer keeps its memory until then, and a game may want it."""
