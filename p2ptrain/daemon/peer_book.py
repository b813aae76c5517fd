"""Members by the beginning of their ids, as people type them, and what the owner decides of one.

What this owner says of other computers: names for them, and with whom there is to be no contact.
"""

from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.control.api import Done, PeerCommand
from p2ptrain.daemon.swarms import SwarmFolder
from p2ptrain.net.members.state import read_state
from p2ptrain.net.trust.identity import read_private, write_private
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.signed_envelope import sender_of
from p2ptrain.protocol.types import PeerId, clean, peer_from_text, peer_text, short


class Entry(Struct, frozen=True, omit_defaults=True):
    """One computer. alias: shown in the place of its own name; empty: none."""

    alias: str = ""
    banned: bool = False


class PeerBook:
    """One file in the home folder, for all swarms; a change is on disk before it counts.

    Raises:
        ConfigError: the file is damaged.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            entries = msgspec.json.decode(read_private(path), type=dict[str, Entry])
            self._entries = {peer_from_text(peer): entry for peer, entry in entries.items()}
        except FileNotFoundError:
            self._entries = {}
        except (OSError, ValueError) as error:  # of msgspec too
            raise ConfigError(f"{path} is damaged: {error}", "delete it: bans and aliases are lost") from None

    @property
    def banned(self) -> list[PeerId]:
        """With whom there is to be no contact."""
        return [peer for peer, entry in self._entries.items() if entry.banned]

    def bans(self, peer: PeerId) -> bool:
        """Say whether there is to be no contact with a peer."""
        return peer in self._entries and self._entries[peer].banned

    @property
    def aliases(self) -> dict[str, str]:
        """What the owner calls peers, by their ids as text."""
        return {peer_text(peer): entry.alias for peer, entry in self._entries.items() if entry.alias}

    def alias(self, letters: str) -> str:
        """Return what the owner calls a peer whose id begins like that; empty: nothing."""
        return next((alias for peer, alias in self.aliases.items() if peer.startswith(letters)), "")

    def change(self, peer: PeerId, *, ban: bool | None = None, alias: str | None = None) -> None:
        """Write something down. None: as before.

        Raises:
            ConfigError: there is no room for more, or the file cannot be written.
        """
        old = self._entries.get(peer, Entry())
        named = old.alias if alias is None else clean(alias.strip())
        new = Entry(named, old.banned if ban is None else ban)
        entries = {**self._entries, peer: new}
        if new == Entry():
            del entries[peer]
        if len(entries) > limits.PEERS_MAX:
            raise ConfigError(f"{self._path} holds no more than {limits.PEERS_MAX} peers")
        data = msgspec.json.encode({peer_text(one): entry for one, entry in entries.items()})
        try:
            write_private(self._path, msgspec.json.format(data) + b"\n")
        except OSError as error:
            raise ConfigError(f"{self._path} cannot be written: {error.strerror}") from None
        self._entries = entries


def find_member(folder: SwarmFolder, text: str) -> PeerId:
    """Return the peer whose id begins like that, among all that this computer ever heard of.

    Raises:
        ConfigError: there is none, or more than one.
    """
    admission = folder.admission()
    known = set(admission.book.members) if admission else set()
    known |= {peer_text(sender_of(raw)) for raw in folder.contacts()}
    known |= {peer_text(peer) for peer in read_state(folder.membership().root_key, folder.state()).revoked}
    found = sorted(one for one in known if text and one.startswith(text.lower()))
    if len(found) == 1:
        return peer_from_text(found[0])
    if found:
        shown = ", ".join(one[:12] for one in found[:8])
        raise ConfigError(f"more than one member's id begins with `{text}`: {shown}", "give more letters")
    try:
        return peer_from_text(text.lower())
    except ValueError:
        others = ", ".join(sorted(short(peer_from_text(one)) for one in known)[:16])
        raise ConfigError(f"no member's id begins with `{text}`", f"known are: {others}") from None


def decide(folder: SwarmFolder, book: PeerBook, here: PeerId, command: PeerCommand) -> tuple[PeerId, Done]:
    """Write down what the owner says of a peer; return which one, and what was done.

    Raises:
        ConfigError: there is no such peer, or it is this computer.
    """
    peer = find_member(folder, command.peer)
    if peer == here:
        raise ConfigError("that is this computer", "`p2ptrain config set name NAME` names it for all")
    book.change(peer, ban=command.ban, alias=command.alias)
    done = []
    if command.ban is not None:
        done.append("banned: this computer has nothing to do with it" if command.ban else "is welcome again")
    if command.alias is not None:
        alias = book.aliases.get(peer_text(peer))
        done.append(f"is called {alias} here" if alias else "is called as it calls itself")
    return peer, Done(f"{short(peer)} {', '.join(done) or 'stays as it was'}")
