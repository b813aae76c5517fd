"""Finds a member by its name or id, and removes it from the swarm."""

from collections.abc import Iterable

from msgspec.structs import replace

from p2ptrain.daemon.peers import member_names
from p2ptrain.daemon.peers.contacts import saved_contacts
from p2ptrain.daemon.peers.member_names import Named
from p2ptrain.daemon.peers.peer_registry import PeerRegistry
from p2ptrain.daemon.public.owners import cast_vote, confirm_votes, is_owner
from p2ptrain.daemon.public.profile import set_profile
from p2ptrain.daemon.public.servers import ServerList
from p2ptrain.display import roster
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.invite import decode_invite
from p2ptrain.net.admission.succession import Motion, VoteAction
from p2ptrain.net.trust.authority import BACKDATED, LEAF_LIFE
from p2ptrain.net.trust.certificates import MemberCertificate, read_chain, wall_clock
from p2ptrain.operations.frontend import confirm, say, warn
from p2ptrain.operations.home import daemon_status, notify_daemon
from p2ptrain.operations.swarms.pairing import fate_of_invites
from p2ptrain.operations.swarms.publishing import public_invite
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import PeerId, peer_text, short


def find_member(home: Home, folder: SwarmFolder, text: str, also: Iterable[PeerId] = ()) -> Named:
    """Return the one member that `text` means, among the known ones and `also`, or raise ConfigError."""
    status = daemon_status(home, folder)
    live = dict.fromkeys(map(peer_text, also), "") | (roster.names_by_id(status) if status else {})
    return member_names.find_member(folder, text, live, PeerRegistry(home.peers).aliases)


def remove(home: Home, folder: SwarmFolder, text: str, *, is_compromised: bool, yes: bool) -> None:
    """Revoke one member, or vote to. Those whom it has admitted go too only if it `is_compromised`."""
    is_vote = is_owner(folder)
    if not is_vote:
        folder.need_root()
    member = find_member(home, folder, text)
    if member.peer == folder.identity().peer and not is_vote:
        raise ConfigError("this computer created the swarm and cannot be revoked", "`p2ptrain swarm leave`")
    for line in _consequences(folder, member, is_compromised):
        warn(line)
    confirm(f"{'Vote to remove' if is_vote else 'Remove'} {member} from {folder.title}?", yes)
    if is_vote:
        action = VoteAction.REVOKE_COMPROMISED if is_compromised else VoteAction.REVOKE
        say(cast_vote(folder, Motion(action, member.peer)))
    else:
        until = 0 if is_compromised else _last_expiry(folder, member.peer)
        folder.decide(lambda state: state.revoke(member.peer, until))
        _forget_server(home, folder, member.peer)
        say(f"{member} was revoked; `p2ptrain swarm revoke {short(member.peer)} --undo` reverses this")
    member_names.remember_revoked(folder, member)
    notify_daemon(home, folder)


def readmit(home: Home, folder: SwarmFolder, text: str) -> None:
    if is_owner(folder):
        say(cast_vote(folder, Motion(VoteAction.READMIT, find_member(home, folder, text).peer)))
    else:
        folder.need_root()
        member = find_member(home, folder, text)
        confirm_votes(folder)
        folder.decide(lambda state: state.readmit(member.peer))
        say(f"{member} is a member again")
    notify_daemon(home, folder)


def _consequences(folder: SwarmFolder, member: Named, is_compromised: bool) -> list[str]:
    state = folder.swarm_state()
    lines = []
    if member.peer in state.delegates or any(one.peer == member.peer for one in state.retired):
        lines.append(
            "the members that it has admitted are removed too, and must join again"
            if is_compromised
            else "the members that it has admitted stay; if it was stolen or broken into, add --compromised"
        )
    if is_compromised and state.succession is not None:
        lines.append(
            "it may have the key that admits in your absence: `p2ptrain swarm succession --revoke-key`"
        )
    others = [one for one in state.servers if one.peer != member.peer]
    lines += [fate_of_invites(one, others) for one in state.servers if one.peer == member.peer]
    return lines


def _last_expiry(folder: SwarmFolder, issuer: PeerId) -> int:
    """Return when the certificates end that an issuer has signed so far. Its clock may be ahead."""
    newest = wall_clock() + LEAF_LIFE
    known: list[MemberCertificate] = [read_chain(one.certificate) for one in saved_contacts(folder).values()]
    ends = [one.expires for one in known if one.issuer == issuer and one.expires <= newest + BACKDATED]
    return int(max([newest, *ends]).timestamp())


def _forget_server(home: Home, folder: SwarmFolder, peer: PeerId) -> None:
    """Stop calling it, and take it out of the public invite and the links."""
    servers = ServerList(folder)
    pages = {one.page for one in servers.all() if one.peer == peer}
    servers.change(lambda found: [one for one in found if one.peer != peer])
    if (profile := folder.swarm_state().profile) is None:
        return
    changed = replace(profile, pages=tuple(one for one in profile.pages if one not in pages))
    if profile.invite and any(one.peer == peer for one in decode_invite(profile.invite).entry_points):
        changed = replace(changed, invite=public_invite(home, folder, profile).encode())
    if changed != profile:
        set_profile(folder, changed)
