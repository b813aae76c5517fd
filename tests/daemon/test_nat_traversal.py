"""Relay selection and dial-backs, in virtual time with a fake transport."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from p2ptrain.daemon.peers.reachability import RELAY_CANDIDATES_MAX, NatTraversal
from p2ptrain.home.config import NetworkSettings
from p2ptrain.net.addresses import Address
from p2ptrain.net.reach.dial_back import DialBackOutcome, DialBackResult
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.types import PeerId
from tests.helpers import peer
from tests.net.virtual import run

PORT = 4001
LAN, PUBLIC = "192.168.1.2:4001", "5.5.5.5:4001"
ANNA, BERT, CARA, DORA = map(peer, range(1, 5))

OPEN = Contact(b"", (PUBLIC,))
HOME = Contact(b"", (LAN,))
RELAYED = Contact(b"", (PUBLIC, "via:" + "a" * 52))
BOOTSTRAP = Contact(b"", ("10.1.0.1:7070",), trains=False)


class Harness:
    """A fake transport and contact book. `results` holds each member's dial-back result."""

    def __init__(
        self,
        contacts: dict[PeerId, Contact],
        results: dict[PeerId, DialBackResult] | None = None,
        listen: str = "192.168.1.2",
    ) -> None:
        self.contacts = contacts
        self.results = results or {}
        self.connected: list[PeerId] = []
        self.asked: list[list[PeerId]] = []
        self.relay_checks = self.address_changes = 0
        self.announced: list[tuple[str, ...]] = []
        self.rendezvous = self.reservations = self.dial_back = self
        self.changed: Callable[..., None]
        self.own: Callable[[], list[str]]
        self.candidates: Callable[[], list[PeerId]]
        network = NetworkSettings(listen=listen, map_port=False)
        self.nat = NatTraversal(network, Identity.create(), PORT, self, self, self.announced.append)  # type: ignore[arg-type]

    # -- contacts ----------------------------------------------------------------------------------

    def of(self, peer: PeerId) -> Contact | None:
        return self.contacts.get(peer)

    def some(self, wanted: Callable[[Contact], bool], limit: int) -> list[tuple[PeerId, Contact]]:
        return [(peer, one) for peer, one in self.contacts.items() if wanted(one)][:limit]

    # -- transport ---------------------------------------------------------------------------------

    def check_now(self) -> None:
        self.relay_checks += 1

    def address_changed(self) -> None:
        self.address_changes += 1

    async def ask_some(self, _: Any, peers: Iterable[PeerId], port: int) -> list[DialBackResult]:
        assert port == PORT
        asked = list(peers)[:2]
        self.asked.append(asked)
        return [self.results.get(one, DialBackResult(one, DialBackOutcome.NO_ANSWER)) for one in asked]

    def run_for(self, seconds: float, connects: PeerId | None = None) -> None:
        """Run for some time, optionally connecting a peer halfway through."""

        async def run_for() -> None:
            self.nat.start()
            await asyncio.sleep(seconds / 2)
            if connects is not None:
                self.connected = [connects]
                self.nat.on_connect()
            await asyncio.sleep(seconds / 2)
            await self.nat.close()

        run(run_for())


def reached(peer: PeerId, host: str = "5.5.5.5") -> DialBackResult:
    return DialBackResult(peer, DialBackOutcome.REACHED, Address(host, PORT), "9.9.9.9")


def test_relays_are_bootstraps_first_then_public_members() -> None:
    harness = Harness({ANNA: OPEN, BERT: HOME, CARA: RELAYED, DORA: BOOTSTRAP})
    assert harness.candidates() == [DORA, ANNA]


def test_connected_relays_come_first() -> None:
    harness = Harness({ANNA: OPEN, BERT: OPEN, DORA: BOOTSTRAP})
    harness.connected = [BERT]
    assert harness.candidates() == [BERT, DORA, ANNA]


