"""Port mapping against a fake router, in virtual time."""

import asyncio
from collections.abc import Callable
from functools import partial

import pytest

from p2ptrain.net.addresses import Address
from p2ptrain.net.router.gateway import Gateway, MappingError, PortMapping, RouterTimeoutError, looks_virtual
from p2ptrain.net.router.portmap import CLOSE_S, PAUSE_S, RENEW_MIN_S, RETRY_S, PortMapper
from tests.net.virtual import run

HOME = Gateway("192.168.1.1", "192.168.1.2")


class FakeProtocol:
    """One protocol of a fake router.

    `probes_s` and `opens_s` are reply delays (None for no reply). `failure` is the error to raise.
    """

    def __init__(
        self, name: str, host: str = "5.5.5.5", *, probes_s: float | None = 0.1, lease_s: int = 7200
    ) -> None:
        self.name, self.host, self.probes_s, self.lease_s = name, host, probes_s, lease_s
        self.opens_s = self.closes_s = 0.1
        self.outside = 0
        self.failure = ""
        self.did: list[tuple[float, str]] = []

    def _do(self, what: str) -> None:
        self.did.append((round(asyncio.get_running_loop().time(), 3), what))
        if self.failure:
            raise RouterTimeoutError if self.failure == "silence" else MappingError(self.failure)

    async def probe(self) -> None:
        if self.probes_s is None:
            await asyncio.sleep(3)
            raise MappingError("no answer")
        await asyncio.sleep(self.probes_s)
        self._do("probe")

    async def open(self, port: int, wanted: int) -> PortMapping:
        await asyncio.sleep(self.opens_s)
        self._do(f"open {port} {wanted}")
        return PortMapping(Address(self.host, self.outside or wanted), self.lease_s)

    async def close(self, port: int, outside: int) -> None:
        await asyncio.sleep(self.closes_s)
        self._do(f"close {port} {outside}")


class Scene:
    """A mapper with a record of its requests and change reports."""

    def __init__(self, *fakes: FakeProtocol, listen: str = "", version: int = 4) -> None:
        self.gateway: Gateway | None = HOME
        self.fakes = fakes
        self.changes: list[tuple[float, str]] = []
        self.mapper = PortMapper(
            listen,
            b"secret",
            self._changed,
            version=version,
            find=lambda: self.gateway,
            protocols=lambda _: self.fakes,
        )

    def _changed(self) -> None:
        now = round(asyncio.get_running_loop().time(), 3)
        self.changes.append((now, str(self.mapper.state.address)))

    def play(self, for_s: float, *events: tuple[float, Callable[[], object]]) -> None:
        """Run for some virtual time; events: (when, what)."""

        async def play() -> None:
            loop = asyncio.get_running_loop()
            self.mapper.start(4001)
            for when, what in events:
                loop.call_at(when, what)
            await asyncio.sleep(for_s - loop.time())
            await self.mapper.close()
            self.ended = loop.time()

        run(play())


def test_the_best_protocol_opens_and_closes_and_the_others_change_nothing():
    fakes = FakeProtocol("PCP"), FakeProtocol("NAT-PMP"), FakeProtocol("UPnP")
    scene = Scene(*fakes)
    scene.play(100)
    assert scene.changes == [(0.2, "5.5.5.5:4001")]
    assert all(term in scene.mapper.state.words for term in (HOME.host, "5.5.5.5:4001", "PCP"))
    assert fakes[0].did == [(0.1, "probe"), (0.2, "open 4001 4001"), (100.1, "close 4001 4001")]
    assert {what for one in fakes[1:] for _, what in one.did} == {"probe"}


@pytest.mark.parametrize(
    ("pcp", "nat_pmp", "upnp", "opened", "name"),
    [
        (0.4, 0.1, 0.1, 0.5, "PCP"),
        (0.6, 0.4, 0.1, 0.6, "NAT-PMP"),
        (None, None, 0.1, 0.6, "UPnP"),
        (None, 0.9, 0.8, 0.9, "UPnP"),
        (2.0, None, None, 2.1, "PCP"),
    ],
)
def test_a_better_protocol_has_a_head_start_and_no_more(pcp, nat_pmp, upnp, opened, name):
    fakes = (
        FakeProtocol("PCP", probes_s=pcp),
        FakeProtocol("NAT-PMP", probes_s=nat_pmp),
        FakeProtocol("UPnP", probes_s=upnp),
    )
    scene = Scene(*fakes)
    scene.play(10)
    assert scene.changes == [(opened, "5.5.5.5:4001")]
    assert scene.mapper.state.words.endswith(f"({name})")


