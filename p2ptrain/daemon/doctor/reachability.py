"""Turns what members and the router report about this node into findings. No I/O."""

import ipaddress
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor.findings import failure, ok, open_firewall, skipped, warning
from p2ptrain.display.formatting import round_trip
from p2ptrain.net.addresses import Address, is_public
from p2ptrain.net.reach.dial_back import DialBackOutcome, DialBackResult, agreed, proven
from p2ptrain.net.router.portmap import DOUBLE_NAT_HINT, VIRTUAL_HINT, PortState
from p2ptrain.net.speed_test import LinkSpeed
from p2ptrain.protocol.types import PeerId, Seconds, plural

CLOCK_OFF_S: Seconds = 2.0
"""Longer than the slowest reply takes. Clocks that use NTP are accurate to 0.1 s."""

CLOCK_WRONG_S: Seconds = 300.0
"""Beyond this offset, logs cannot be compared and certificate validity starts to matter (guess)."""

REPLACED_OFTEN = 5
"""Two computers with one identity replace each other within seconds; otherwise it is rare (guess)."""

IsLocal = Callable[[str], bool]
"""Returns whether an IP address is on one of this computer's subnets."""

NO_MEMBER = "no member is connected"

_OUTCOMES = {
    DialBackOutcome.SILENT: "nothing answers there",
    DialBackOutcome.REFUSED: "the connection is refused there",
    DialBackOutcome.NO_ROUTE: "there is no route to it",
    DialBackOutcome.NOT_TLS: "something else answers there",
    DialBackOutcome.STRANGER: "another p2ptrain answers there",
    DialBackOutcome.TURNED_AWAY: "this node hung up",
    DialBackOutcome.UNSEEN: "the member is behind a relay and cannot see this computer's address",
    DialBackOutcome.FORBIDDEN: "the member does not dial such addresses",
    DialBackOutcome.BUSY: "the member was asked too often; try again in 10 s",
    DialBackOutcome.NO_ANSWER: "the member did not reply",
}

_CONCLUSIVE = (
    DialBackOutcome.SILENT,
    DialBackOutcome.REFUSED,
    DialBackOutcome.NO_ROUTE,
    DialBackOutcome.NOT_TLS,
    DialBackOutcome.STRANGER,
)
"""Failures that reveal something about the route to this computer."""


class CloneEvidence(NamedTuple):
    """Evidence that another computer uses this node's key.

    Attributes:
        signed: the number of messages received that another process signed with the key since this start.
        twin: the address at which the local network announces the same identity.
        replaced: how often a member replaced this node's connection with one that this node did not open.
    """

    signed: int = 0
    twin: Address | None = None
    replaced: int = 0


def clock(seen: Sequence[DialBackResult]) -> Finding:
    """Compare clocks. The smallest offset counts, because a member may be wrong or lying."""
    offsets = [one.offset_s for one in seen if one.offset_s is not None]
    if not offsets:
        return skipped("clock", f"not compared: {NO_MEMBER}")
    off = min(offsets, key=abs)
    whose = "a member's" if len(offsets) == 1 else f"{len(offsets)} members'"
    if abs(off) <= CLOCK_OFF_S:
        return ok("clock", f"within {CLOCK_OFF_S:.0f} s of {whose}")
    text = f"{abs(off):.0f} s {'behind' if off > 0 else 'ahead of'} {whose}"
    make = failure if abs(off) > CLOCK_WRONG_S else warning
    return make("clock", text, "turn on automatic time synchronisation (NTP)")


class DialBackResults(NamedTuple):
    """The results of members dialling this node.

    Attributes:
        seen: all results.
        external: the results from outside this computer's subnets.
        reached: whether any of those connected.
    """

    seen: Sequence[DialBackResult]
    external: Sequence[DialBackResult]
    reached: bool


def classify(
    seen: Sequence[DialBackResult], near: IsLocal, where: Callable[[PeerId], str]
) -> DialBackResults:
    """Separate external results from local ones.

    `where` returns the IP address, if known, of a member whose dial did not arrive.
    """
    external = [one for one in seen if (host := one.via or where(one.peer)) and not near(host)]
    return DialBackResults(seen, external, any(one.outcome is DialBackOutcome.REACHED for one in external))


def outside(results: DialBackResults, port: int, host: str, router: PortState, relays: int) -> Finding:
    """Check whether peers can dial this node on `port`.

    `host` is this computer's outbound address, if any, and `relays` is its number of relay reservations.
    """
    if not results.seen:
        return skipped("outside", f"not tried: {NO_MEMBER}")
    if results.reached:
        where = " and ".join(map(str, proven(results.seen))) or f"port {port}"
        return ok("outside", f"a member outside this network dialled {where} and got through")
    failed = [one for one in results.seen if one.outcome in _CONCLUSIVE]
    first = next((one for one in failed if one in results.external), failed[0] if failed else None)
    if first is None and any(one.outcome is DialBackOutcome.REACHED for one in results.seen):
        return skipped("outside", "only members on this network could try, and they got through")
    if first is None:
        return skipped("outside", f"inconclusive: {_OUTCOMES[results.seen[0].outcome]}")
    where = f"{first.address or f'port {port}'}: {_OUTCOMES[first.outcome]}"
    if first not in results.external:
        return warning("outside", f"a member on this network cannot dial {where}", open_firewall(port))
    fallback = (
        f"using {plural(relays, 'relay')}, which is slower" if relays else "outgoing connections still work"
    )
    return warning(
        "outside",
        f"external peers cannot dial {where}; {fallback}",
        _port_hint(first.outcome, port, host, router),
    )


