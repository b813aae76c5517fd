"""The doctor's peer checks: with canned results, over real sockets, and behind simulated routers."""

import asyncio
import shutil
import socket
import time
from collections.abc import AsyncIterator
from datetime import timedelta
from functools import partial
from pathlib import Path

import msgspec
import pytest

from lab.daemon.helpers import until, wait_for_link
from lab.daemon.homes import PATIENCE_S, Daemon
from lab.net.namespaces import inside
from lab.net.nat_lab import Lab, needs_lab
from p2ptrain.bench.local_swarm import CONFIG
from p2ptrain.control.api import Finding
from p2ptrain.control.client import Client
from p2ptrain.daemon.doctor import network, reachability
from p2ptrain.daemon.doctor.findings import skipped
from p2ptrain.daemon.doctor.network import CheckupContext, examine
from p2ptrain.daemon.doctor.reachability import REPLACED_OFTEN, CloneEvidence, classify, subnet_test
from p2ptrain.home.config import NetworkSettings
from p2ptrain.home.swarms import free_port
from p2ptrain.net.addresses import Address
from p2ptrain.net.reach.dial_back import DialBack, DialBackOutcome, DialBackResult
from p2ptrain.net.router.portmap import DOUBLE_NAT_HINT, PortState
from p2ptrain.net.speed_test import LinkSpeed
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol.types import PeerId
from tests.daemon.conftest import MakeHome
from tests.daemon.findings import assert_problem, of
from tests.net.conftest import Node, Swarm

ANNA, BERT = PeerId(bytes(32)), PeerId(bytes([1]) * 32)
OURS, WRONG = Address("5.5.5.9", 4001), Address("6.6.6.6", 4001)
FAR, FARTHER = "7.7.7.7", "8.8.8.8"
HOME = "192.168.1.23"
CLOSED = PortState(None, "the router opens no port", "switch on UPnP")
OPENED = PortState(OURS, "the router opened 5.5.5.9:4001")
BEHIND = PortState(None, "the router opens ports, but has a private address", DOUBLE_NAT_HINT)


def results(*seen: DialBackResult, at: str = FAR) -> reachability.DialBackResults:
    return classify(seen, subnet_test(["192.168.1.0/24"]), lambda _: at)


def outside(*seen: DialBackResult, at: str = FAR, router: PortState = CLOSED, relays: int = 0) -> Finding:
    return reachability.outside(results(*seen, at=at), 4001, HOME, router, relays)


REACHED = DialBackResult(ANNA, DialBackOutcome.REACHED, OURS, FAR)
SILENT = DialBackResult(BERT, DialBackOutcome.SILENT, OURS)
NEARBY = DialBackResult(ANNA, DialBackOutcome.REACHED, Address(HOME, 4001), "192.168.1.7")

# -- findings from dial-back results ---------------------------------------------------------------


def test_a_reachable_node_is_ok() -> None:
    assert str(OURS) in outside(REACHED).seen
    assert outside(REACHED, SILENT).state == "ok"
    assert "port 4001" in outside(REACHED, DialBackResult(BERT, DialBackOutcome.SILENT, WRONG)).seen


@pytest.mark.parametrize(
    ("outcome", "seen", "repair"),
    [
        (DialBackOutcome.SILENT, "nothing answers", f"forward TCP port 4001 to {HOME}"),
        (DialBackOutcome.REFUSED, "refused", f"forward TCP port 4001 to {HOME}"),
        (DialBackOutcome.NO_ROUTE, "no route", f"forward TCP port 4001 to {HOME}"),
        (DialBackOutcome.STRANGER, "another p2ptrain", "set another `port`"),
        (DialBackOutcome.NOT_TLS, "something else", "set another `port`"),
    ],
)
def test_an_unreachable_node_gets_router_advice(outcome: DialBackOutcome, seen: str, repair: str) -> None:
    found = outside(DialBackResult(ANNA, outcome, OURS), relays=2)
    assert_problem(found, "warning", seen, repair)
    assert "2 relays" in found.seen


