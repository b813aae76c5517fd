"""Tells the user what a member's history is doing, and what may cost work."""

from p2ptrain.coordination.delivery import ADVICE
from p2ptrain.protocol.types import PeerId, Seconds, plural, short
from p2ptrain.strategies.diloco.history.following import Following
from p2ptrain.strategies.diloco.history.states import State
from p2ptrain.strategies.diloco.messages import WaitFor
from p2ptrain.strategies.diloco.rounds import allowance
from p2ptrain.strategies.diloco.state.health import Health
from p2ptrain.strategies.diloco.state.member import Member

APART_S: Seconds = 300.0
"""An election, or a verifier's test of a snapshot, seldom takes longer."""

RECENT_S: Seconds = 3600.0

FAULTY = (
    "this computer has stopped training, because {}; undo any overclocking, check the GPU's cooling "
    "and driver, and run `p2ptrain doctor`; it tests the GPU again by itself"
)
ON_PROBATION = (
    "the work done here is not reaching the model for now, because this computer's loss has risen; it trains "
    "apart at a lower learning rate, and returns by itself once its steps no longer raise the loss"
)
LOWERED = (
    "training has diverged here, so the learning rate is {:g} times the swarm's for now; if other members "
    "see this too, the founder has set it too high"
)
RISEN = (
    "the model's loss has risen from {:.2f} to {:.2f}, and training goes on; a high learning rate does that, "
    "and so does a text that is too short; the founder can go back, see `p2ptrain swarm snapshots`"
)
SPLIT = (
    "the swarm is split into two histories, and the work of one will be lost{}; they unite soonest while the "
    "founder's computer trains; if that lasts, the founder runs `p2ptrain swarm revoke {}`"
)
REFUSES = (
    "the work done here is not reaching the swarm's model: this computer has refused the others' weights, "
    "because {}; if that lasts, ask the founder to look at `p2ptrain swarm snapshots`"
)
NOT_TAKEN = (
    "the work done here is not reaching the server yet, which has other weights or is still fetching these; "
    "keep p2ptrain running, and if that lasts, ask the founder to run `p2ptrain doctor` on the server"
)

RESTS = (
    "this computer's updates do not reach the others in time, so it neither trains nor sends; it tries again "
    "later, and trains whenever it is alone; check `limits.upload`"
)
WAITING = {
    WaitFor.PLACE: "waiting for a place: the swarm is full, and this computer asks again every few minutes",
    WaitFor.RATION: "waiting for its turn to download the weights: too many downloads have brought no work",
    WaitFor.JUDGE: "waiting for a member that can check its work again, which has failed the spot checks",
    WaitFor.SERVER: "waiting for the swarm's weights, which go to its server first",
}
LIMITS = "`limits.budget`, `limits.per_day` and `limits.per_month`"
SPENT = f"this computer has used up its traffic for today, so it adds nothing to the model; see {LIMITS}"
OUT_OF_REACH = "a member that is away or paused has newer weights, so the work done here may be lost"
CANNOT_KNOW = (
    "no server is in reach, so this computer cannot know whether a member that is away has newer weights; "
    "if one has, the work done here may be lost"
)
FAILS = (
    "the work done here is not reaching the model, because spot checks find no training in it; other "
    "members check again by themselves; if that lasts, run `p2ptrain doctor`"
)
OTHERS_FAIL = "spot checks find no training in the updates of {}, which are left out of the model"
NAMED_MAX = 3
KEEPS_LITTLE = "only {} % of this computer's work reaches the model, because {}; {}"
STALLED = "no work is reaching the swarm's model; run `p2ptrain doctor` here and on the server"
TOO_LARGE = "the model is too large to keep here; the founder can raise `p2ptrain swarm succession --keep`"


def activity(following: Following) -> str:
    """Return what the member is doing, in words; empty if it trains alone."""
    member = following.member
    round_, digest = following.replica.check
    if member.ctx.shared_state.owes:
        return "handing over its work"
    if download := following.download:
        return "downloading the swarm's model" if download.is_downloading else "testing the swarm's model"
    if member.health.state is Health.PROBATION:
        return "training apart until its loss is steady"
    if following.turned_away is not None and not member.ctx.paused:
        return WAITING[following.turned_away]
    if following.state is State.RESTING:
        return "stopped until its GPU passes a test" if member.health.fault else "resting"
    if following.state is State.SEEKING and following.election.awaits_first_weights():
        return "waiting for the swarm's weights"
    if following.state is State.SEEKING and following.election.awaited_s():
        return "waiting for a member that has newer weights"
    if following.state in (State.OPENING, State.SEEKING):
        return "looking for the newest weights"
    if following.is_outdated:
        return f"catching up with the swarm, at round {round_:,}"
    if following.record is not None or member.has_ended or (member.serves and member.has_weights):
        weights = f", shared weights {digest.hex()[:8]}" if digest else ""
        return f"{_unchecked(following) or _crowd(following)}round {round_:,}{weights}"
    return ""


def _unchecked(following: Following) -> str:
    record, me = following.record, following.member.ctx.me
    is_waiting = record is not None and me in record.named_by(record.waiting)
    return "training; its work counts once a member has checked it; " if is_waiting else ""


