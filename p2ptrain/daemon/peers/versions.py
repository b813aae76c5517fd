"""Works out which members run another protocol, and says who must update.

Two homes behind routers meet only through a server, which refuses the older one. So each member lists in its
contact those that it has refused, and the others read that.
"""

from collections.abc import Callable, Sequence

from p2ptrain.control.api import Finding, OtherVersion
from p2ptrain.control.run import Member
from p2ptrain.daemon.doctor.findings import warning
from p2ptrain.daemon.peers.contacts import ContactRegistry
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.net.channel.versions import OtherProtocolError
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.transport import Transport
from p2ptrain.node.node import Node
from p2ptrain.protocol.messages import REFUSED_MAX, TAG_BYTES, RefusedMember
from p2ptrain.protocol.types import PeerId, short
from p2ptrain.protocol.version import PROTOCOL

NAMES_MAX = 12
STEPS = "`p2ptrain update`, and restart p2ptrain"


class VersionWatch:
    """Knows the members with another protocol, from this node's connections and from the others' word.

    Args:
        is_refused: whether a member is revoked or banned, so that an update would not let it in.
        name_of: returns the alias or name for a short id, or else that id.
    """

    def __init__(
        self,
        node: Node,
        transport: Transport,
        contacts: ContactRegistry,
        is_refused: Callable[[PeerId], bool],
        name_of: Callable[[str], str],
    ) -> None:
        self._node = node
        self._transport = transport
        self._contacts = contacts
        self._is_refused = is_refused
        self._name_of = name_of
        transport.other_protocols.found = self._log

    def to_announce(self) -> tuple[RefusedMember, ...]:
        """Return the list for this node's contact. It is sorted, because each change goes to everybody."""
        members = sorted(self._seen().items())[:REFUSED_MAX]
        return tuple(RefusedMember(member[:TAG_BYTES], protocol) for member, protocol in members)

    def members(self, roster: Sequence[Member]) -> tuple[OtherVersion, ...]:
        """Return them, servers first. The `roster` names those whose contacts have expired."""
        protocols = self._heard() | {short(member): one for member, one in self._seen().items()}
        rows = {one.peer[:8]: one for one in roster} if protocols else {}
        found = []
        for member, protocol in protocols.items():
            peer = self._contacts.find(member)
            if peer is not None and self._is_refused(peer):
                continue
            contact = self._contacts.of(peer) if peer else None
            row = rows.get(member)
            name = self._name_of(member)
            if name == member and row is not None:
                name = row.name or member
            is_server = not contact.trains if contact else row is not None and row.state == "serving"
            found.append(OtherVersion(member, name, is_server, is_newer=protocol > PROTOCOL))
        return tuple(sorted(found, key=lambda one: (not one.is_server, one.name, one.short)))

    def _seen(self) -> dict[PeerId, int]:
        seen = self._transport.other_protocols.current()
        return {member: protocol for member, protocol in seen.items() if not self._is_refused(member)}

    def _heard(self) -> dict[str, int]:
        """Return what members who are online say of those who are not, by short id."""
        membership = self._node.context.membership
        online = self._transport.connected
        if online and membership.neighbours is not None:  # in a large swarm, most are not connected here
            online = self._node.reachable(loop_time())
        heard: dict[str, int] = {}
        present = {short(self._node.setup.me)}
        for peer in online:
            contact = membership.contact(peer)
            if contact is not None and contact.status is not None and contact.status.protocol == PROTOCOL:
                heard |= {short(PeerId(one.member)): one.protocol for one in contact.status.refused}
                present.add(short(peer))
        return {member: one for member, one in heard.items() if one != PROTOCOL and member not in present}

    def _log(self, member: PeerId, protocol: int) -> None:
        logger.warning("%s is refused: %s", self._name_of(short(member)), OtherProtocolError(protocol))


def version_troubles(members: Sequence[OtherVersion]) -> list[Finding]:
    found = []
    if newer := [one for one in members if one.is_newer]:
        runs = "run" if newer[1:] else "runs"
        seen = f"this computer must update: {_names(newer)} {runs} a newer p2ptrain"
        found.append(warning("version", seen, f"run {STEPS}"))
    if older := [one for one in members if not one.is_newer]:
        runs = "they run" if older[1:] else "it runs"
        seen = f"{_names(older)} must update: {runs} an older p2ptrain"
        found.append(warning("versions", seen, f"there, run {STEPS}"))
    return found


def _names(members: Sequence[OtherVersion]) -> str:
    names = [f"the server {one.name}" if one.is_server else one.name for one in members[:NAMES_MAX]]
    names += [f"{len(members) - NAMES_MAX} more"] if members[NAMES_MAX:] else []
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
