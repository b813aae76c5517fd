"""Finds the addresses that an invite should carry, and says how long one is valid."""

from p2ptrain.control.api import Status
from p2ptrain.daemon.peers.contacts import SAVE_EVERY_S
from p2ptrain.daemon.peers.reachability import given_addresses
from p2ptrain.home.config import load_config
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.invite import Invite
from p2ptrain.operations.home import daemon_status
from p2ptrain.protocol.signed_envelope import sender_of
from p2ptrain.protocol.types import PeerId, peer_from_text, plural
from p2ptrain.system.polling import poll


def reachability(home: Home, folder: SwarmFolder) -> tuple[tuple[str, ...], list[PeerId]]:
    """Return this node's addresses and the unreachable peers, from the daemon if it is running."""
    status = daemon_status(home, folder)
    if status is not None:
        _await_bootstraps(folder, status)
        unreachable = [peer.peer for peer in status.node.peers if peer.trouble and not peer.connected]
        return status.addresses, [peer_from_text(peer) for peer in unreachable]
    config = load_config(home.config).network
    return given_addresses(config, config.port or folder.record().port), []


def _await_bootstraps(folder: SwarmFolder, status: Status) -> None:
    """Wait until the daemon has saved a server that has just connected: the invite would lack it."""
    wanted = {peer_from_text(peer.peer) for peer in status.node.peers if peer.connected and not peer.trains}
    poll(lambda: not wanted or wanted <= set(map(sender_of, folder.contacts())), SAVE_EVERY_S + 1)


def validity(invite: Invite) -> str:
    until = "it is withdrawn" if invite.is_endless else f"{invite.expires_at:%Y-%m-%d %H:%M} UTC"
    return f"valid until {until}, for {'anyone' if invite.is_uncounted else plural(invite.uses, 'computer')}"
