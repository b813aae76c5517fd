"""Spot-checks the members whose pieces have come to this one. One verdict decides standing, speed and credit.

Examples are drawn only once the pieces are here, and the member is not told. A check takes about as long as
a step, so a verdict needs several. Each also scores the judge's own update: if that fails, the judge is
*blind*, and fails nobody. STANDING.md has the limits.
"""

import math
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import fmean
from typing import NamedTuple

from p2ptrain.membership.credit.passing import CLEAR, EXAMPLES, FAINT_MAX, Passing, is_reassuring
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.full_members import SLOW
from p2ptrain.protocol.inputs import SpotChecked
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.shared_effects import Span
from p2ptrain.protocol.spot_check import Claim, SpotCheck, Vouch, Work
from p2ptrain.protocol.types import PeerId, Seconds, remember, short
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, Record, SpotVerdict, SpotVerdicts
from p2ptrain.strategies.diloco.rounds.sightings import Delivery, Seen, Sightings
from p2ptrain.strategies.diloco.state.member import Member
from p2ptrain.strategies.diloco.state.standings import WAIT_CYCLES

SHARE = 0.005
"""Routine checks take this share of a judge's examples, and with their downloads at most this share of its
time."""

URGENT_SHARE = 0.05
URGENT_MAX = 2048
"""Checks that somebody waits for take half of the time, up to so many gradients. Those come back at this
share of the judge's examples, so that a stream of new identities cannot keep it from training."""

JUDGES = 7
"""A member is judged by this many aggregators, and by trusted and invited ones. Credit needs three."""

FIRST_JUDGES = 3
"""So many aggregators with standing judge a member that waits. If it still does a cycle later, all do."""

VOTERS_MAX = 13
"""Beside more members with standing, visitors do not try to raise another to it. Most would have to."""

RECHECK_CYCLES = 2
"""A member waits for its doubt to be settled for so many cycles, and the time of as many verdicts."""

CLAIMS_MAX = 5
DEADLINE_SHARE = 0.25
"""A check has up to so many claims beside the judge's own, and holds its update back for this long."""

SIGHT = 4
"""A judge is blind by the mean of so many of its own scores."""

CYCLES_MAX = 4
CHECKS_PER_CYCLE = 8
"""The pause between routine checks grows by a cycle with every few, up to a limit: each needs shards."""

VERDICT_GRADIENTS = 4 * EXAMPLES
RUN_SHARE = 0.05
"""Members wait for so many gradients, with the controls, if their work keeps or they lose little by it."""

PATIENCE_S: Seconds = 600.0
ASK_AGAIN_S: Seconds = 1.0
"""A check is repeated until its shards are here, or is given up."""

AWAY_S: Seconds = 900.0
"""A member's speed is measured anew after such a gap."""


@dataclass
class Case:
    """What a judge knows of one member. Rounds are counted as the judge has seen them.

    first, last: the times and running totals of examples between which its speed is measured.
    drawn: the examples that were drawn since the last round. A small update has few different ones.
    """

    passing: Passing
    came: int
    first: tuple[Seconds, int]
    last: tuple[Seconds, int]
    verdict: SpotVerdict | None = None
    judged: int = 0
    checked: int = 0
    drawn: int = 0
    is_left_out: bool = False


class Check(NamedTuple):
    """A request to the trainer. Its claims are of the round that was `seen`."""

    effect: SpotCheck
    seen: Seen
    began: Seconds
    is_urgent: bool


