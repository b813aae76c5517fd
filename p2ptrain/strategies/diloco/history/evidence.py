"""Decides how far a member believes the work of a history that it cannot replay.

Anybody can copy the swarm's weights and claim more work for them. So the claim must be borne out by
trust, by witnesses or by the time that has passed. Otherwise the weights must show it by a lower loss.
A claim that is not borne out is *unproven*. Its holders are then called over, and come if the caller is
trusted or has more members, and its loss is about as low. So one side always gives way.
UNTRUSTED.md says what a liar can still gain.
"""

import math
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from p2ptrain.coordination.claims import claim_limit
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.history import checks, limits
from p2ptrain.strategies.diloco.messages import SnapshotOffer
from p2ptrain.strategies.diloco.state.ancestry import Label
from p2ptrain.strategies.diloco.state.member import Member

TOLERANCE = 0.02
"""An untrusted snapshot's loss may be above the member's by this share, and by the evaluation's noise."""

APART_MAX_S: Seconds = 2 * 86_400.0
GROWTH_MAX = 1.25
"""Another branch is believed for the time that it had, within these bounds. More work shows in the loss."""

GAIN_MIN = 0.002
GAIN_PER_E_FOLD = 0.01
"""With no other evidence, it must be lower by these shares. A language model gains several times the second
for each factor e in its tokens (Hoffmann 2022, arXiv 2203.15556)."""

WITNESSED_SHARE = 0.9
"""A witness has signed for at least this share of the work. Its claim can be a few rounds old."""

BYTES_PER_VALUE_MAX = 8
"""A part takes 6 at most, and a head."""


class Evidence(Enum):
    """Why a claim is believed."""

    TRUSTED = auto()
    """It is a trusted member's."""
    OVERRULED = auto()
    """A trusted member has refused this member's history, and offers its own, with any work."""
    WITNESSED = auto()
    """As many members have signed for it as train with this one, and at least two."""
    PLAUSIBLE = auto()
    """There was time for the work, or one untrusted member claims at most twice as much as another."""
    TIMELY = auto()
    """There was time for the work, but it is far more than the member's. A lower loss must show it."""
    CALLED = auto()
    """Its holder has called the member over. It is taken, with any work, if its loss is about as low."""
    NONE = auto()
    COMPARISON = auto()
    """Its work does not matter. It is taken if the member's own weights are spoilt beside it."""


class Votes(NamedTuple):
    """The voters that have signed for an offer, and those that train with this member."""

    theirs: int
    ours: int


def label_of(offer: SnapshotOffer) -> Label:
    return Label(offer.position, offer.terms, offer.parameters)


def is_possible(member: Member, offer: SnapshotOffer) -> bool:
    """Return whether an offer could be of this swarm's model at all."""
    position = offer.position
    plan = member.ctx.manifest.plan
    if not member.serves and offer.parameters != member.parameters:
        return False
    if member.serves and plan and offer.parameters > 2 * plan.parameters:
        return False
    if len(offer.parts) != member.fragments_for(offer.parameters) or not (offer.terms and position.digest):
        return False
    sizes = [one.size_bytes / BYTES_PER_VALUE_MAX for one in offer.parts]
    if sum(sizes) > offer.parameters + 64 or max(sizes) > 2 * offer.parameters / len(sizes) + 64:
        return False
    is_in_range = not limits.is_invented(position.round, position.work, 1 if member.serves else 2)
    is_in_range &= position.surplus <= (position.work if plan and plan.dates else 0)
    return is_in_range and not checks.ends_early(member, position.ended, position.progress)


def witnesses(
    member: Member, sender: PeerId, offer: SnapshotOffer, claims: Sequence[checks.SignedClaim], own: int
) -> list[PeerId]:
    """Return the members that have signed for about the work of an offer, and for more than `own`."""
    ctx = member.ctx
    signers = {sender: None}
    for one in claims:
        is_enough = one.message.work > own and one.message.work >= WITNESSED_SHARE * offer.position.work
        if is_enough and ctx.membership.trusts(one.sender, ctx.now):
            signers[one.sender] = None
    return list(signers)


