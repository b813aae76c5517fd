"""Relay selection and dial-backs, in virtual time with a fake transport."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from p2ptrain.daemon.config import NetworkSettings
from p2ptrain.daemon.reachability import RELAY_CANDIDATES_MAX, NatTraversal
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
CALLED = Contact(b"", (PUBLIC, "via:" + "a" * 52))
BOOTSTRAP = Contact(b"", ("10.1.0.1:7070",), trains=False)


class Stage:
    """A fake transport and contact book. `says` holds each member's dial-back result."""

    def __init__(
        self, contacts: dict[PeerId, Contact], says: dict[PeerId, DialBackResult] | None = None
    ) -> None:
        self.contacts = contacts
        self.says = says or {}
        self.connected: list[PeerId] = []
        self.asked: list[list[PeerId]] = []
        self.looks = self.hurries = 0
        self.told: list[tuple[str, ...]] = []
        self.rendezvous = self.reservations = self.dial_back = self
        self.changed: Callable[..., None]
        self.own: Callable[[], list[str]]
        self.candidates: Callable[[], list[PeerId]]
        network = NetworkSettings(listen="192.168.1.2", map_port=False)
        self.outside = NatTraversal(network, Identity.create(), PORT, self, self, self.told.append)  # type: ignore[arg-type]

    # -- contacts ----------------------------------------------------------------------------------

    def of(self, peer: PeerId) -> Contact | None:
        return self.contacts.get(peer)

    def some(self, wanted: Callable[[Contact], bool], most: int) -> list[tuple[PeerId, Contact]]:
        return [(peer, one) for peer, one in self.contacts.items() if wanted(one)][:most]

    # -- transport ---------------------------------------------------------------------------------

    def look(self) -> None:
        self.looks += 1

    def address_changed(self) -> None:
        self.hurries += 1

    async def ask_some(self, _: Any, peers: Iterable[PeerId], port: int) -> list[DialBackResult]:
        assert port == PORT
        asked = list(peers)[:2]
        self.asked.append(asked)
        return [self.says.get(one, DialBackResult(one, DialBackOutcome.NO_ANSWER)) for one in asked]

    def live(self, seconds: float, meets: PeerId | None = None) -> None:
        """Run for some time, optionally connecting a peer halfway through."""

        async def live() -> None:
            self.outside.start()
            await asyncio.sleep(seconds / 2)
            if meets is not None:
                self.connected = [meets]
                self.outside.on_connect()
            await asyncio.sleep(seconds / 2)
            await self.outside.close()

        run(live())


def reached(peer: PeerId, host: str = "5.5.5.5") -> DialBackResult:
    return DialBackResult(peer, DialBackOutcome.REACHED, Address(host, PORT), "9.9.9.9")


def test_relays_are_bootstraps_first_then_public_members() -> None:
    stage = Stage({ANNA: OPEN, BERT: HOME, CARA: CALLED, DORA: BOOTSTRAP})
    assert stage.candidates() == [DORA, ANNA]


def test_connected_relays_come_first() -> None:
    stage = Stage({ANNA: OPEN, BERT: OPEN, DORA: BOOTSTRAP})
    stage.connected = [BERT]
    assert stage.candidates() == [BERT, DORA, ANNA]


def test_a_connected_relay_is_kept_among_many_candidates() -> None:
    stage = Stage({peer(number): OPEN for number in range(100)})
    stage.connected = [peer(99)]
    found = stage.candidates()
    assert found[0] == peer(99)
    assert len(found) == RELAY_CANDIDATES_MAX


def test_a_reachable_node_needs_no_relay() -> None:
    stage = Stage({ANNA: OPEN, DORA: BOOTSTRAP}, {ANNA: reached(ANNA), DORA: reached(DORA)})
    stage.live(5.0)
    assert stage.candidates() == []
    assert stage.own() == [PUBLIC]
    assert stage.told == [(PUBLIC, LAN)]
    assert stage.hurries == 1, "links through relays are tried without"
    assert PUBLIC in stage.outside.summary


def test_an_ipv6_only_node_uses_ipv4_relays() -> None:
    """Otherwise all IPv6 members of a swarm would reserve relays at each other."""
    modern = Contact(b"", ("[2a00:1450::5]:4001",))
    stage = Stage({ANNA: OPEN, BERT: modern}, {ANNA: reached(ANNA, "2a00:1450::2")})
    stage.live(5.0)
    assert stage.own() == ["[2a00:1450::2]:4001"]
    assert stage.candidates() == [ANNA]


def test_an_unreachable_node_keeps_its_relays() -> None:
    silent = DialBackResult(ANNA, DialBackOutcome.SILENT, Address("5.5.5.5", PORT))
    stage = Stage({ANNA: OPEN}, {ANNA: silent})
    stage.live(5.0)
    assert (stage.candidates(), stage.own(), stage.told, stage.hurries) == ([ANNA], [], [], 0)
    stage.changed((ANNA,))


def test_a_neighbour_that_gets_through_proves_nothing() -> None:
    stage = Stage({BERT: HOME}, {BERT: reached(BERT, "192.168.1.2")})
    stage.connected = [BERT]
    stage.live(5.0)
    assert stage.asked[0] == [BERT]
    assert (stage.own(), stage.told) == ([], [])


def test_external_peers_are_asked_first() -> None:
    stage = Stage({BERT: HOME, CARA: CALLED, ANNA: OPEN, DORA: BOOTSTRAP})
    stage.connected = [BERT, CARA]
    stage.live(1.5)
    assert stage.asked[0] == [DORA, ANNA]


def test_the_first_peer_is_asked_at_once() -> None:
    """The first attempt finds no peers, and the next would come 10 s later."""
    stage = Stage({}, {BERT: reached(BERT)})
    stage.live(5.0, meets=BERT)
    assert stage.asked[:2] == [[], [BERT]]
    assert stage.looks > 0, "it may be a relay too"


def test_reachability_is_verified_again_after_being_alone() -> None:
    """A router that connects anew, as many do at night, has another address; this computer's stays."""
    stage = Stage({ANNA: OPEN}, {ANNA: reached(ANNA)})
    stage.live(20.0, meets=ANNA)
    assert stage.asked == [[ANNA], [ANNA]]


def test_loopback_needs_no_traversal() -> None:
    stage = Stage({ANNA: BOOTSTRAP})
    outside = NatTraversal(
        NetworkSettings(listen="127.0.0.1"), Identity.create(), PORT, stage, stage, stage.told.append
    )  # type: ignore[arg-type]
    outside.start()
    assert stage.candidates() == []
    assert outside.summary.startswith("only this computer")
    assert outside.router == ""
