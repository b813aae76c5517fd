"""Spot-checks the members whose pieces this one has averaged. The verdicts decide credit and speeds.

A step changes all fragments, so the examples of one round show in a member's next piece of each. The judge
keeps those pieces, and only then draws an example. The member is not told. CREDIT.md has its limits.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import NamedTuple

from p2ptrain.membership.credit.standing import EXPECTED, Standing
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.inputs import SpotChecked
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import Span
from p2ptrain.protocol.spot_check import Claim, SpotCheck, Vouch, Work
from p2ptrain.protocol.types import PeerId, Seconds, remember, short
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, CheckedSpeeds, Record, Speed
from p2ptrain.strategies.diloco.rounds import ranges
from p2ptrain.strategies.diloco.rounds.ranges import Range, Ranges
from p2ptrain.strategies.diloco.state.member import Member

SHARE = 0.02
PASSED_SHARE = 0.005
"""Checks take this share of a judge's examples, and with their downloads at most this share of its time.
The second holds while every member passes, and so no credit is waiting. It is also the most per member."""

JUDGES = 7
"""A member is judged by this many aggregators, however large the swarm is. Three must agree."""

CLAIMS_MAX = 8
CONTROLS_MIN = 3
EXAMPLES_MIN = 8
"""The sizes of a check. With fewer examples in all, the spread of their scores is too uncertain."""

CYCLES_MAX = 16
CHECKS_PER_CYCLE = 4
"""The pause between checks grows by a cycle with every few, up to a limit, because each needs shards."""

PATIENCE_S: Seconds = 600.0
"""A check is given up if its shards take longer."""


AWAY_S: Seconds = 900.0
"""A member's speed is measured anew after such a gap."""


class Sighting(NamedTuple):
    """When a member's running total of examples was seen."""

    at: Seconds
    samples: int


class Delivery(NamedTuple):
    """A contribution that went into a mean: `examples` of a member's, up to its position `samples`.

    stretch: see `Contribution`.
    """

    update: Piece
    examples: int
    samples: int
    stretch: Range | None = None


@dataclass
class Case:
    """A check in preparation. `claims` holds each member's first position and count."""

    seed: int
    first_round: int
    claims: dict[PeerId, tuple[int, int]]
    slices: list[tuple[int, Span]] = field(default_factory=list)
    pieces: list[dict[PeerId, Piece]] = field(default_factory=list)
    asked_at: Seconds | None = None
    is_asking: bool = False

    @property
    def controls(self) -> int:
        return max(CONTROLS_MIN, EXAMPLES_MIN - len(self.claims))