def needed_s(member: Member, offer: SnapshotOffer, signers: int) -> Seconds:
    """Return the time that the further work of an offer takes at the speed limit."""
    return max(0, offer.position.work - member.history.tip.work) / signers / limits.speed_limit(member)


def had_time_apart(member: Member, sender: PeerId, offer: SnapshotOffer, signers: int) -> bool:
    """Return whether an offer is of another branch that had time for its further work while they were apart.

    Time that one branch has been believed for is used up, so repeating the claim gains nothing.
    """
    if label_of(offer).descends_from(member.label):
        return False
    apart_s = member.ctx.now - member.rounds.together.get(sender, -math.inf)
    unused_s = member.unix_time - member.believed_until
    return needed_s(member, offer, signers) <= min(apart_s, unused_s, APART_MAX_S)


def is_near(member: Member, offer: SnapshotOffer) -> bool:
    """Return whether an offer has so little more work that its loss need not show it."""
    return offer.position.work <= GROWTH_MAX * member.campaign_work


def use_time(member: Member, sender: PeerId, offer: SnapshotOffer, signers: int) -> None:
    """Account for the work of a snapshot that is being taken."""
    seconds = needed_s(member, offer, signers)
    if had_time_apart(member, sender, offer, signers):  # the records since it still need their time
        member.believed_until = max(member.believed_until, member.unix_time - APART_MAX_S) + seconds
    elif seconds <= limits.unused_s(member) + limits.SLACK_S:
        limits.use_time(member, seconds, is_current=False)


def evidence_for(
    member: Member,
    sender: PeerId,
    offer: SnapshotOffer,
    signers: int,
    company: int,
    votes: Votes,
    *,
    is_at_tip: bool,
) -> Evidence:
    """Judge an untrusted member's offer. `company` counts those that have lately been in rounds here.

    `is_at_tip` says that the member's history still grows here, so that nobody else can have a descendant.
    """
    had_time = needed_s(member, offer, signers) <= limits.unused_s(member) + limits.SLACK_S
    if not member.has_weights or (not member.campaign_work and not member.serves):
        return Evidence.PLAUSIBLE  # there is nothing to lose
    is_timely = had_time_apart(member, sender, offer, signers)
    is_other_branch = is_timely and is_near(member, offer)
    if member.serves:
        return Evidence.PLAUSIBLE if (had_time or is_other_branch) and not company else Evidence.NONE
    is_untrusted = not member.rank(member.ctx.me)
    if is_untrusted and votes.theirs >= max(2, votes.ours):
        return Evidence.WITNESSED
    is_descendant = label_of(offer).descends_from(member.label) and not is_at_tip
    if had_time and is_descendant and (signers > 1 or not member.has_stake):
        return Evidence.PLAUSIBLE
    if is_untrusted and company <= 1 and (is_timely or offer.position.work <= 2 * member.campaign_work):
        return Evidence.PLAUSIBLE
    if is_other_branch:
        return Evidence.PLAUSIBLE
    return Evidence.TIMELY if is_timely else Evidence.NONE


def least_gain(growth: float) -> float:
    """Return the share by which so many times the work must lower the loss, if nothing else bears it out."""
    return GAIN_MIN + GAIN_PER_E_FOLD * math.log(max(growth, 1.0))


def loss_limit(evidence: Evidence, own: Sequence[float], error: float, growth: float) -> float:
    """Return the highest loss with which a snapshot that is not spoilt bears its work out.

    Args:
        evidence: why its work is believed.
        own: the losses of the member's weights.
        error: their standard error.
        growth: its work, as a multiple of the member's.
    """
    if evidence in (Evidence.NONE, Evidence.TIMELY):
        gain = least_gain(growth)
        if evidence is Evidence.TIMELY:  # or its holders would be too good to be called over
            gain = min(gain, TOLERANCE)
        return min(own) - gain * abs(min(own))
    if evidence in (Evidence.TRUSTED, Evidence.OVERRULED):
        return math.inf
    return claim_limit(max(own), TOLERANCE, error)
