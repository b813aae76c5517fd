"""The decisions of the founder and the owners about succession, as files in a swarm's folder."""

from typing import Any

from msgspec.structs import replace

from p2ptrain.display.formatting import human_seconds
from p2ptrain.home.swarms import OWN_VOTES, SwarmFolder
from p2ptrain.net.admission.succession import Motion, VoteAction, sign_vote
from p2ptrain.net.admission.swarm_state import OWNERS_MAX, SuccessionRules, SwarmState
from p2ptrain.net.trust.certificates import public_key_of, wall_clock
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import PeerId, plural, short

CONFIRMED_PEERS_MAX, CONFIRMED_INVITES_MAX = 896, 448
"""Owners' revocations fill the state's lists only this far, so that the founder can always still act."""


def ensure_succession(folder: SwarmFolder) -> str:
    """Turn on the default rules unless the swarm has some, and return a sentence about them."""
    rules = folder.swarm_state().succession or set_rules(folder)
    who = "the longest-serving members" if rules.stewards else "the owners"
    hint = "" if rules.owners else "; to let others remove members, run `p2ptrain swarm owner PEER`"
    return f"when the founder is away for {human_seconds(rules.absence_s)}, {who} admit newcomers{hint}"


def set_rules(folder: SwarmFolder, **changes: Any) -> SuccessionRules:
    """Turn succession on, or change fields of its rules. Raises ConfigError if they cannot work."""
    root, now = folder.need_root(), wall_clock()
    confirm_votes(folder)
    state, standby = folder.swarm_state(), folder.standby()
    if standby is None or public_key_of(standby.certificate) in state.peers:
        standby = root.appoint_standby(now)
    founder, key = folder.membership().member.peer, public_key_of(standby.certificate)
    rules = state.succession or SuccessionRules(founder, key, int(now.timestamp()))
    rules = replace(rules, standby=key, **changes)
    if len(rules.owners) > OWNERS_MAX:
        raise ConfigError(f"a swarm has at most {OWNERS_MAX} owners", "remove one of them first")
    if rules.threshold > max(1, len(rules.owners)):
        raise ConfigError(
            f"{plural(len(rules.owners), 'owner')} cannot cast {rules.threshold} votes",
            "name more with `p2ptrain swarm owner PEER`, or lower --threshold",
        )
    folder.save_standby(standby)
    folder.decide(lambda state: replace(state, succession=rules))
    return rules


def end_succession(folder: SwarmFolder) -> None:
    """Turn succession off. The members that stewards admitted stay."""
    folder.need_root()
    confirm_votes(folder)
    folder.decide(lambda state: replace(state, succession=None))


def revoke_standby(folder: SwarmFolder) -> None:
    """Void the standby key and every certificate that it signed. If succession is on, it gets a new key."""
    rules, standby = folder.swarm_state().succession, folder.standby()
    key = rules.standby if rules else public_key_of(standby.certificate) if standby else None
    if key is None:
        raise ConfigError("this swarm has never had a standby key")
    folder.decide(lambda state: state.revoke(PeerId(key)))
    if rules is not None:
        set_rules(folder)


def confirm_votes(folder: SwarmFolder) -> bool:
    """Sign the owners' decisions into the swarm state, as the founder. Return whether there were any."""
    tally = folder.tally()
    if all(vote.motion.action == VoteAction.HEARTBEAT for vote in tally.votes):
        return False

    def confirm(state: SwarmState) -> SwarmState:
        for peer in sorted(tally.revoked)[: max(0, CONFIRMED_PEERS_MAX - len(state.peers))]:
            state = state.revoke(peer, tally.retired.get(peer, 0))
        for key in sorted(tally.withdrawn)[: max(0, CONFIRMED_INVITES_MAX - len(state.invites))]:
            state = state.revoke_invite(key)
        return replace(state, succession=tally.confirmed_rules(int(wall_clock().timestamp())))

    folder.decide(confirm)
    return True


def is_owner(folder: SwarmFolder) -> bool:
    """Return whether this computer decides by vote. The founder does not."""
    return folder.membership().member.peer in folder.tally().owners


def cast_vote(folder: SwarmFolder, motion: Motion) -> str:
    """Sign and save a vote, and describe the outcome. Raises ConfigError if it would not count."""
    identity, tally = folder.identity(), folder.tally()
    # Votes are replayed by time, so this one must follow those that it may depend on.
    at = max([int(wall_clock().timestamp()), *(vote.at + 1 for vote in tally.votes)])
    if objection := tally.objection(identity.peer, motion, at):
        raise ConfigError(f"cannot {describe_motion(motion)}: {objection}", "see `p2ptrain swarm succession`")
    own = [vote for vote in tally.votes if vote.voter == identity.peer]
    folder.save_votes([*own, sign_vote(identity, folder.swarm, motion, at)], OWN_VOTES)
    voters = folder.tally(at).pending.get(motion)
    if voters is None:
        return f"the owners decided to {describe_motion(motion)}"
    return (
        f"{len(voters)} of {tally.needed} votes to {describe_motion(motion)}; "
        f"other owners can agree with `p2ptrain swarm vote {motion.id}`"
    )


def describe_motion(motion: Motion) -> str:
    return {
        VoteAction.REVOKE: "revoke {}",
        VoteAction.REVOKE_COMPROMISED: "revoke {} and those it has admitted",
        VoteAction.READMIT: "readmit {}",
        VoteAction.WITHDRAW_INVITE: "revoke the invite {}",
        VoteAction.INVITE: "accept a new invite",
        VoteAction.ADD_OWNER: "make {} an owner",
        VoteAction.REMOVE_OWNER: "remove {} from the owners",
    }[VoteAction(motion.action)].format(short(PeerId(motion.subject)))