def test_the_advice_depends_on_the_router_state() -> None:
    assert_problem(outside(SILENT, router=OPENED), "warning", "nothing answers", "firewall")
    assert_problem(outside(SILENT, router=BEHIND), "warning", "nothing answers", "see router")
    public = reachability.outside(results(SILENT), 4001, "5.5.5.9", CLOSED, 0)
    assert_problem(public, "warning", "nothing answers", "firewall")


def test_lan_peers_only_test_the_firewall() -> None:
    assert "only members on this network" in outside(NEARBY, at="192.168.1.7").seen
    firewalled = DialBackResult(ANNA, DialBackOutcome.SILENT, Address(HOME, 4001))
    assert_problem(outside(firewalled, at="192.168.1.7"), "warning", "a member on this network", "firewall")
    assert outside(NEARBY, SILENT, at=FARTHER).state == "warning"


@pytest.mark.parametrize(
    "outcome",
    [DialBackOutcome.UNSEEN, DialBackOutcome.BUSY, DialBackOutcome.FORBIDDEN, DialBackOutcome.NO_ANSWER],
)
def test_inconclusive_dial_backs_are_skipped(outcome: DialBackOutcome) -> None:
    assert outside(DialBackResult(ANNA, outcome)).state == "skipped"
    assert outside().state == "skipped"


def test_clocks_are_compared_and_one_liar_raises_no_alarm() -> None:
    def clock(*offsets: float | None) -> Finding:
        return reachability.clock(
            [DialBackResult(ANNA, DialBackOutcome.SILENT, offset_s=offset) for offset in offsets]
        )

    assert clock().state == clock(None).state == "skipped"
    assert clock(1.9).state == clock(-1.9).state == clock(3600.0, 0.1).state == "ok"
    assert_problem(clock(3.0), "warning", "3 s behind a member's", "NTP")
    assert_problem(clock(-400.0, -401.0), "failure", "400 s ahead of 2 members'", "NTP")


def test_a_missing_port_mapping_matters_only_if_the_node_is_unreachable() -> None:
    assert reachability.mapping(OPENED, results(SILENT)).state == "ok"
    assert_problem(reachability.mapping(CLOSED, results(SILENT)), "warning", "opens no port", "UPnP")
    assert reachability.mapping(CLOSED, results(REACHED)).state == "ok"
    assert reachability.mapping(PortState(None, "was not asked"), results()).state == "skipped"


def test_cgnat_is_detected_in_three_ways() -> None:
    assert_problem(
        reachability.provider(CLOSED, "100.64.7.7", results()),
        "warning",
        "100.64.7.7 (CGNAT)",
        "ask the provider",
    )
    assert_problem(
        reachability.provider(BEHIND, "", results()), "warning", "second router", "ask the provider"
    )
    seen = DialBackResult(ANNA, DialBackOutcome.SILENT, WRONG)
    assert_problem(
        reachability.provider(OPENED, "", results(seen)), "warning", "members see 6.6.6.6", "ask the provider"
    )
    assert reachability.provider(OPENED, "", results(SILENT)).state == "ok"
    assert reachability.provider(OPENED, "100.64.7.7", results(REACHED)).state == "ok"
    assert reachability.provider(CLOSED, "", results(SILENT)).state == "skipped"


def test_an_unreachable_node_needs_a_relay() -> None:
    assert "anna" in reachability.relay(["anna"], results(SILENT)).seen
    assert reachability.relay([], results(REACHED)).state == "ok"
    assert reachability.relay([], results()).state == "skipped"
    assert_problem(reachability.relay([], results(SILENT)), "warning", "none", "bootstrap")


def test_peers_that_are_missing_or_silent_are_reported() -> None:
    assert reachability.peers([], 0, 0).state == "skipped"
    assert_problem(reachability.peers([], 0, 3), "warning", "none of 3", "p2ptrain peers")
    rows = [("anna", "direct 7.7.7.7 port 1", 0.0123), ("bert", "relay through x", None)]
    assert_problem(reachability.peers(rows, 2, 2), "warning", "bert relay through x, no answer", "overloaded")
    assert "anna direct 7.7.7.7 port 1, 12 ms" in reachability.peers(rows[:1], 1, 2).seen


