"""Finds and redeems an invitation, and says what joining would change on this computer."""

import asyncio
import re
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from p2ptrain.control.api import Status
from p2ptrain.control.overview import Outcome
from p2ptrain.home.home import Home
from p2ptrain.home.result import is_for
from p2ptrain.home.swarms import SwarmFolder, Swarms, as_decided
from p2ptrain.migrations.manifest import of_stage, read_manifest
from p2ptrain.net.addresses import Address, is_dialable
from p2ptrain.net.admission.admitting import Welcome
from p2ptrain.net.admission.invite import PREFIX, Invite
from p2ptrain.net.admission.invite_link import ID_CHARS, Invitation, read_invitation
from p2ptrain.net.admission.join import join as join_by_invite
from p2ptrain.net.admission.swarm_state import read_state
from p2ptrain.net.admission.web import resolve
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.operations.frontend import detail, say, waiting
from p2ptrain.operations.stopping import may_stop
from p2ptrain.operations.swarms.invites import validity
from p2ptrain.operations.swarms.list_sources import ListSources
from p2ptrain.protocol.errors import ConfigError, InviteError
from p2ptrain.protocol.limits import NAME_CHARS_MAX
from p2ptrain.protocol.manifest import Manifest

ADDRESSES_SHOWN = 3


def find_invitation(home: Home, text: str) -> Invitation:
    """Read what the user gave as an invite, without using the network. Raise InviteError if it is none."""
    if not is_listed_id(text):
        return read_invitation(text)
    found = [one for one in ListSources(home).swarms() if one.swarm.hex().startswith(text.lower())]
    if len(found) != 1:
        raise InviteError(f"{text} is not an invite or the ID of one listed swarm", "see `p2ptrain swarms`")
    return found[0].invitation()


def current_manifest(welcome: Welcome) -> bytes:
    """Return the manifest of the stage that the swarm is in."""
    return of_stage(welcome.manifest, read_state(welcome.membership.root_key, welcome.state).manifest)


def planned(welcome: Welcome) -> Manifest:
    """Return that manifest with the goal and the name that the swarm has now."""
    state = read_state(welcome.membership.root_key, welcome.state)
    return as_decided(read_manifest(current_manifest(welcome)), state)


def outcome_in(welcome: Welcome) -> Outcome | None:
    """Return how the present run has ended, if it has."""
    stage = read_state(welcome.membership.root_key, welcome.state).stage
    return welcome.outcome if welcome.outcome and is_for(welcome.outcome, planned(welcome), stage) else None


def is_invitation(text: str) -> bool:
    """Tell a link or an invite from a swarm's name, which is shorter."""
    return len(text) > NAME_CHARS_MAX and (PREFIX in text.lower() or "/j/" in text)


def is_listed_id(text: str) -> bool:
    return re.fullmatch(f"[0-9a-f]{{{ID_CHARS},64}}", text.lower()) is not None


def current_membership(home: Home, invitation: Invitation) -> SwarmFolder | None:
    for folder in Swarms(home.swarms).all():
        with suppress(ConfigError):  # joining again repairs a damaged membership
            is_named = folder.path.name == invitation.swarm_prefix
            member = folder.membership().member
            if is_named and member.expires > wall_clock() and not folder.revocations().removes(member):
                return folder
    return None


def what_follows(running: Status | None, *, here: bool = False) -> str:
    """Say what follows the user's consent."""
    begins = "training starts " + ("in this terminal" if here else "in the background, until `p2ptrain stop`")
    if running is None:
        return begins
    if may_stop(running):
        return f"the current run in `{running.swarm.name}` is saved and stopped; {begins}"
    return f"p2ptrain keeps running in `{running.swarm.name}` until you switch"


def obstacle_to_start(folder: SwarmFolder, running: Status | None) -> str:
    """Return what the user must do before training can start, if anything."""
    manifest, name = folder.manifest(), folder.path.name[:8]
    if manifest.needs_files and not folder.own_data().path:
        return "`p2ptrain start --data FILE_OR_FOLDER`"
    if running is not None and not may_stop(running):
        return f"to switch from `{running.swarm.name}`, run `p2ptrain stop`, then `p2ptrain start {name} -d`"
    return ""


def redeem_invitation(invitation: Invitation, identity: Identity) -> tuple[Welcome, Invite]:
    """Look up a link's addresses and invite, and go on as `redeem_invite` does. Also return that invite."""
    if invitation.invite is not None:
        invitation.invite.check_expiry(wall_clock())
    with waiting("looking up the swarm's addresses"):
        invite, entry_points = resolve(invitation)
    if invitation.invite is None:
        say("this link holds no complete invite: using the swarm's public one")
    return redeem_invite(replace(invite, entry_points=entry_points), identity), invite


def redeem_invite(invite: Invite, identity: Identity) -> Welcome:
    """Describe an invite and present it to its issuers, which may run on this computer.

    Raises:
        P2PTrainError: the invite has expired, no issuer replied, or the request was refused.
    """
    invite.check_expiry(wall_clock())
    where = list(dict.fromkeys(str(Address(entry.host, entry.port)) for entry in invite.entry_points))
    more = f" and {len(where) - ADDRESSES_SHOWN} more" if len(where) > ADDRESSES_SHOWN else ""
    detail(f"  contacting   {', '.join(where[:ADDRESSES_SHOWN])}{more}")
    detail(f"  invite       {validity(invite)}")
    with waiting("asking to join"):
        return asyncio.run(join_by_invite(invite, identity, partial(is_dialable, loopback=True)))