def _port_hint(outcome: DialBackOutcome, port: int, host: str, router: PortState) -> str:
    if router.hint in (DOUBLE_NAT_HINT, VIRTUAL_HINT):
        return "see router"
    if host and is_public(host):
        return open_firewall(port)
    if router.is_open:
        return f"the router opened the port, so something else blocks it: {open_firewall(port)}"
    if outcome in (DialBackOutcome.NOT_TLS, DialBackOutcome.STRANGER):
        return f"set another `port` under [network], or forward TCP port {port} to {host} in the router"
    return f"forward TCP port {port} to {host or 'this computer'} in the router, or switch on UPnP there"


def mapping(router: PortState, results: DialBackResults) -> Finding:
    """Check the router's port mapping."""
    if router.is_open or (results.reached and not router.hint):
        return ok("router", router.words)
    if results.reached:
        return ok("router", f"{router.words}; but others get through, so nothing needs to be done")
    return warning("router", router.words, router.hint) if router.hint else skipped("router", router.words)


def provider(router: PortState, carrier: str, results: DialBackResults) -> Finding:
    """Check for carrier-grade NAT, which prevents opening a port.

    `carrier` is this computer's own CGNAT address, if it has one.
    """
    hint = "ask the provider for a public IPv4 address or for IPv6; until then members relay the traffic"
    if results.reached:
        return ok("provider", "incoming connections are allowed")
    if carrier:
        return warning("provider", f"this computer has the shared address {carrier} (CGNAT)", hint)
    if router.hint == DOUBLE_NAT_HINT:
        return warning(
            "provider", "the router is behind the provider's NAT or a second router: see router", hint
        )
    outer = [one.host for one in agreed(results.external) if ":" not in one.host]
    if router.address is None or not outer:
        return skipped("provider", "CGNAT unknown: no address from both the router and a member")
    if outer[0] != router.address.host:
        mismatch = f"the router has {router.address.host}, members see {outer[0]} (CGNAT, or a VPN)"
        return warning("provider", mismatch, hint)
    return ok("provider", f"members see the router's own address, {outer[0]}")


def relay(names: Sequence[str], results: DialBackResults) -> Finding:
    if names:
        return ok("relay", f"peers can reach this node through {' and '.join(names)}")
    if results.reached:
        return ok("relay", "none is needed")
    if not results.external:
        return skipped("relay", "none; whether one is needed is not known: see outside")
    repair = "run a server with a public address (`p2ptrain bootstrap`), or open a port: see outside"
    return warning("relay", "none: this node can only connect to peers that it can dial", repair)


def peers(trips: Sequence[tuple[str, str, Seconds | None]], connected: int, known: int) -> Finding:
    """Report each member's name, path and round-trip time (None if it did not reply)."""
    if not connected:
        if not known:
            return skipped("peers", "this node knows no other member yet")
        repair = "see `p2ptrain peers` for the reason; if this persists, ask for a new invite"
        return warning("peers", f"none of {known} is connected", repair)
    text = [f"{name} {path or 'connecting'}, {round_trip(trip, 'no answer')}" for name, path, trip in trips]
    seen = f"{connected} of {known} connected: {'; '.join(text)}"
    if any(trip is None for _, _, trip in trips):
        return warning("peers", seen, "if this persists, that member or its connection is overloaded")
    return ok("peers", seen)


def speed(found: LinkSpeed | None, name: str, why: str) -> Finding:
    """Report the bandwidth to a member, or `why` it was not measured."""
    if found is None:
        return skipped("speed", why)
    moved = f"{found.moved / 1e6:.1f} MB used"
    return ok(
        "speed", f"↑ {_mbit(found.up)}  ↓ {_mbit(found.down)} with {name}, alongside other traffic; {moved}"
    )


def copies(evidence: CloneEvidence) -> Finding:
    repair = "stop the copy, or delete identity.pem here and join again: each computer needs its own"
    if evidence.signed:
        return failure("copies", "another p2ptrain signs with a copy of this identity.pem", repair)
    if evidence.twin:
        return failure("copies", f"a p2ptrain with a copy of this identity.pem is at {evidence.twin}", repair)
    if evidence.replaced >= REPLACED_OFTEN:
        seen = f"members replaced this node's connection {evidence.replaced} times with a newer one"
        return warning("copies", seen, f"if a copy of identity.pem is in use elsewhere: {repair}")
    return ok("copies", "no other computer was seen with this identity")


def lan(state: str, working: bool, found: int) -> Finding:
    """Report on local discovery: its state, whether it is announcing, and how many members it found."""
    if not working:
        return warning("lan", state, "peers can still join by invite")
    if not found:
        return ok("lan", f"{state}; discovery needs the same Wi-Fi, no guest network or VPN, and UDP 5353")
    return ok("lan", state)


def subnet_test(networks: Iterable[str]) -> IsLocal:
    """Return a test for loopback and the given subnets, such as `192.168.1.0/24`."""
    here = [ipaddress.ip_network(network) for network in networks]

    def near(host: str) -> bool:
        ip = ipaddress.ip_address(host)
        return ip.is_loopback or any(ip in network for network in here)

    return near


def _mbit(rate: float) -> str:
    mbit = rate * 8 / 1e6
    return f"{mbit:.0f} Mbit/s" if mbit >= 10 else f"{mbit:.1f} Mbit/s"
