"""Finds the member that a user means: by its name, by its id, or by both as screens show them."""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

import msgspec

from p2ptrain.daemon.peers.contacts import saved_contacts
from p2ptrain.display.names import label
from p2ptrain.home import account
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.trust.identity import nickname
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import PeerId, clean, peer_from_text, peer_text
from p2ptrain.system import durable

REVOKED_NAMES = "revoked-names"
SHORT_ID_CHARS = 8
SHOWN_MAX = 16


class Named(NamedTuple):
    peer: PeerId
    name: str

    def __str__(self) -> str:
        return label(self.name, peer_text(self.peer))


def find_member(folder: SwarmFolder, text: str, *shown: Mapping[str, str]) -> Named:
    """Return the one member that `text` means, or raise ConfigError.

    `shown` has further names by id, such as a running daemon's or the user's aliases. The last is preferred.
    """
    names = _names(folder, shown)
    wanted = text.strip().casefold()
    if labelled := re.fullmatch(r".*\(([a-z2-7]{8,52})\)", wanted):
        wanted = labelled[1]
    found = [peer for peer in names if wanted and peer_text(peer).startswith(wanted)]
    # Anybody can choose any name, so it must not take the place of another member's id.
    if not found or len(wanted) < SHORT_ID_CHARS:
        found += [peer for peer, own in names.items() if wanted in map(str.casefold, own)]
    members = [Named(peer, names[peer][-1]) for peer in dict.fromkeys(found)]
    if len(members) == 1:
        return members[0]
    if members:
        raise ConfigError(f"`{clean(text)}` fits more than one member: {_listed(members)}", "give its id")
    try:
        peer = peer_from_text(wanted)
    except ValueError:
        known = _listed([Named(peer, own[-1]) for peer, own in names.items()])
        problem = f"no member has the name or id `{clean(text)}`"
        raise ConfigError(problem, f"known members: {known}") from None
    return Named(peer, nickname(peer))


def remember_revoked(folder: SwarmFolder, member: Named) -> None:
    """Keep a revoked member's name for `--undo`. The contacts and the roster forget it."""
    revoked = set(map(peer_text, folder.revoked()))
    names = {peer: name for peer, name in _revoked_names(folder).items() if peer in revoked}
    durable.write(
        folder.path / REVOKED_NAMES, msgspec.json.encode(names | {peer_text(member.peer): member.name})
    )


def _revoked_names(folder: SwarmFolder) -> dict[str, str]:
    with suppress(OSError):
        return durable.read(folder.path / REVOKED_NAMES, dict[str, str]) or {}
    return {}


def _names(folder: SwarmFolder, shown: tuple[Mapping[str, str], ...]) -> dict[PeerId, list[str]]:
    """Return the names of each known member, the one to show last."""
    sources = (
        dict.fromkeys(map(peer_text, (*folder.revoked(), *folder.tally().owners)), ""),
        dict.fromkeys(folder.admitted().members, ""),
        _revoked_names(folder),
        {one.peer: one.name for one in account.read(folder).members},
        {peer_text(peer): one.name for peer, one in saved_contacts(folder, expired=True).items()},
    )
    names: dict[PeerId, list[str]] = {}
    for source in (*sources, *shown):
        for peer, name in source.items():
            with suppress(ValueError):
                names.setdefault(peer_from_text(peer), []).extend(filter(None, [clean(name)]))
    return {peer: own or [nickname(peer)] for peer, own in names.items()}


def _listed(members: list[Named]) -> str:
    return ", ".join(sorted(map(str, members))[:SHOWN_MAX])
