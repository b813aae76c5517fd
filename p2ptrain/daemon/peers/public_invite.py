"""The invite of a swarm that anyone may join. Its page shows it, and any member may pass it on."""

from collections.abc import Callable

from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.invite import Invite, decode_invite
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol.errors import InviteError
from p2ptrain.protocol.types import SwarmId


def public_invite(profile: Profile, swarm: SwarmId, is_withdrawn: Callable[[bytes], bool]) -> Invite | None:
    """Return the profile's invite if it still admits to this swarm. `is_withdrawn` takes an invite's key."""
    try:
        invite = decode_invite(profile.invite)
    except InviteError:
        return None
    is_valid = invite.expires_at > wall_clock() and not is_withdrawn(invite.key)
    return invite if is_valid and invite.swarm == swarm else None


def invite_to_pass_on(folder: SwarmFolder) -> Invite | None:
    """Return the public invite, if the swarm has one."""
    state = folder.swarm_state()
    if state.profile is None:
        return None
    withdrawn = {*state.invites, *folder.tally().withdrawn}
    return public_invite(state.profile, folder.swarm, lambda key: key in withdrawn)