def test_each_sign_of_a_cloned_identity_is_reported() -> None:
    assert reachability.copies(CloneEvidence(replaced=REPLACED_OFTEN - 1)).state == "ok"
    assert_problem(
        reachability.copies(CloneEvidence(replaced=REPLACED_OFTEN)), "warning", "5 times", "identity.pem"
    )
    assert_problem(
        reachability.copies(CloneEvidence(signed=1)), "failure", "signs with a copy", "identity.pem"
    )
    assert_problem(reachability.copies(CloneEvidence(twin=OURS)), "failure", "5.5.5.9:4001", "identity.pem")


def test_the_local_network_and_the_speed() -> None:
    assert_problem(reachability.lan("UDP port 5353 is taken", False, 0), "warning", "5353", "invite")
    assert "guest network" in reachability.lan("announced on eth0", True, 0).seen
    assert reachability.lan("announced on eth0", True, 2).seen == "announced on eth0"
    assert reachability.speed(None, "", "nobody").state == "skipped"
    words = reachability.speed(LinkSpeed(125_000, 12_500_000, 2_000_000), "anna", "").seen
    assert all(term in words for term in ("↑ 1.0 Mbit/s", "↓ 100 Mbit/s", "anna", "2.0 MB"))


# -- over real sockets -----------------------------------------------------------------------------


@pytest.fixture
async def swarm() -> AsyncIterator[Swarm]:
    swarm = Swarm()
    yield swarm
    await swarm.close()


async def checkup(node: Node, router: PortState = CLOSED) -> tuple[Finding, ...]:
    lan = skipped("lan", "not searched")
    found = await examine(CheckupContext(node.transport, 2, lambda _: "anna", router, lan, CloneEvidence()))
    return found.findings


async def test_peer_checks_are_skipped_without_peers(swarm: Swarm) -> None:
    found = await checkup(await swarm.node())
    assert {one.name for one in found if one.state == "ok"} == {"copies"}
    assert of(found, "outside").state == of(found, "clock").state == "skipped"


async def test_the_speed_test_is_skipped_while_transfers_are_blocked(swarm: Swarm) -> None:
    one, other = await swarm.pair()
    assert await one.dial(other)
    one.transport.bound(0, 0, is_blocked=True)
    found = of(await checkup(one), "speed")
    assert (found.state, "paused" in found.seen) == ("skipped", True)


async def test_peer_checks_measure_a_connected_member(swarm: Swarm) -> None:
    one, other = await swarm.pair()
    assert await one.dial(other)
    found = await checkup(one)
    assert of(found, "clock").state == "ok"
    assert "anna direct 127.0.0.1" in of(found, "peers").seen
    assert "Mbit/s with anna" in of(found, "speed").seen
    assert "they got through" in of(found, "outside").seen


