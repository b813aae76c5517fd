"""One member's part in the race.

| state | until | then |
|---|---|---|
| `GATHERING` | all mates have spoken, or a few seconds have passed | `_go_on` |
| `TRYING` | a candidate is trained, evaluated and published | `_go_on` |
| `WAITING` | the others' entries have come, or are late | `_go_on` |
| `CHECKING` | the leader's weights are evaluated here | the next heat, or this one without that member |
| `ENDED` | | `path` is the result |
"""

import math
from enum import Enum, auto
from functools import partial

from p2ptrain.coordination.bookkeeping import copy_to, offer_of
from p2ptrain.coordination.claims import claim_limit
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.different_data.steps import steps_in_proportion
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import (
    Adopt,
    Combine,
    Effect,
    Evaluate,
    Note,
    OptimizerState,
    Publish,
    Send,
    SetTimer,
    Train,
)
from p2ptrain.protocol.limits import ABSOLUTE_NUMBER_MAX
from p2ptrain.protocol.types import OWN, PeerId, Ref, Seconds, short
from p2ptrain.strategies.gossip.averaging import ALONE, MINE, MIX
from p2ptrain.strategies.gossip.race import rule
from p2ptrain.strategies.gossip.race.rule import CANDIDATES, HEATS, Path
from p2ptrain.strategies.gossip.race.team import Entry, RaceRank, Team, mates_of

INITIAL, START, MEAN = ALONE, MINE, MIX
"""The race's first weights, the heat's, and a candidate's mean. Averaging reuses the slots."""

TAG = "race"
ENTRY = "race:entry"

TICK_S: Seconds = 1.0
GRACE_S: Seconds = 3.0
"""The wait for mates at the start. In a heat, it is added to the time of two candidates."""

JUDGED_BATCHES = 8
TOLERANCE = 0.1
"""As in `restart`."""

RESERVED_SHARE = 0.5
"""Of the steps that were left at its start. The race ends where it is rather than use them."""


class State(Enum):
    GATHERING = auto()
    TRYING = auto()
    WAITING = auto()
    CHECKING = auto()
    ENDED = auto()


