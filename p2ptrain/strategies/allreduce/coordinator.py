"""Forms rings, and finds the members that break them.

A ring is formed when all training members are ready, or when a quorum is and the deadline has passed. A
member that fell silent is not awaited until it is heard again. If a ring fails and the culprit is unknown,
its members are split into smaller, separate rings, which soon isolates a member that breaks every ring.
No member shares a ring with a peer that it distrusts.
"""

from collections.abc import Iterator
from hashlib import sha256

from msgspec import Struct

from p2ptrain.coordination.bookkeeping import offer_of, split_evenly
from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.coordination.deadlines import AdaptiveDeadline, Patience
from p2ptrain.coordination.leader_election import AHEAD_MAX
from p2ptrain.coordination.terms.barrier import TICK_S
from p2ptrain.coordination.terms.leadership import Leadership
from p2ptrain.coordination.terms.roll_call import RollCall
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.inputs import TimerFired
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.allreduce.inspection import Inspection
from p2ptrain.strategies.allreduce.protocol import (
    COUNT_BITS,
    USUAL_STEPS,
    Call,
    Config,
    Ready,
    Ring,
    RingMember,
    RingOutcome,
)

LATE_MAX = 2
"""A member that misses this many rings in a row is no longer awaited."""


TURN_MAX = 2**52
"""Keeps the ring counter within the range of a message."""

TIMER = "coordinate"

WAIT_MIN_S = 2.0
"""The minimum wait for further members, since messages can be this late (guess)."""

ROUND_MAX_S = 600.0
"""The longest round (guess)."""

RING_MEMBERS = 16
"""Larger swarms form several rings. A ring takes 2 (n - 1) latencies, and one failing member delays it."""

FIRST_WAIT_S = 10.0
"""The deadline until round times have been measured (guess)."""

PATIENCE_S = 5.0
"""A coordinator that is silent for this long is replaced (guess)."""


class Placement(Struct, frozen=True):
    """A member's last ring, and when it was formed."""

    ring: Ring
    at: Seconds