async def test_a_wrong_clock_is_detected(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    other, late = await swarm.node(), partial(DialBack, clock=lambda: wall_clock() - timedelta(minutes=10))
    monkeypatch.setattr("p2ptrain.net.transport.DialBack", late)
    one = await swarm.node()
    assert await one.dial(other)
    assert_problem(of(await checkup(one), "clock"), "failure", "600 s behind", "NTP")


async def test_a_misdirected_port_is_detected(swarm: Swarm) -> None:
    """The router may forward the port to another computer, or a firewall may close it."""
    one, other = await swarm.pair()
    assert await one.dial(other)
    with socket.create_server(("127.0.0.1", 0)) as closed:
        port = closed.getsockname()[1]
    elsewhere = await checkup(one, PortState(Address("127.0.0.1", port), "the router opened it"))
    seen = f"127.0.0.1:{port}: the connection is refused"
    assert_problem(of(elsewhere, "outside"), "warning", seen, "firewall")
    third = await swarm.node()
    elsewhere = await checkup(one, PortState(Address("127.0.0.1", third.transport.port), "opened"))
    assert_problem(of(elsewhere, "outside"), "warning", "another p2ptrain answers", "firewall")


async def test_checks_of_hung_members_time_out(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    one, other = await swarm.pair()
    assert await one.dial(other)
    for name in ("TRIP_S", "DIAL_BACK_S", "SPEED_S"):
        monkeypatch.setattr(f"p2ptrain.daemon.doctor.network.{name}", 0.0)
    found = await checkup(one)
    assert_problem(of(found, "peers"), "warning", "no answer", "overloaded")
    assert of(found, "speed").state == of(found, "outside").state == "skipped"


# -- whole daemons ---------------------------------------------------------------------------------


@pytest.mark.usefixtures("short_timers")
def test_daemons_detect_a_shared_identity(homes: MakeHome) -> None:
    first, second, copy = homes("first"), homes("second"), homes("copy")
    first.found()
    first.start_paused()
    assert second.join(first.invite()).code == 0
    shutil.copytree(second.home, copy.home, dirs_exist_ok=True)
    (copy.home / "config.toml").write_text(CONFIG.replace("lan =", f"port = {free_port()}\nlan ="))
    second.start_paused()
    copy.start_paused()

    def detected() -> bool:
        return any(
            of(Client(home.control).checkup().findings, "copies").state != "ok" for home in (second, copy)
        )

    until(detected, "neither of the two noticed")
    assert of(Client(first.control).checkup().findings, "copies").state == "ok"


# -- homes behind routers --------------------------------------------------------------------------


FIREWALL = """
table inet wall {
    chain input {
        type filter hook input priority 0;
        iifname "eth0" tcp flags & (syn | ack) == syn drop
    }
}"""


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    async with Lab() as lab:
        yield lab


async def doctor(daemon: Daemon, wanted: dict[str, str]) -> tuple[Finding, ...]:
    """Repeat the checks until the named findings reach the wanted states."""
    ends = time.monotonic() + PATIENCE_S
    while True:
        answer = msgspec.json.decode(await daemon.command("doctor", "--json"))
        found = tuple(msgspec.convert(one, Finding) for one in answer["findings"])
        states = {name: of(found, name).state for name in wanted}
        if states == wanted or time.monotonic() > ends:
            assert states == wanted, found
            return found
        await asyncio.sleep(1.0)


@pytest.mark.nat
@needs_lab
@pytest.mark.thorough
async def test_the_doctor_behind_routers_and_firewalls(lab: Lab, tmp_path: Path) -> None:
    """Covers a closed router, a router with port mapping, and a public host with a firewall."""
    server = Daemon(lab.home("server"), tmp_path)
    server.create_swarm()
    await server.start("bootstrap")
    await server.until(lambda status: status.node.state == "serving", "it does not serve")
    invite = await server.invite()
    good = dict.fromkeys(("clock", "peers", "speed", "port"), "ok")
    found = []
    for name, kind, wanted in (
        ("a", "port-preserving", {"outside": "warning", "router": "warning", "relay": "ok"}),
        ("b", "mapper", {"outside": "ok", "router": "ok", "provider": "ok", "relay": "ok"}),
        ("c", "open", {"outside": "warning"}),
    ):
        daemon = Daemon(lab.home(name, kind), tmp_path)
        await daemon.command("join", invite, "--yes")
        if kind == "open":
            daemon.home.nft(FIREWALL)
        await daemon.start("bootstrap")
        await daemon.until(lambda s: any(one.connected for one in s.node.peers), "it stays alone")
        found.append(await doctor(daemon, {**good, **wanted}))
        await daemon.stop()
    closed, mapper, walled = found
    assert_problem(of(closed, "outside"), "warning", "nothing answers there", "to 192.168.1.")
    assert_problem(of(closed, "router"), "warning", "no port", "UPnP")
    assert "got through" in of(mapper, "outside").seen
    assert_problem(of(walled, "outside"), "warning", "nothing answers there", "firewall")


@pytest.mark.nat
@needs_lab
async def test_an_outage_and_a_vpn_are_detected(lab: Lab) -> None:
    home = lab.home("a", "open")

    def check() -> tuple[Finding, Finding]:
        with inside(home.name):
            return network.internet(), network.networks(NetworkSettings())

    wait_for_link(home.name)
    assert [one.state for one in check()] == ["ok", "ok"]
    home.ip(
        "link add wg0 type veth peer name other",
        "link set other up",
        "address add 10.8.0.2/24 dev wg0",
        "link set wg0 up",
        "route replace default dev wg0",
    )
    wait_for_link(home.name, "wg0")
    assert_problem(check()[1], "warning", "VPN wg0")
    home.ip("link del wg0")
    home.cut()
    internet, networks = check()
    assert_problem(internet, "warning", "no route")
    assert networks.seen == "no local network"