def _crowd(following: Following) -> str:
    member = following.member
    plan, count = member.ctx.manifest.plan, len(following.record.weighed) if following.record else 0
    if plan is None or count <= member.advancing(count):
        return ""
    return f"{count} train where {plan.people} were planned, for a better model; "


def split(rival: PeerId, following: Following) -> str:
    """Say that the swarm is split, and name the leader of the side that the founder does not trust."""
    member = following.member
    reason = following.refused.get(rival)
    own_leader = following.followed or member.ctx.me
    doubted = own_leader if member.rank(rival) > member.rank(own_leader) else rival
    return SPLIT.format(f": the other is refused here, because {reason}" if reason else "", short(doubted))


def server_warnings(member: Member, *, is_too_large: bool) -> tuple[str, ...]:
    return (TOO_LARGE,) if is_too_large else (*_recent_rollback(member), *_risen_loss(member))


def is_apart(following: Following) -> bool:
    """Return whether a member is in no rounds, though somebody is there to be in rounds with."""
    member = following.member
    download = following.download
    is_downloading = download is not None and download.is_downloading and not following.refused
    if following.state in (State.RESTING, State.FINISHED) or is_downloading or member.has_ended:
        return False
    if following.turned_away is not None:
        return False
    servers = [peer for peer in following.election.servers if member.rank(peer) and member.is_present(peer)]
    if following.record is not None:
        leader = following.leader
        is_kept = leader.followers.is_kept if leader.is_active else following.record.servers
        return bool(servers) and not is_kept
    return bool(servers or following.refused.keys() & member.present())


def warnings(following: Following, apart_s: Seconds) -> tuple[str, ...]:
    """Return a sentence for each thing that may cost work.

    `apart_s` is the time for which `is_apart` has held.
    """
    if following.member.health.fault:
        return (FAULTY.format(following.member.health.fault),)
    if following.turned_away is not None:
        return ()
    if following.state is State.RESTING:
        if following.member.ctx.paused:
            return ()
        if following.member.health.state is Health.PROBATION:
            return (ON_PROBATION, *_lowered_rate(following.member))
        return (SPENT if allowance.is_spent(following.member) else RESTS,)
    found = [*_shortage(following), *_recent_rollback(following.member), *_risen_loss(following.member)]
    found += [*_lowered_rate(following.member), *_failing(following.member)]
    if apart_s > APART_S:
        reasons = list(following.refused.values())
        found.insert(0, REFUSES.format(reasons[-1]) if reasons else NOT_TAKEN)
    kept = following.member.ctx.shared_state.kept
    if kept is not None and kept.cause is not None:
        found.append(KEEPS_LITTLE.format(kept.percent, *ADVICE[kept.cause]))
    if following.record is not None and following.member.is_stalled:
        found.append(STALLED)
    if following.is_outdated or (following.record is not None and following.record.servers):
        return tuple(found)
    if following.record is None and following.election.awaited_s():
        found.append(OUT_OF_REACH)
    elif _cannot_know(following):
        found.append(CANNOT_KNOW)
    return tuple(found)


def _recent_rollback(member: Member) -> list[str]:
    recent = [one for one in member.catalogue.rollbacks if 0 <= member.unix_time - one.at < RECENT_S]
    if not recent:
        return []
    last = recent[-1]
    cause = f"because {short(last.by)} found it spoilt" if last.by else "by the founder"
    steps = plural(last.lost // member.work.batch, "step")
    return [f"the model was rolled back by {steps} {cause}; see `p2ptrain swarm snapshots`"]


def _failing(member: Member) -> list[str]:
    """Warn a member that fails, and those who can remove one."""
    failing, me = member.ctx.shared_state.failing, member.ctx.me
    if me in failing:
        return [FAILS]
    if not (failing and member.rank(me)):
        return []
    more = f" and {len(failing) - NAMED_MAX} more" if len(failing) > NAMED_MAX else ""
    return [OTHERS_FAIL.format(", ".join(map(short, failing[:NAMED_MAX])) + more)]


def _lowered_rate(member: Member) -> list[str]:
    return [LOWERED.format(member.health.lr_scale)] if member.health.lr_scale < 1 else []


def _risen_loss(member: Member) -> list[str]:
    """Tell of a rise that was not rolled back. The snapshots show it to a founder who was away, too."""
    newest = member.catalogue.newest()
    if newest is None or not member.ctx.manifest.has_comparable_losses:
        return []
    best = member.better_snapshot(newest.loss)
    return [RISEN.format(best.loss, newest.loss)] if best else []


def _shortage(following: Following) -> list[str]:
    """Say how far a member takes part whose traffic will not last, even without a slice."""
    member = following.member
    record = following.record
    if record is not None and allowance.is_spent(member):
        return [SPENT]
    if record is None or not 0 < allowance.rate(member) * record.round_s < member.fragment_bytes / 1.2:
        return []
    hours = allowance.left_bytes(member) / member.fragment_bytes * record.round_s / 3600
    return [f"today's traffic lasts about {hours:.1f} h more; see {LIMITS}"]


def _cannot_know(following: Following) -> bool:
    servers = following.election.servers
    if servers:
        return not any(map(following.member.is_present, servers))
    return bool(following.election.unmet)