class Racer:
    """Runs the heats. `path` has their leaders so far, and `own` the steps that this member has taken."""

    def __init__(self) -> None:
        self.state = State.GATHERING
        self.path: Path = ()
        self.own = Progress()
        self._team = Team()
        self._check = OfferCheck()
        self._entries: dict[Path, Entry] = {}
        self._deadline: Seconds = math.inf
        self._candidate: Path = ()
        self._began_step = 0
        self._reserved = 0.0
        self._snapshots = 0
        self._losses = (math.inf, math.inf)

    def start(self, ctx: Context, ready: inputs.TrainerReady, *, is_repeated: bool) -> list[Effect]:
        """Race from the present weights, which may come from a server, or again from the saved ones."""
        self.own.update(ready)
        self._deadline = ctx.now + GRACE_S
        self._reserved = RESERVED_SHARE * self.own.steps_left(ctx, 0)
        kept = [] if is_repeated else [copy_to(TAG, INITIAL, OWN)]
        return [*kept, copy_to(TAG, START, INITIAL), *self._tick(ctx)]

    def standing(self, ctx: Context) -> RaceRank:
        entries = tuple(self._entries.values()) if ctx.manifest.has_comparable_losses else ()
        return RaceRank(self.path, entries, self.state is State.ENDED)

    def describe(self) -> str:
        doing = {
            State.GATHERING: "looking for other members",
            State.TRYING: f"trying {rule.scale_of(self._candidate):.3g} times the given rate",
            State.WAITING: "waiting for the others' losses",
            State.CHECKING: "checking the leader's weights",
        }
        return f"heat {len(self.path) + 1} of {HEATS}, {doing.get(self.state)}"

    def on_standing(self, ctx: Context, sender: PeerId, race_rank: RaceRank) -> list[Effect]:
        greeting = [] if self._team.knows(sender) else [Send(sender, self.standing(ctx))]
        self._team.hear(ctx, sender, race_rank)
        return [*greeting, *self._go_on_if_idle(ctx)]

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        match event, self.state:
            case inputs.TimerFired(key=key), _ if key == TAG:
                return self._tick(ctx)
            case inputs.PeerDown(), _:
                return self._go_on_if_idle(ctx)
            case inputs.Trained() as trained, State.TRYING:
                self.own.update(trained)
                return self._end_early(ctx) or self._train(ctx)
            case inputs.Evaluated(tag=tag, losses=(before, after)), State.TRYING if tag == ENTRY:
                self._losses = before, after
                is_usable = abs(after - before) <= ABSOLUTE_NUMBER_MAX
                return [Publish(ENTRY, MEAN)] if is_usable else self._enter(ctx, Entry(self._candidate))
            case inputs.Published(tag=tag) as published, State.TRYING if tag == ENTRY:
                before, after = self._losses
                return self._enter(ctx, Entry(self._candidate, offer_of(published, after), after - before))
            case inputs.LearnFailed(tag=tag), State.TRYING if tag == ENTRY:
                return self._enter(ctx, Entry(self._candidate))
            case _:
                return self._check.handle(event) or []

    def _tick(self, ctx: Context) -> list[Effect]:
        return [SetTimer(TAG, TICK_S), *self._tell(ctx), *self._go_on_if_idle(ctx)]

    def _tell(self, ctx: Context) -> list[Effect]:
        """Send the standing to all mates. At first the neighbours get it too, since any may have a result."""
        peers = mates_of(ctx)
        if self.state is State.GATHERING:
            peers += filter(ctx.is_partner, ctx.membership.audience(ctx.now))
        return [Send(peer, self.standing(ctx)) for peer in dict.fromkeys(peers) if not ctx.paused]

    # -- what to do next ---------------------------------------------------------------------------

    def _go_on_if_idle(self, ctx: Context) -> list[Effect]:
        if ctx.paused or self.state not in (State.GATHERING, State.WAITING):
            return []
        if self.state is State.GATHERING and ctx.now < self._deadline:
            mates = mates_of(ctx)
            if not all(map(self._team.knows, mates)) or (ctx.expects_others() and not mates):
                return []
        return self._go_on(ctx)

    def _go_on(self, ctx: Context) -> list[Effect]:
        """Try this member's next candidate, wait for the others', or choose the heat's leader."""
        if ended := self._end_early(ctx):
            return ended
        entries: list[tuple[PeerId, Entry]] = []
        awaited: list[PeerId] = []
        for candidate in ((*self.path, number) for number in range(CANDIDATES)):
            owner = self._team.owner_of(ctx, candidate)
            if theirs := self._team.entry_of(owner, candidate):
                entries.append((owner, theirs))
            elif candidate in self._entries:
                entries.append((ctx.me, self._entries[candidate]))
            elif owner == ctx.me:
                return self._try(ctx, candidate)
            else:
                awaited.append(owner)
        return self._wait(ctx, awaited) if awaited else self._choose(ctx, entries)

    def _wait(self, ctx: Context, awaited: list[PeerId]) -> list[Effect]:
        # A fifth member has no candidate. It repeats one, which times its steps and keeps it level.
        if not any(one[:-1] == self.path for one in self._entries):
            return self._try(ctx, (*self.path, 0))
        if self.state is not State.WAITING:
            self.state = State.WAITING
            self._deadline = ctx.now + GRACE_S + 2 * self._heat_steps(ctx) * ctx.pacing.stats.step_s
        if ctx.now < self._deadline:
            return []
        for peer in awaited:
            self._team.drop(peer)
        return self._go_on(ctx)

    def _end_early(self, ctx: Context) -> list[Effect]:
        """End the race if others have its result, or if it has taken too much of the run."""
        result = self._team.result(ctx, is_new=not self.path)
        if result is not None:
            return self._end(result, "taken from other members")
        is_spent = self.own.steps_left(ctx, 1) <= self._reserved
        return self._end(self.path, "cut short") if is_spent else []

    def _end(self, result: Path, how: str) -> list[Effect]:
        self.state = State.ENDED
        self.path = result
        return [
            Note("race_ended", {"how": how, "lr_scale": rule.agreed_scale(result, ()), "step": self.own.step})
        ]

    # -- trying a candidate ------------------------------------------------------------------------

    def _heat_steps(self, ctx: Context) -> int:
        return rule.heat_steps(ctx.manifest, len(self.path))

    def _try(self, ctx: Context, candidate: Path) -> list[Effect]:
        self.state = State.TRYING
        self._candidate = candidate
        self._began_step = self.own.step
        self._snapshots = 0
        return [Adopt(TAG, START, OptimizerState.RESET, rule.scale_of(candidate)), *self._train(ctx)]

    def _train(self, ctx: Context) -> list[Effect]:
        """Train to the next snapshot, or evaluate the mean after the last. A pause can cut steps short."""
        due = rule.snapshot_steps(self._heat_steps(ctx))
        taken = self.own.step - self._began_step
        effects: list[Effect] = []
        while self._snapshots < len(due) and taken >= due[self._snapshots]:
            earlier = [(1.0, MEAN)] if self._snapshots else []
            effects.append(Combine(TAG, MEAN, ((1 / len(due), OWN), *earlier)))
            self._snapshots += 1
        if self._snapshots == len(due):
            return [*effects, _judge(ctx, ENTRY, MEAN)]
        train = Train(
            due[self._snapshots] - taken,
            discarded=self._began_step,
            is_proportional=steps_in_proportion(ctx.manifest) and ctx.expects_others(),
        )
        return [*effects, train]

    def _enter(self, ctx: Context, entry: Entry) -> list[Effect]:
        self._entries[entry.path] = entry
        fields = {"heat": len(entry.path), "lr_scale": rule.scale_of(entry.path)}
        note = Note("race_tried", fields | ({"loss": entry.offer.loss} if entry.offer else {}))
        return [note, *self._tell(ctx), *self._go_on(ctx)]

    # -- restarting from the leader ----------------------------------------------------------------

    def _choose(self, ctx: Context, entries: list[tuple[PeerId, Entry]]) -> list[Effect]:
        self.state = State.CHECKING
        gains = [(author, one) for author, one in entries if one.offer is not None and one.change < 0]
        if not gains:  # even the lowest rate was too high
            return self._restart_from(ctx, ctx.me, Entry((*self.path, 0)))
        author, leader = min(gains, key=lambda pair: pair[1].change)
        assert leader.offer is not None
        evaluate = _judge(ctx, TAG, leader.offer.blob)
        return self._check.begin(
            ctx, author, leader.offer, evaluate, partial(self._on_checked, ctx, author, leader)
        )

    def _on_checked(
        self, ctx: Context, author: PeerId, leader: Entry, event: inputs.Evaluated | None
    ) -> list[Effect]:
        assert leader.offer is not None
        if author == ctx.me:
            return self._restart_from(ctx, author, leader if event else Entry(leader.path))
        if event is not None:
            before, after = event.losses[0], event.losses[-1]
            if after <= claim_limit(before + leader.change, TOLERANCE, event.errors[-1]):
                return self._restart_from(ctx, author, leader)
        self._team.drop(author)
        reason = "its weights did not arrive" if event is None else "its loss is higher than it claimed"
        return [Note("race_refused", {"peer": short(author), "reason": reason}), *self._go_on(ctx)]

    def _restart_from(self, ctx: Context, author: PeerId, leader: Entry) -> list[Effect]:
        self.path = leader.path
        note = Note(
            "race_led", {"heat": len(self.path), "peer": short(author), "lr_scale": rule.scale_of(self.path)}
        )
        if len(self.path) == HEATS:
            return [note, *self._end(self.path, "complete")]
        taken = [copy_to(TAG, START, leader.offer.blob)] if leader.offer else []
        return [note, *taken, *self._tell(ctx), *self._go_on(ctx)]


def _judge(ctx: Context, tag: str, weights: Ref) -> Evaluate:
    return Evaluate(tag, (START, weights), examples_max=JUDGED_BATCHES * ctx.pacing.stats.batch)