def test_a_silent_router_costs_three_seconds():
    scene = Scene(*(FakeProtocol(name, probes_s=None) for name in ("PCP", "NAT-PMP", "UPnP")))
    scene.play(3.01)
    assert scene.mapper.state.words.endswith("(PCP: no answer; NAT-PMP: no answer; UPnP: no answer)")


def test_a_refusal_is_reported_with_reasons_and_a_hint():
    fakes = FakeProtocol("PCP", probes_s=None), FakeProtocol("NAT-PMP"), FakeProtocol("UPnP")
    fakes[1].failure, fakes[2].failure = "not allowed", "error 606"
    scene = Scene(*fakes)
    scene.play(10)
    assert scene.changes == []
    state = scene.mapper.state
    assert state.words.endswith("(PCP: no answer; NAT-PMP: not allowed; UPnP: error 606)")
    assert "forward TCP port 4001 to 192.168.1.2;" in state.hint


def test_a_failure_to_open_leads_to_the_next_protocol():
    first, second = FakeProtocol("PCP"), FakeProtocol("UPnP")
    first.lease_s = 0  # opened nothing
    scene = Scene(first, second)
    scene.play(10)
    assert scene.mapper.state.words.endswith("(UPnP)")


def test_a_lease_is_renewed_at_half_with_the_port_that_was_given():
    one = FakeProtocol("PCP")
    one.outside = 5001
    scene = Scene(one)
    scene.play(8000)
    assert one.did[:4] == [
        (0.1, "probe"),
        (0.2, "open 4001 4001"),
        (3600.3, "open 4001 5001"),
        (7200.4, "open 4001 5001"),
    ]
    assert scene.changes == [(0.2, "5.5.5.5:5001")]


@pytest.mark.parametrize(("lease_s", "pause_s"), [(1, RENEW_MIN_S), (300, 150.0), (2**32 - 1, 3600.0)])
def test_the_renewal_interval_is_clamped(lease_s, pause_s):
    one = FakeProtocol("PCP", lease_s=lease_s)
    Scene(one).play(4000)
    assert one.did[2] == (round(0.3 + pause_s, 3), "open 4001 4001")


def test_an_address_change_is_reported():
    one = FakeProtocol("PCP")
    scene = Scene(one)
    scene.play(4000, (1000, lambda: setattr(one, "host", "5.5.5.6")))
    assert scene.changes == [(0.2, "5.5.5.5:4001"), (3600.3, "5.5.5.6:4001")]


def test_a_lost_mapping_is_retried_with_all_protocols():
    first, second = FakeProtocol("PCP"), FakeProtocol("UPnP")
    scene = Scene(first, second)
    scene.play(4000, (1000, lambda: setattr(first, "failure", "not allowed")))
    assert scene.changes == [(0.2, "5.5.5.5:4001")]
    assert scene.mapper.state.words.endswith("(UPnP)")
    assert second.did[-1][1] == "close 4001 4001"


def test_a_router_that_opens_nothing_is_asked_again_later():
    one = FakeProtocol("UPnP")
    one.failure = "error 606"
    scene = Scene(one)
    scene.play(2 * RETRY_S, (20, lambda: setattr(one, "failure", "")))
    assert scene.changes == [(15 + 30 + 0.4, "5.5.5.5:4001")]


def test_a_new_network_is_asked_at_once_but_no_router_is_flooded():
    one = FakeProtocol("PCP")
    scene = Scene(one)
    scene.gateway = None

    def move() -> None:
        scene.gateway = Gateway("192.168.7.1", "192.168.7.2")
        scene.mapper.check_now()

    scene.play(200, (100, move), *((100 + i / 100, scene.mapper.check_now) for i in range(300)))
    assert scene.changes == [(100.2, "5.5.5.5:4001")]
    assert [when for when, what in one.did if what.startswith("open")] == [
        100.2,
        round(100.2 + PAUSE_S + 0.1, 3),
    ]