class RingPlanner:
    """Forms rings of the members that are ready. `times` tracks the duration of rounds."""

    def __init__(self, config: Config, times: AdaptiveDeadline) -> None:
        self._config, self._barrier = config, RollCall(times, config.quorum, LATE_MAX, WAIT_MIN_S)
        self._ready: dict[PeerId, Ready] = {}
        self._placed: dict[PeerId, Placement] = {}
        self._suspicion: dict[PeerId, int] = {}
        self._turn = 0

    @property
    def has_requests(self) -> bool:
        """Whether any member is waiting for a ring."""
        return bool(self._ready)

    def clear(self) -> None:
        self._ready.clear()

    def on_ready(self, ctx: Context, sender: PeerId, ready: Ready, term: int) -> list[Effect]:
        """Register a ready member. Answer a repeated request with its ring or an acknowledgement."""
        known, placed = self._ready.get(sender), self._placed.get(sender)
        if placed is not None and (place := placed.ring.member(sender)) is not None:
            if place.number == ready.number:
                return [Send(sender, placed.ring)] if placed.ring.term == term and sender != ctx.me else []
            if _is_older(ready.number, place.number):
                return []
        if known is not None and known.number == ready.number:
            return [Send(sender, Call(term))] if sender != ctx.me else []
        if known is not None and _is_older(ready.number, known.number):
            return []
        self._barrier.on_ready(ctx.now, sender, is_first=not self._ready)
        self._ready[sender] = ready
        if self._turn < ready.turn <= self._turn + AHEAD_MAX:
            self._turn = ready.turn
        if placed is not None and ready.turn == placed.ring.turn:
            self._record_outcome(ctx, ready, placed)
        return []

    def _record_outcome(self, ctx: Context, ready: Ready, placed: Placement) -> None:
        """Record the outcome of a member's previous ring."""
        group = placed.ring.group
        if ready.outcome is RingOutcome.OK:
            self._barrier.times.add(ctx.now - placed.at)
            for peer in group:
                self._suspicion.pop(peer, None)
        elif ready.silent is not None and ready.silent in group:
            self._barrier.on_silent(PeerId(ready.silent))

    def is_due(self, ctx: Context, training: list[PeerId]) -> bool:
        """Return whether to form rings now. `training` lists the members with steps left."""
        return self._barrier.is_over(ctx, training, self._ready)

    def call(self, ctx: Context, training: list[PeerId], term: int) -> list[Effect]:
        """Call the missing members."""
        return [Send(peer, Call(term)) for peer in self._barrier.remind(ctx, training, self._ready)]

    # -- grouping ----------------------------------------------------------------------------------

    def evidence(self) -> list[tuple[PeerId, Offer]]:
        """Return the contributions to inspect before the next ring, if a ring went wrong."""
        suspects = dict.fromkeys(peer for ring in self._bad_rings() for peer in ring.group)
        return [
            (peer, offer_of(ready.shown))
            for peer, ready in self._ready.items()
            if peer in suspects and ready.shown is not None
        ]

    def _bad_rings(self) -> list[Ring]:
        """Return the rings that most returning members report as bad without naming a culprit."""
        votes: dict[str, tuple[Ring, list[bool]]] = {}
        for peer, ready in self._ready.items():
            placed = self._placed.get(peer)
            if placed is not None and ready.turn == placed.ring.turn:
                bad = ready.outcome is not RingOutcome.OK and ready.silent is None
                votes.setdefault(placed.ring.name, (placed.ring, []))[1].append(bad)
        return [ring for ring, bad in votes.values() if 2 * sum(bad) > len(bad)]

    def form(self, ctx: Context, training: list[PeerId], term: int) -> list[Ring]:
        """Put all ready members into rings."""
        self._suspect(ctx)
        waiting = list(filter(ctx.is_available, self._ready))
        self._barrier.close(ctx.now, training, self._ready)
        self._turn = min(self._turn + 1, TURN_MAX)
        rings = [self._make(ctx, group, term) for group in self._groups(ctx, waiting)]
        for ring in rings:
            for peer in ring.group:
                self._placed[peer] = Placement(ring, ctx.now)
        self._ready.clear()
        return rings

    def _suspect(self, ctx: Context) -> None:
        """Suspect every member of a failed ring in which no liar was found."""
        for ring in self._bad_rings():
            if all(peer == ctx.me or ctx.trusts(peer) for peer in ring.group):
                for peer in ring.group:
                    self._suspicion[peer] = self._suspicion.get(peer, 0) + 1

    def _groups(self, ctx: Context, waiting: list[PeerId]) -> Iterator[list[PeerId]]:
        salt = ctx.rng.getrandbits(64)
        order = sorted(waiting, key=lambda peer: sha256(b"%d " % salt + peer).digest())
        suspects = [peer for peer in order if peer in self._suspicion]
        clean = [peer for peer in order if peer not in self._suspicion]
        for part in (clean, *split_evenly(suspects, 2)):
            for group in self._separate(part):
                yield from split_evenly(group, -(-len(group) // RING_MEMBERS))
        for peer in suspects if len(suspects) <= 2 else ():  # an isolated member may try again later
            self._suspicion[peer] -= 1
            if self._suspicion[peer] <= 0:
                del self._suspicion[peer]

    def _separate(self, peers: list[PeerId]) -> list[list[PeerId]]:
        """Separate members that distrust each other. The most avoided go last and may end up alone."""
        avoids = {peer: dict.fromkeys(self._ready[peer].avoids) for peer in peers}
        conflicts = {
            peer: [other for other in peers if other in avoids[peer] or peer in avoids[other]]
            for peer in peers
        }
        groups: list[list[PeerId]] = []
        for peer in sorted(peers, key=lambda peer: len(conflicts[peer])):
            fitting = (group for group in groups if not any(other in conflicts[peer] for other in group))
            group = next(fitting, None)
            if group is None:
                groups.append([peer])
            else:
                group.append(peer)
        return groups

    def _make(self, ctx: Context, group: list[PeerId], term: int) -> Ring:
        places = ((peer, self._ready[peer]) for peer in group)
        members = tuple(RingMember(peer, ready.number, ready.shown) for peer, ready in places)
        name = f"{ctx.rng.getrandbits(128):032x}"
        return Ring(term, self._turn, name, members, ctx.pacing.interval(USUAL_STEPS))


def _is_older(one: int, other: int) -> bool:
    """Return whether a contribution precedes another from the same process."""
    return one >> COUNT_BITS == other >> COUNT_BITS and one < other


class RingCoordinator:
    """A member's coordinator role, active while it is elected. It also sends rings to its own node.

    times: the duration of rounds. The member adds its own.
    inspection: shared with the member role.
    trains: whether this node still joins rings itself.
    """

    def __init__(self, config: Config) -> None:
        self.times = AdaptiveDeadline(WAIT_MIN_S, ROUND_MAX_S, first_s=FIRST_WAIT_S)
        self.inspection = Inspection(config.examples)
        self.trains = True
        self._planner = RingPlanner(config, self.times)
        self.election = Leadership(Patience(PATIENCE_S), self._planner.clear)
        self._has_timer = self._is_inspecting = False

    def handle(self, ctx: Context, event: Event) -> list[Effect] | None:
        """Handle a coordinator event, or return None for any other."""
        seen = self.inspection.handle(ctx, event)
        if seen is not None:
            return [*seen, *self._coordinate(ctx)]
        match event:
            case PeerMessage(sender=sender, message=Ready() as ready):
                return self.on_ready(ctx, sender, ready)
            case PeerMessage(sender=sender, message=Call() as call):
                self.election.on_order(ctx, sender, call.term)
                return []
            case TimerFired(key=key) if key == TIMER:
                self._has_timer = False
                return self._coordinate(ctx)
            case _:
                return None

    def on_ready(self, ctx: Context, sender: PeerId, ready: Ready) -> list[Effect]:
        """Handle a request for a ring from a peer or from this node."""
        election = self.election
        if sender != ctx.me and not ctx.trusts(sender):
            return []
        if ready.shown is not None:
            self.inspection.on_shown(sender, ready.shown)
        election.on_request(ctx, ready.term)
        if not election.leads:
            return []
        return [*self._planner.on_ready(ctx, sender, ready, election.term), *self._coordinate(ctx)]

    def _coordinate(self, ctx: Context) -> list[Effect]:
        """Form rings when due. After a bad ring, inspect its contributions first."""
        planner, term = self._planner, self.election.term
        if ctx.paused:
            planner.clear()
        if not planner.has_requests:
            self._is_inspecting = False
            return []
        tick: list[Effect] = [] if self._has_timer else [SetTimer(TIMER, TICK_S)]
        self._has_timer = True
        training = ([ctx.me] if self.trains else []) + list(filter(ctx.is_working, ctx.membership.trainers))
        tick += planner.call(ctx, training, term)
        if not planner.is_due(ctx, training):
            return tick
        if not self._is_inspecting and (evidence := planner.evidence()):
            self._is_inspecting = True
            return [*tick, *self.inspection.begin(ctx, evidence)]
        if not self.inspection.is_over:
            return tick
        self._is_inspecting = False
        rings = planner.form(ctx, training, term)
        return [*tick, *(Send(peer, ring) for ring in rings for peer in ring.group)]