class Judge:
    """One member's checks. It does nothing unless its trainer `can_check`."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._ctx = member.ctx
        self._out = member.out
        self._standings: dict[PeerId, Standing] = {}
        self._checked: dict[PeerId, int] = {}
        self._claimed: dict[PeerId, tuple[int, Ranges]] = {}
        self._seen: dict[PeerId, tuple[Sighting, Sighting]] = {}
        self._speeds: dict[PeerId, float] = {}
        self._leader: PeerId | None = None
        self._case: Case | None = None
        self._checks = self._rounds_left = self._due_samples = 0
        self._due_at: Seconds = 0.0

    def on_mean(self, record: Record, span: Span, used: Mapping[PeerId, Delivery]) -> None:
        """Note what went into this member's mean for a round."""
        ctx = self._ctx
        member = self._member
        if not member.can_check:
            return
        if member.pass_examples:
            used = {peer: one._replace(examples=self._unclaimed(peer, one)) for peer, one in used.items()}
        ring = sorted(one.aggregator for one in record.slices)
        used = {
            peer: one
            for peer, one in used.items()
            if _is_judge(ctx.me, peer, ring) and _is_possible(one.samples, ctx.manifest)
        }
        if record.leader != self._leader:
            self._leader = record.leader
            self._tell(list(self._speeds))
        self._time(used)
        claims = self._claims(used)
        self._vouch(claims)
        self._rounds_left -= 1
        is_due = (
            self._rounds_left <= 0 and member.work.samples >= self._due_samples and ctx.now >= self._due_at
        )
        if self._case is None and claims and is_due:
            chosen = sorted(claims, key=lambda peer: self._checked.get(peer, 0))[:CLAIMS_MAX]
            self._case = Case(ctx.rng.getrandbits(62), record.round, {peer: claims[peer] for peer in chosen})
        if self._case is not None:
            self._prepare(self._case, record.round, span, used)

    def _time(self, used: Mapping[PeerId, Delivery]) -> None:
        """Keep each member's first and last sighting, between which its speed is measured."""
        for peer, one in used.items():
            new = Sighting(self._ctx.now, one.samples)
            first, last = self._seen.get(peer, (new, new))
            is_steady = new.at - last.at < AWAY_S and new.samples >= last.samples
            remember(self._seen, peer, (first if is_steady else new, new), 2 * MEMBERS_MAX)

    def _tell(self, peers: Iterable[PeerId]) -> None:
        speeds = tuple(Speed(peer, self._speeds[peer]) for peer in peers if peer in self._speeds)
        if speeds and self._leader is not None:
            self._out.send(self._leader, CheckedSpeeds(speeds))

    def _measure(self, peer: PeerId, score: float) -> None:
        """Believe the speed of a member that passes, if this very check bears it out."""
        first, last = self._seen.get(peer, (None, None))
        if not self._standings[peer].passes:
            remember(self._speeds, peer, 0.0, MEMBERS_MAX)
        elif first and last and last.at > first.at and score >= EXPECTED:
            speed = (last.samples - first.samples) / (last.at - first.at)
            remember(self._speeds, peer, min(speed, 1e12), MEMBERS_MAX)
            self._seen[peer] = last, last

    def _unclaimed(self, peer: PeerId, one: Delivery) -> int:
        """Return how many of a delivery's last examples nobody has claimed before, and note them.

        A member that may jump could name another's examples, and send what the means have learnt from them.
        Of two, the one that has jumped later yields, so that nobody can take credit away by jumping ahead.
        """
        member = self._member
        began, end = one.stretch or (0, 0)
        passes = 1 + 2 * member.history.tip.work // member.pass_examples
        if end > passes * member.pass_examples:  # a later pass has the same text at new positions
            return 0
        began_before, own = self._claimed.get(peer, (began, ()))
        if began != began_before:
            del self._claimed[peer]  # it is ordered by the members' last jumps
        earlier = takewhile(peer.__ne__, self._claimed)
        taken = [*own, *(some for other in earlier for some in self._claimed[other][1])]
        begin = max(began, end - one.examples, *(stop for start, stop in taken if start < end))
        self._claimed[peer] = began, ranges.union([*own, (begin, end)])
        if len(self._claimed) > 2 * MEMBERS_MAX:
            del self._claimed[next(iter(self._claimed))]
        return max(0, end - begin)

    def _claims(self, used: Mapping[PeerId, Delivery]) -> dict[PeerId, tuple[int, int]]:
        claims = {}
        for peer, one in used.items():
            standing = self._standings.get(peer) or Standing(one.samples)
            remember(self._standings, peer, standing, 2 * MEMBERS_MAX)
            if count := standing.claim(one.samples, one.examples):
                end = one.stretch[1] if one.stretch and self._member.pass_examples else one.samples
                claims[peer] = end - count, count
        return claims

    def _vouch(self, peers: Iterable[PeerId]) -> None:
        known = ((peer, self._standings[peer]) for peer in peers if peer in self._standings)
        if work := tuple(Work(peer, standing.take_passed(), standing.waiting) for peer, standing in known):
            self._out.add(Vouch(work))

    def _prepare(self, case: Case, number: int, span: Span, used: Mapping[PeerId, Delivery]) -> None:
        """Collect a cycle of pieces. Then ask the trainer in every round, until it has the shards."""
        member = self._member
        turn = number - case.first_round
        if case.asked_at is None and 0 <= turn < member.fragments:
            case.slices.append((number % member.fragments, span))
            case.pieces.append({peer: one.update for peer, one in used.items() if peer in case.claims})
        held = [piece for pieces in case.pieces for piece in pieces.values()]
        for piece in filter(member.pieces.holds, held):
            member.pieces.keep(piece.blob, member.proof_rounds)
        # Rounds overlap, so one may come a little late. One from far back belongs to another history.
        if case.is_asking or (abs(turn) < member.fragments - 1 and len(case.slices) < member.fragments):
            return None
        case.asked_at = self._ctx.now if case.asked_at is None else case.asked_at
        if self._ctx.now - case.asked_at > PATIENCE_S or not all(map(member.pieces.holds, held)):
            return self._close(case, 0.0)
        claims = tuple(
            Claim(peer, *claim, tuple(one[peer].blob if peer in one else None for one in case.pieces))
            for peer, claim in case.claims.items()
        )
        case.is_asking = True
        effect = SpotCheck("", case.seed, member.fragments, tuple(case.slices), claims, case.controls)
        return self._out.ask(effect, SpotChecked, partial(self._on_checked, case))

    def _on_checked(self, case: Case, reply: SpotChecked | None) -> None:
        case.is_asking = False
        if reply is None:
            return self._close(case, 0.0)
        if reply.is_waiting:
            return None
        scores = []
        for (peer, (_, count)), score in zip(case.claims.items(), reply.scores, strict=True):
            if score is not None and peer in self._standings:
                self._standings[peer].judge(score, count)
                self._measure(peer, score)
                scores.append(f"{short(peer)} {score:.1f}")
        self._out.add(Note("spot_checked", {"scores": ", ".join(scores)}))
        self._vouch(case.claims)
        self._tell(case.claims)
        return self._close(case, reply.seconds)

    def _close(self, case: Case, seconds: Seconds) -> None:
        """Schedule the next check, at a time that members cannot foresee."""
        member = self._member
        chance = self._ctx.rng.uniform(0.5, 1.5)
        self._case = None
        self._checks += 1
        for peer in case.claims:
            remember(self._checked, peer, self._checks, 2 * MEMBERS_MAX)
        self._rounds_left = round(
            chance * member.fragments * min(CYCLES_MAX, self._checks // CHECKS_PER_CYCLE)
        )
        present = [one for peer, one in self._standings.items() if self._ctx.is_available(peer)]
        share = (
            PASSED_SHARE if all(one.passes for one in present) else min(SHARE, PASSED_SHARE * len(present))
        )
        self._due_samples = member.work.samples + round(chance * (len(case.claims) + case.controls) / share)
        self._due_at = self._ctx.now + (0.5 + chance) * seconds / share


def _is_possible(samples: int, manifest: Manifest) -> bool:
    """Refuse a position beyond the whole goal, from where a member could copy the one that starts there."""
    return not manifest.swarm_steps or samples * manifest.example_tokens <= manifest.tokens


def _is_judge(me: PeerId, peer: PeerId, ring: Sequence[PeerId]) -> bool:
    """Return whether `me` is among the aggregators that follow a member in the order of ids."""
    after = [one for one in ring if one > peer] + [one for one in ring if one < peer]
    return me in after[:JUDGES]
