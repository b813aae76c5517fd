"""The user's aliases and bans for other members."""

from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.control.api import Done, PeerCommand
from p2ptrain.daemon.peers.member_names import find_member
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.trust.identity import read_private
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, writing
from p2ptrain.protocol.types import PeerId, clean, peer_from_text, peer_text
from p2ptrain.system import durable


class PeerPreferences(Struct, frozen=True, omit_defaults=True):
    """The user's settings for one peer. An alias, if set, is shown instead of its name."""

    alias: str = ""
    banned: bool = False


class PeerRegistry:
    """The user's aliases and bans for all swarms. A change is saved before it takes effect.

    Raises:
        ConfigError: the file is damaged.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            entries = msgspec.json.decode(read_private(path), type=dict[str, PeerPreferences])
            self._entries = {peer_from_text(peer): entry for peer, entry in entries.items()}
        except FileNotFoundError:
            self._entries = {}
        except (OSError, ValueError) as error:  # includes msgspec's errors
            raise ConfigError(f"{path} is damaged: {error}", "delete it: bans and aliases are lost") from None

    @property
    def banned(self) -> list[PeerId]:
        return [peer for peer, entry in self._entries.items() if entry.banned]

    @property
    def aliases(self) -> dict[str, str]:
        """Aliases by peer id, in text form."""
        return {peer_text(peer): entry.alias for peer, entry in self._entries.items() if entry.alias}

    def alias(self, prefix: str) -> str:
        """Return the alias of the peer with this id prefix, or an empty string."""
        return next((alias for peer, alias in self.aliases.items() if peer.startswith(prefix)), "")

    def change(self, peer: PeerId, *, ban: bool | None = None, alias: str | None = None) -> None:
        """Update a peer's entry. None leaves a field unchanged.

        Raises:
            ConfigError: the book is full or cannot be written.
        """
        old = self._entries.get(peer, PeerPreferences())
        named = old.alias if alias is None else clean(alias.strip())
        new = PeerPreferences(named, old.banned if ban is None else ban)
        entries = {**self._entries, peer: new}
        if new == PeerPreferences():
            del entries[peer]
        if len(entries) > limits.PEERS_MAX:
            raise ConfigError(f"{self._path} cannot hold more than {limits.PEERS_MAX} peers")
        data = msgspec.json.encode({peer_text(one): entry for one, entry in entries.items()})
        with writing(self._path):
            durable.write(self._path, msgspec.json.format(data) + b"\n")
        self._entries = entries


def apply_peer_command(
    folder: SwarmFolder, book: PeerRegistry, here: PeerId, command: PeerCommand, names: Mapping[str, str]
) -> tuple[PeerId, Done]:
    """Apply a ban or an alias, and return the peer and a confirmation. `names` are a running daemon's.

    Raises:
        ConfigError: there is no such peer, or it is this computer.
    """
    member = find_member(folder, command.peer, names, book.aliases)
    peer = member.peer
    if peer == here:
        raise ConfigError("that is this computer", "to rename it, run `p2ptrain config set name NAME`")
    book.change(peer, ban=command.ban, alias=command.alias)
    done = []
    if command.ban is not None:
        done.append("is banned from this computer" if command.ban else "is no longer banned")
    if command.alias is not None:
        alias = book.aliases.get(peer_text(peer))
        done.append(f"is called {alias} here" if alias else "no longer has an alias")
    return peer, Done(f"{member} {', '.join(done) or 'is unchanged'}")