class Judge:
    """One member's checks. It does nothing unless its trainer `can_check`."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._ctx = member.ctx
        self._out = member.out
        self._sightings = Sightings(member)
        self._cases: dict[PeerId, Case] = {}
        self._record: Record | None = None
        self._sight: deque[float] = deque(maxlen=SIGHT)
        self._own_size = 0
        self._is_asking = False
        self._rounds = self._told = self._without_slice = self._checks = 0
        self._blind_since = self._looked = 0
        self._due_round = self._due_samples = self._spent_samples = 0
        self._due_at = self._free_at = 0.0
        self._suspects: dict[PeerId, tuple[int, float]] = {}  # the examples scored since, and their sum
        self._doubted_until = 0.0
        self._waiting_since: dict[PeerId, int] = {}
        member.judges = member.can_check

    @property
    def _is_blind(self) -> bool:
        return len(self._sight) == SIGHT and fmean(self._sight) < CLEAR

    @property
    def _verdict_s(self) -> Seconds:
        return VERDICT_GRADIENTS * self._member.work.step_s / self._member.work.batch

    def doubt(self, peers: Collection[PeerId], record: Record) -> None:
        """Check these members again, as soon as they are in a round."""
        cycle_s = self._member.fragments * record.round_s
        self._doubted_until = self._ctx.now + RECHECK_CYCLES * (cycle_s + self._verdict_s)
        self._suspects = dict.fromkeys(peers, (0, 0.0))

    @property
    def is_rechecking(self) -> bool:
        """Whether a verdict on a doubted member may yet come, here or from other judges."""
        weighed = self._record.weighed if self._record else ()
        is_open = any(map(self._ctx.is_available, self._suspects)) or any(
            case.passing.passes is False and peer in weighed for peer, case in self._cases.items()
        )
        return is_open and self._ctx.now < self._doubted_until and not self._is_blind

    def on_record(self, record: Record, *, has_slice: bool) -> None:
        """Repeat the verdicts in every cycle and to a new leader, and say whether anybody should wait."""
        member = self._member
        before, self._record = self._record, record
        self._rounds += 1
        waiting = record.named_by(record.waiting)
        self._waiting_since = {peer: self._waiting_since.get(peer, self._rounds) for peer in waiting}
        for peer in record.named_by(record.failing):
            self._suspects.pop(peer, None)
        is_new = before is None or before.leader != record.leader
        if is_new or len(self._deciders(record)) > 1 or self._rounds - self._told >= member.fragments:
            self._told = self._rounds
            self._tell(record.members)
        is_passed_over = record.slices and self._ctx.me in record.weighed and not has_slice
        self._without_slice = self._without_slice + 1 if is_passed_over else 0
        is_idle = self._without_slice > 2 * member.fragments
        member.judges = member.can_check and not (self._is_blind or self._is_slow(record) or is_idle)

    def _is_slow(self, record: Record) -> bool:
        """Return whether verdicts take so long here that those who wait for them would lose much work.

        All the plan's people may come at once. Checks get half of a judge's time, and a verdict adds a judge.
        """
        member, plan = self._member, self._ctx.manifest.plan
        people = plan.people if plan and plan.people and member.goal_work else 1
        run_s = member.goal / people * member.work.step_s or math.inf
        patience_s = max(WAIT_CYCLES * member.fragments * record.round_s, min(PATIENCE_S, RUN_SHARE * run_s))
        return self._verdict_s * max(1.0, 2 * math.log2(people)) > patience_s

    def on_mean(
        self,
        record: Record,
        span: Span,
        arrived: Mapping[PeerId, Delivery],
        left_out: Collection[PeerId] = (),
    ) -> None:
        """Note what has come for this member's slice of a round, and whose direction its mean has refused."""
        ctx = self._ctx
        if not self._member.can_check:
            return
        ring = sorted(one.aggregator for one in record.slices)
        open_cases = self._open_cases(record, ring)
        judged = [
            peer
            for peer, one in arrived.items()
            if _is_possible(one.samples, ctx.manifest)
            and (peer == ctx.me or peer in open_cases or ctx.me in _following(peer, ring)[:JUDGES])
        ]
        seen = self._sightings.add(record.round, span, arrived, dict.fromkeys(judged))
        for peer, one in seen.sightings.items():
            self._open(peer, one.delivery.samples)
            self._cases[peer].is_left_out = peer in left_out
        self._vouch([peer for peer in seen.sightings if self._claim(peer, seen)])
        self._go_on()

    def _open_cases(self, record: Record, ring: Sequence[PeerId]) -> Collection[PeerId]:
        """Return the visitors that need this member's verdict, wherever they are in the ring."""
        me, standing = self._ctx.me, dict.fromkeys(record.with_standing)
        if not self._ctx.shared_state.brief.is_visitor(me):
            return dict.fromkeys(filter(self._member.is_visitor, record.members))
        if me not in standing:
            return ()
        if self._gives_standing(record):
            return self._suspects | dict.fromkeys(record.named_by(record.unproven))
        ring = [one for one in ring if one in standing]
        return self._suspects | {
            peer: None
            for peer, since in self._waiting_since.items()
            if self._rounds - since > self._member.fragments or me in _following(peer, ring)[:FIRST_JUDGES]
        }

    def _gives_standing(self, record: Record) -> bool:
        """Return whether members without standing need this judge's verdict for it."""
        rank, voters = self._member.rank, record.with_standing
        return bool(rank(self._ctx.me)) or (len(voters) <= VOTERS_MAX and not any(map(rank, voters)))

    def _open(self, peer: PeerId, samples: int) -> None:
        now = self._ctx.now, samples
        case = self._cases.get(peer) or Case(Passing(samples), self._rounds, now, now)
        if now[0] - case.last[0] >= AWAY_S or samples < case.last[1]:
            case.first, case.came = now, self._rounds
        case.last, case.drawn = now, 0
        remember(self._cases, peer, case, 2 * MEMBERS_MAX)

    def _claim(self, peer: PeerId, seen: Seen) -> int:
        one = seen.sightings[peer]
        return self._cases[peer].passing.claim(one.delivery.samples, one.new)

    def _vouch(self, peers: Iterable[PeerId]) -> None:
        known = ((peer, self._cases[peer].passing) for peer in peers if peer != self._ctx.me)
        if work := tuple(Work(peer, passing.take_passed(), passing.waiting) for peer, passing in known):
            self._out.add(Vouch(work))

    def _tell(self, peers: Iterable[PeerId]) -> None:
        found = (
            self._cases[peer].verdict
            for peer in filter(self._member.is_visitor, peers)
            if peer in self._cases
        )
        verdicts = tuple(one for one in found if one and (one.passes or not self._is_blind))
        for decider in self._deciders(self._record) if self._record and verdicts else ():
            self._out.send(decider, SpotVerdicts(verdicts))

    def _deciders(self, record: Record) -> list[PeerId]:
        """Return the leader, and any trusted member that is about to take over and will not take its word."""
        member = self._member
        trusted = () if member.rank(record.leader) else self._ctx.shared_state.brief.trusted
        return [record.leader, *filter(member.is_present, trusted)]

    # -- whom to check, and when -------------------------------------------------------------------------

    def _size(self, peer: PeerId) -> int:
        return self._sightings.window[0].sightings[peer].delivery.examples

    def _claims(self) -> dict[PeerId, Claim]:
        """Return what can be checked. A member's first updates are small, and too easy to pass with."""
        found, own = {}, self._sightings.window[0].sightings.get(self._ctx.me)
        for peer in self._sightings.window[0].sightings:
            case, claim = self._cases.get(peer), self._sightings.claim(peer)
            if case is None or claim is None or (case.drawn >= claim.count and peer != self._ctx.me):
                continue
            is_grown = own is not None and self._size(peer) >= SLOW * own.delivery.examples
            if is_grown or self._rounds - case.came >= self._member.fragments:
                found[peer] = claim
        return found

    def _is_urgent(self, peer: PeerId, awaited: Collection[PeerId]) -> bool:
        """Return whether a member waits for this judge, or may have its standing without right."""
        case = self._cases[peer]
        passing = case.passing
        if not self._member.is_visitor(peer):
            return False
        if passing.failures == 1 and self._rounds - case.judged >= self._member.fragments:
            return True  # it may have been a mistake
        if passing.passes is False or (passing.passes is None and self._member.standings.has_failed(peer)):
            return passing.is_promising
        if peer in self._suspects:
            return True
        if passing.passes is None and peer in awaited:
            return True
        return passing.is_doubtful or 0 < FAINT_MAX * passing.size < self._size(peer)

    def _may_hurry(self, record: Record) -> bool:
        member = self._member
        if (
            self._ctx.me not in record.with_standing
            or member.work.samples < self._spent_samples - URGENT_MAX / URGENT_SHARE
        ):
            return False
        # A blind judge looks again ever more rarely.
        return not self._is_blind or 2 * (self._rounds - self._looked) > self._rounds - self._blind_since

    def _go_on(self) -> None:
        ctx, member, record = self._ctx, self._member, self._record
        if record is None or self._is_asking or ctx.now < self._free_at or ctx.paused or record.final:
            return
        is_due = self._rounds >= self._due_round and member.work.samples >= self._due_samples
        is_due &= ctx.now >= self._due_at
        if not (is_due or self._may_hurry(record)):
            return
        claims = self._claims()
        own = claims.pop(ctx.me, None)
        weighed = dict.fromkeys(record.weighed)
        awaited = dict.fromkeys(
            record.named_by(record.unproven if self._gives_standing(record) else record.waiting)
        )
        hurried = claims if self._may_hurry(record) else ()
        urgent = [peer for peer in hurried if self._is_urgent(peer, awaited)]
        urgent.sort(key=lambda peer: self._turn(peer, is_weighed=peer in weighed))
        routine = sorted(claims, key=lambda peer: self._cases[peer].checked) if is_due else []
        room = self._room(record)
        if chosen := [claims[peer] for peer in urgent[: max(2, room)] or routine[:room]]:
            is_sure = (
                len(self._sight) == SIGHT
                and min(self._sight) >= CLEAR
                and self._rounds - self._looked < member.fragments
            )
            self._begin(chosen if own is None or is_sure else [*chosen, own], is_urgent=bool(urgent))
        elif own and record.waiting and len(self._sight) < SIGHT and max(self._sight, default=0.0) < CLEAR:
            # A newcomer's claims take up to half a cycle. It should not wait so long for a blind judge.
            self._begin([own], is_urgent=True)

    def _turn(self, peer: PeerId, *, is_weighed: bool) -> tuple[bool, bool, int, bool, PeerId]:
        """Return a key that sorts the urgent checks.

        Doubtful members that count come first, and of those that wait the promising ones. Among those that
        came in one cycle, each judge begins with another.
        """
        case = self._cases[peer]
        looks_bad = case.is_left_out or case.passing.passes is False or case.passing.is_doubtful
        is_late = (looks_bad or peer in self._suspects) != is_weighed
        came = case.came // self._member.fragments
        return is_late, looks_bad != is_weighed, came, peer < self._ctx.me, peer

    @property
    def _examples(self) -> int:
        """Of each claim in a check. It has twice as many controls."""
        return min(max(self._member.work.batch // 8, 2), 4)

    def _room(self, record: Record) -> int:
        """Return how many claims fit into a check that does not make this member late for a round."""
        work = self._member.work
        gradients = DEADLINE_SHARE * record.deadline_s * work.batch / work.step_s if work.step_s else 0.0
        return max(0, min(int(gradients / self._examples) - 3, CLAIMS_MAX))

    def _begin(self, claims: list[Claim], *, is_urgent: bool) -> None:
        member, window = self._member, self._sightings.window
        examples = self._examples
        slices = tuple((one.round % member.fragments, one.span) for one in window)
        effect = SpotCheck(
            "", self._ctx.rng.getrandbits(62), member.fragments, slices, tuple(claims), 2 * examples, examples
        )
        self._checks += 1
        self._looked = self._rounds if claims[-1].peer == self._ctx.me else self._looked
        for claim in claims:
            self._cases[claim.peer].drawn += examples
            self._cases[claim.peer].checked = self._checks
        self._is_asking = True
        self._ask(Check(effect, window[0], self._ctx.now, is_urgent))

    def _ask(self, check: Check) -> None:
        member = self._member
        blobs = [blob for claim in check.effect.claims for blob in claim.pieces if blob]
        if not member.pieces.keep_held(blobs, member.proof_rounds):
            return self._close(check, 0.0)
        return self._out.ask(check.effect, SpotChecked, partial(self._on_checked, check))

    def _close(self, check: Check, seconds: Seconds) -> None:
        """Schedule the next check, at a time that members cannot foresee."""
        ctx, member = self._ctx, self._member
        gradients, samples = check.effect.gradients, member.work.samples
        chance = ctx.rng.uniform(0.5, 1.5)
        self._is_asking = False
        if check.is_urgent:
            self._spent_samples = max(self._spent_samples, samples) + round(gradients / URGENT_SHARE)
        here = [case for peer, case in self._cases.items() if peer != ctx.me and ctx.is_available(peer)]
        has_unjudged = any(case.verdict is None for case in here) and not self._is_blind
        cycles = 0 if has_unjudged else min(CYCLES_MAX, self._checks // CHECKS_PER_CYCLE)
        self._due_round = self._rounds + round(chance * cycles * member.fragments)
        self._due_samples = samples + round(chance * gradients / SHARE)
        self._due_at = ctx.now + (0.5 + chance) * seconds / SHARE
        # The steps in between also lead on to other controls.
        pause_s = member.work.step_s * math.ceil(gradients / member.work.batch)
        self._free_at = ctx.now + pause_s
        self._out.after("judge", pause_s + 1e-3, self._go_on)

    # -- the verdict -------------------------------------------------------------------------------------

    def _on_checked(self, check: Check, reply: SpotChecked | None) -> None:
        if reply is not None and reply.is_waiting and self._ctx.now - check.began < PATIENCE_S:
            return self._out.after("judge", ASK_AGAIN_S, partial(self._ask, check))
        claims = check.effect.claims
        if reply is None or reply.is_waiting:
            self._see(0.0)
            return self._close(check, 0.0)
        scores = {one.peer: it for one, it in zip(claims, reply.scores, strict=True) if it is not None}
        if (own := scores.pop(self._ctx.me, None)) is not None:
            self._own_size = check.seen.sightings[self._ctx.me].delivery.examples
            # Without the others' shards it sees nothing either.
            self._see(own if scores or len(claims) == 1 else 0.0)
        elif claims[-1].peer == self._ctx.me:  # the loss reaches none of the values that were compared
            for _ in range(1 if self._sight else SIGHT):  # nobody waits while it finds that out again
                self._see(0.0)
        judged = [
            one.peer for one in claims if one.peer in scores and self._judge(check, one, scores[one.peer])
        ]
        named = {short(peer): score for peer, score in scores.items()} | ({} if own is None else {"own": own})
        said = ", ".join(f"{name} {score:.1f}" for name, score in named.items())
        self._out.add(Note("spot_checked", {"scores": said}))
        self._vouch(judged)
        self._tell(judged)
        return self._close(check, reply.seconds)

    def _see(self, score: float) -> None:
        if not self._is_blind:
            self._blind_since = self._rounds
        self._sight.append(score)

    def _judge(self, check: Check, claim: Claim, score: float) -> bool:
        """Book a score, and return whether that gives a verdict."""
        case, sighting = self._cases.get(claim.peer), check.seen.sightings[claim.peer]
        own = (fmean(self._sight), self._own_size) if self._own_size and self._sight else None
        size = sighting.delivery.examples
        examples = min(claim.count, check.effect.examples)
        self._hear_suspect(claim.peer, examples, score)
        if case is None or not case.passing.judge(score, examples, size, own):
            return False
        (began, first), (ended, last) = case.first, case.last
        passes = bool(case.passing.passes)
        speed = case.verdict.examples_per_s if case.verdict else 0.0
        if ended > began:
            speed, case.first = min((last - first) / (ended - began), 1e12), case.last
        planned = self._record.planned if self._record else 0
        is_full = passes and case.passing.size >= SLOW * min(
            filter(None, (self._own_size, planned)), default=0
        )
        case.verdict = SpotVerdict(claim.peer, passes, is_full, speed if passes else 0.0)
        case.judged = self._rounds
        self._suspects.pop(claim.peer, None)
        return True

    def _hear_suspect(self, peer: PeerId, examples: int, score: float) -> None:
        """Drop a doubt before a verdict. Until then, training would hide damage that a rollback undoes."""
        if peer in self._suspects:
            count, total = self._suspects[peer]
            self._suspects[peer] = count + examples, total + examples * score
            if is_reassuring(*self._suspects[peer]):
                del self._suspects[peer]


def _is_possible(samples: int, manifest: Manifest) -> bool:
    """Refuse a position beyond the whole goal, from where a member could copy the one that starts there."""
    return not manifest.swarm_steps or samples * manifest.example_tokens <= manifest.tokens


def _following(peer: PeerId, ring: Sequence[PeerId]) -> list[PeerId]:
    """Return the others of a ring of sorted ids, in the order in which they follow a member."""
    return [one for one in ring if one > peer] + [one for one in ring if one < peer]