def test_a_connected_relay_is_kept_among_many_candidates() -> None:
    harness = Harness({peer(number): OPEN for number in range(100)})
    harness.connected = [peer(99)]
    found = harness.candidates()
    assert found[0] == peer(99)
    assert len(found) == RELAY_CANDIDATES_MAX


def test_a_public_address_is_offered_for_calls_until_a_dial_back_fails() -> None:
    harness = Harness({ANNA: OPEN}, listen="5.5.5.5")
    harness.run_for(5.0)
    assert harness.own() == [PUBLIC]

    failed = DialBackResult(ANNA, DialBackOutcome.SILENT, Address("5.5.5.5", PORT))
    harness = Harness({ANNA: OPEN}, {ANNA: failed}, listen="5.5.5.5")
    harness.run_for(5.0)
    assert harness.own() == []


def test_a_reachable_node_needs_no_relay() -> None:
    harness = Harness({ANNA: OPEN, DORA: BOOTSTRAP}, {ANNA: reached(ANNA), DORA: reached(DORA)})
    harness.run_for(5.0)
    assert harness.candidates() == []
    assert harness.own() == [PUBLIC]
    assert harness.announced == [(PUBLIC, LAN)]
    assert harness.address_changes == 1, "relayed links should try a direct route"
    assert PUBLIC in harness.nat.summary


def test_an_ipv6_only_node_uses_ipv4_relays() -> None:
    """Otherwise all IPv6 members of a swarm would reserve relays at each other."""
    ipv6_only = Contact(b"", ("[2a00:1450::5]:4001",))
    harness = Harness({ANNA: OPEN, BERT: ipv6_only}, {ANNA: reached(ANNA, "2a00:1450::2")})
    harness.run_for(5.0)
    assert harness.own() == ["[2a00:1450::2]:4001"]
    assert harness.candidates() == [ANNA]


def test_an_unreachable_node_keeps_its_relays() -> None:
    silent = DialBackResult(ANNA, DialBackOutcome.SILENT, Address("5.5.5.5", PORT))
    harness = Harness({ANNA: OPEN}, {ANNA: silent})
    harness.run_for(5.0)
    assert (harness.candidates(), harness.own(), harness.announced, harness.address_changes) == (
        [ANNA],
        [],
        [],
        0,
    )
    harness.changed((ANNA,))


def test_a_neighbour_that_gets_through_proves_nothing() -> None:
    harness = Harness({BERT: HOME}, {BERT: reached(BERT, "192.168.1.2")})
    harness.connected = [BERT]
    harness.run_for(5.0)
    assert harness.asked[0] == [BERT]
    assert (harness.own(), harness.announced) == ([], [])


def test_external_peers_are_asked_first() -> None:
    harness = Harness({BERT: HOME, CARA: RELAYED, ANNA: OPEN, DORA: BOOTSTRAP})
    harness.connected = [BERT, CARA]
    harness.run_for(1.5)
    assert harness.asked[0] == [DORA, ANNA]


def test_the_first_peer_is_asked_at_once() -> None:
    """The first attempt finds no peers, and the next would come 10 s later."""
    harness = Harness({}, {BERT: reached(BERT)})
    harness.run_for(5.0, connects=BERT)
    assert harness.asked[:2] == [[], [BERT]]
    assert harness.relay_checks > 0, "it may be a relay too"


def test_reachability_is_verified_again_after_being_alone() -> None:
    """Many routers get a new public address every night, while the local one stays the same."""
    harness = Harness({ANNA: OPEN}, {ANNA: reached(ANNA)})
    harness.run_for(20.0, connects=ANNA)
    assert harness.asked == [[ANNA], [ANNA]]


def test_loopback_needs_no_traversal() -> None:
    harness = Harness({ANNA: BOOTSTRAP})
    nat = NatTraversal(
        NetworkSettings(listen="127.0.0.1"),
        Identity.create(),
        PORT,
        harness,
        harness,
        harness.announced.append,
    )  # type: ignore[arg-type]
    nat.start()
    assert harness.candidates() == []
    assert nat.summary.startswith("only this computer")
    assert nat.router == ""