def test_a_lost_network_is_reported():
    scene = Scene(FakeProtocol("PCP"))

    def leave() -> None:
        scene.gateway = None
        scene.mapper.check_now()

    scene.play(100, (50, leave))
    assert scene.changes == [(0.2, "5.5.5.5:4001"), (50, "None")]
    assert "no router for IPv4 was found" in scene.mapper.state.words
    assert scene.ended == 100


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("192.168.0.7", "private address 192.168.0.7: another router is in front (double NAT)"),
        ("100.64.3.4", "carrier NAT"),
        ("127.0.0.1", "double NAT"),
    ],
)
def test_double_nat_is_reported_and_the_port_released(host, expected):
    first, second = FakeProtocol("PCP", host), FakeProtocol("UPnP", host)
    scene = Scene(first, second)
    scene.play(10)
    assert scene.changes == []
    assert expected in scene.mapper.state.words
    assert "bridge" in scene.mapper.state.hint
    assert first.did[1:] == [(0.2, "open 4001 4001"), (0.3, "close 4001 4001")]
    assert [what for _, what in second.did] in ([], ["probe"])


def test_a_router_that_is_offline_is_no_double_nat_and_keeps_no_port_open():
    one = FakeProtocol("PCP", "0.0.0.0")
    scene = Scene(one)
    scene.play(10)
    assert "no connection to the internet" in scene.mapper.state.words
    assert one.did[1:] == [(0.2, "open 4001 4001"), (0.3, "close 4001 4001")]


@pytest.mark.parametrize(
    ("gateway", "listen", "expected"),
    [
        (None, "", "no router for IPv4 was found"),
        (Gateway("5.5.5.1", "5.5.5.2"), "", "public address"),
        (HOME, "127.0.0.1", "`listen` is 127.0.0.1"),
    ],
)
def test_needless_requests_are_not_sent(gateway, listen, expected):
    one = FakeProtocol("PCP")
    scene = Scene(one, listen=listen)
    scene.gateway = gateway
    scene.play(10)
    assert expected in scene.mapper.state.words
    assert one.did == []


def test_a_node_that_listens_on_the_address_towards_the_router_asks_it():
    scene = Scene(FakeProtocol("PCP"), listen=HOME.own)
    scene.play(10)
    assert scene.mapper.state.address == Address("5.5.5.5", 4001)


def test_ipv6_needs_a_public_address_and_a_hole_in_the_firewall():
    one = FakeProtocol("PCP", "2a00:1450::2")
    scene = Scene(one, version=6)
    for gateway, expected in (
        (None, "no router for IPv6"),
        (Gateway("fe80::1%eth0", "fd00::2"), "no public IPv6 address"),
        (Gateway("fe80::1%eth0", "2a00:1450::2"), "opened [2a00:1450::2]:4001"),
    ):
        scene.gateway = gateway
        scene.play(5)
        assert expected in scene.mapper.state.words
    one.failure = "refused"
    scene.play(5)
    assert "let TCP port 4001 to 2a00:1450::2 through" in scene.mapper.state.hint


def test_a_pending_mapping_is_deleted_at_shutdown():
    one = FakeProtocol("PCP")
    one.opens_s = 3.0
    Scene(one).play(1)
    assert one.did == [(0.1, "probe"), (1.1, "close 4001 4001")]


def test_shutdown_does_not_wait_for_a_silent_router():
    one = FakeProtocol("PCP")
    one.closes_s = 100.0
    scene = Scene(one)
    scene.play(10)
    assert scene.ended == 10 + CLOSE_S


def test_a_port_outlasts_a_silent_router_until_its_lease_ends():
    for until, addresses in ((3700, ["5.5.5.5:4001"]), (9000, ["5.5.5.5:4001", "None"])):
        one = FakeProtocol("NAT-PMP")
        scene, fail = Scene(one), partial(setattr, one, "failure")
        scene.play(8000, (3500, partial(fail, "silence")), (until, partial(fail, "")))
        assert [address for _, address in scene.changes] == addresses
        assert all(when > 7200 for when, _ in scene.changes[1:])


def test_a_port_without_an_address_is_left_to_members_to_find():
    scene = Scene(FakeProtocol("UPnP", ""))
    scene.play(10)
    state = scene.mapper.state
    assert (state.address, state.port, state.hint) == (None, 4001, "")


def test_the_hint_fits_the_gateway():
    scene = Scene(FakeProtocol("UPnP", lease_s=0))
    scene.play(10)
    assert scene.mapper.state.hint.startswith("UPnP is on")
    scene = Scene(FakeProtocol("UPnP", probes_s=None))
    scene.gateway = Gateway(
        "172.28.240.1", "172.28.240.7", looks_virtual("172.28.240.1", "255.255.240.0", "")
    )
    scene.play(10)
    assert "WSL2" in scene.mapper.state.hint
    assert not looks_virtual("192.168.1.1", "255.255.255.0", "6.6-microsoft-standard-WSL2"), "mirrored"
