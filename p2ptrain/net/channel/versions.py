"""Keeps apart peers whose protocols have different numbers.

Every path starts with the number, as in `/v3/join`, so neither side acts on a request of the other.
Every error reply states the number in a header, which tells the caller which side must update.
"""

import re
from collections.abc import Callable

import aiohttp

from p2ptrain.net.event_loop import loop_time
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.protocol.version import PROTOCOL

HEADER = "P2ptrain-Protocol"

UNSTATED = 0
"""Stands for the number of a peer that neither knows this protocol's paths nor states its own."""

KEPT_S: Seconds = 24 * 3600.0
"""A member that was refused is named for so long, since others may come at other hours of the day."""

_NUMBER = "[0-9]{1,4}"
_PATH = re.compile(f"/v({_NUMBER})(/.*)", re.DOTALL)


class OtherProtocolError(aiohttp.ClientError):
    """The peer has another number, and has done nothing with the request."""

    def __init__(self, protocol: int) -> None:
        self.is_newer = protocol > PROTOCOL
        age, who = ("a newer", "this computer") if self.is_newer else ("an older", "it")
        super().__init__(f"it runs {age} p2ptrain, so {who} must update")


def numbered(path: str) -> str:
    """Return a route's path as it is sent."""
    return f"/v{PROTOCOL}{path}"


def split(path: str) -> tuple[int | None, str]:
    """Return the number of a path that was received, if it has one, and its route."""
    found = _PATH.fullmatch(path)
    return (int(found[1]), found[2]) if found else (None, "")


def of_reply(response: aiohttp.ClientResponse) -> int:
    """Return the number of the peer that sent a reply."""
    if stated := re.fullmatch(_NUMBER, response.headers.get(HEADER, "")):
        return int(stated[0])
    return UNSTATED if response.status in (401, 404) else PROTOCOL


class OtherProtocols:
    """The members that had another number when this node last heard from them.

    Attributes:
        found: called when a member turns out to have another number.
        updated: called when such a member has this node's number again.
    """

    def __init__(self) -> None:
        self.found: Callable[[PeerId, int], None] = lambda *_: None
        self.updated: Callable[[PeerId], None] = lambda _: None
        self._seen: dict[PeerId, tuple[int, Seconds]] = {}

    def saw(self, member: PeerId, protocol: int) -> None:
        """Note the number of a member that TLS or its signature has authenticated."""
        if protocol != PROTOCOL:
            is_news = member not in self._seen
            remember(self._seen, member, (protocol, loop_time()), limits.PEERS_MAX)
            if is_news:
                self.found(member, protocol)
        elif self._seen.pop(member, None):
            self.updated(member)

    def current(self) -> dict[PeerId, int]:
        now = loop_time()
        return {member: protocol for member, (protocol, at) in self._seen.items() if now - at < KEPT_S}
