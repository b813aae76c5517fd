"""Two computers, made of network namespaces, find each other on the networks that they share."""

import asyncio
import gc
import os
import shutil
import socket
import sys
from collections.abc import AsyncIterator, Sequence
from functools import partial
from random import Random

import psutil
import pytest

from lab.net.namespaces import Computer, inside
from p2ptrain.net.addresses import Address, is_dialable
from p2ptrain.net.admission.invite import EntryPoint, Invite
from p2ptrain.net.admission.join import join
from p2ptrain.net.admission.join_request import request_to_join
from p2ptrain.net.event_loop import Background
from p2ptrain.net.interfaces import Interface, usable_interfaces
from p2ptrain.net.lan import LanDiscovery, SwarmListing, search
from p2ptrain.net.trust.certificates import Role
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.types import PeerId, SwarmId

pytestmark = [
    pytest.mark.filterwarnings("ignore::ResourceWarning"),  # zeroconf drops sockets that it cannot bind
    pytest.mark.skipif(
        sys.platform != "linux" or os.geteuid() != 0 or shutil.which("ip") is None,
        reason="makes network namespaces: needs Linux, root and the command `ip` (iproute2)",
    ),
]


class Member(Computer):
    """A computer that searches its networks on a thread. `found` holds the other's latest addresses."""

    def __init__(self, number: int) -> None:
        super().__init__(f"p2pt-lab-{os.getpid()}-member{number}")
        self.number = number
        self.found: list[str] = []
        self.states: list[str] = []
        self.searching = Background()

    @property
    def state(self) -> str:
        return self.states[-1] if self.states else ""

    def is_up(self, link: str) -> bool:
        with inside(self.name):
            return psutil.net_if_stats()[link].isup

    def search(self, listing: SwarmListing | None = None) -> None:
        def found(_: PeerId, addresses: Sequence[Address]) -> None:
            self.found = sorted(map(str, addresses))

        me, port = PeerId(bytes([self.number]) * 32), 5000 + self.number
        options = {"look_every_s": 0.1, "visible": lambda: listing}
        lan = LanDiscovery(SwarmId(bytes(32)), me, port, found, self.states.append, **options)
        self.searching.start(self.call(lan.run(), timeout_s=120.0))

    def add_interfaces(self, second_lan: str) -> None:
        """Give addresses to both networks, and add typical virtual and unused interfaces."""
        lines = ["link add docker0 type bridge"]
        for name, end in (("container", "inside"), ("away", "beyond"), ("eth9", "eth8")):
            lines += [f"link add {name} type veth peer name {end}", f"link set {end} up"]
        lines += ["link set container up master docker0", "link set away multicast off"]
        for name, address in (
            ("eth0", f"10.77.0.{self.number}/24"),
            (second_lan, f"10.78.0.{self.number}/24"),
            ("docker0", "172.17.0.1/16"),
            ("away", f"10.80.0.{self.number}/24"),
        ):
            lines += [f"address add {address} dev {name}", f"link set {name} up"]
        self.ip(*lines, f"address add 10.79.0.{self.number}/24 dev eth9")


@pytest.fixture
async def computers(monkeypatch, until) -> AsyncIterator[tuple[Member, Member]]:
    """Two computers that share two networks."""
    monkeypatch.setattr(psutil, "PROCFS_PATH", "/proc/thread-self")  # each thread has its own interfaces
    first, second = Member(1), Member(2)
    try:
        first.ip(
            f"link add eth0 type veth peer name eth0 netns {second.name}",
            f"link add port1 type veth peer name eth1 netns {second.name}",
            "link add br0 type bridge",
            "link set port1 up master br0",
        )
        first.add_interfaces("br0")
        second.add_interfaces("eth1")
        # The kernel reports a carrier up to a second late.
        for computer, link in ((first, "br0"), (first, "eth0"), (second, "eth0"), (second, "eth1")):
            await until(partial(computer.is_up, link))
        yield first, second
    finally:
        for computer in (first, second):
            await computer.searching.cancel()
            await computer.end()
        gc.collect()


async def test_two_computers_find_each_other_on_every_network_that_they_share(computers, until):
    first, second = computers
    for computer in computers:
        computer.search()
    await until(lambda: first.found == ["10.77.0.2:5002", "10.78.0.2:5002"])
    await until(lambda: second.found == ["10.77.0.1:5001", "10.78.0.1:5001"])
    await until(lambda: first.state and second.state)  # a member can find its peer before it has a state
    assert first.state == "announced on br0, eth0"
    assert second.state == "announced on eth0, eth1"


async def test_two_computers_find_each_other_when_the_network_comes_late_and_changes(computers, until):
    first, second = computers
    second.ip("link set eth0 down", "link set eth1 down")
    first.search()
    second.search()
    await until(lambda: second.state == "no local network")
    second.ip("link set eth1 up")
    await until(lambda: (first.found, second.found) == (["10.78.0.2:5002"], ["10.78.0.1:5001"]))
    second.ip("link del eth1")
    await until(lambda: second.state == "no local network")
    second.ip("link set eth0 up")
    await until(lambda: second.found == ["10.77.0.1:5001"])


async def test_a_taken_port_is_reported_once(computers, until):
    first, _ = computers
    with inside(first.name):
        taken = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with taken:
        taken.bind(("", 5353))
        first.search()
        await until(lambda: first.state)
        await asyncio.sleep(0.3)  # it tries again
        await first.searching.cancel()
    assert len(first.states) == 1
    assert "UDP port 5353" in first.state


async def test_two_computers_that_have_only_ipv6(computers, until):
    first, second = computers
    for one in computers:
        one.ip("address flush to 10.0.0.0/8", f"address add fd77::{one.number}/64 dev eth0 nodad")
        one.search()
    await until(lambda: (first.found, second.found) == (["[fd77::2]:5002"], ["[fd77::1]:5001"]))


async def test_two_computers_on_one_cable_find_each_other(computers, until):
    for one in computers:
        one.ip("address flush to 10.0.0.0/8", f"address add 169.254.7.{one.number}/16 dev eth0")
        one.search()
    await until(lambda: "169.254.7.2:5002" in computers[0].found)


@pytest.mark.parametrize("adapters", [5, 24])
async def test_each_network_hears_only_its_own_addresses_among_any_adapters(computers, until, adapters):
    first, second = computers
    random = Random(adapters)
    for computer in computers:
        for at in range(adapters):
            name, net = f"{random.choice(['Hamachi', 'Radmin', 'VMware'])}{at}", f"{computer.number}{at:02}"
            computer.ip(f"link add {name} up type veth peer name end{at}", f"link set end{at} up")
            for last in range(1, random.randint(2, 4)):
                computer.ip(
                    *(
                        f"address add {one} dev {name}"
                        for one in (f"10.{net}.{last}.1/24", f"fd00:{net}::{last}/64")
                    )
                )
            await until(partial(computer.is_up, name))
    first.search(SwarmListing("ours", "digits"))
    second.search()
    await until(lambda: second.found == ["10.77.0.1:5001", "10.78.0.1:5001"], 60.0)

    async def heard(interfaces):
        while not (found := await search(interfaces or usable_interfaces(), 1.0)):
            pass
        return {address.host for one in found for address in one.addresses}

    assert await second.call(heard(()), timeout_s=60.0) <= {"10.77.0.1", "10.78.0.1"}
    believes_any = Interface("eth0", ("10.77.0.2",), ("0.0.0.0/0", "::/0"))
    assert await second.call(heard([believes_any]), timeout_s=60.0) <= {"10.77.0.1", "10.78.0.1"}


@pytest.mark.skipif(shutil.which("nft") is None, reason="needs nftables")
@pytest.mark.parametrize(
    "verdict",
    [
        "drop",  # ufw's default, and Windows'
        "reject with icmpx admin-prohibited",  # firewalld's
        "reject with icmp type host-prohibited",  # Red Hat's iptables
        "reject",
        "reject with tcp reset",
    ],
)
async def test_a_neighbours_firewall_is_named_with_the_port(computers, monkeypatch, verdict):
    monkeypatch.setattr("p2ptrain.net.reach.connector.CONNECT_S", 0.3)
    monkeypatch.setattr("p2ptrain.net.admission.join.PROBE_S", 0.3)
    first, second = computers
    port, peer, me = Random(verdict).randrange(1024, 65536), Identity.create().peer, Identity.create()
    rule = f"type filter hook input priority 0; tcp dport {port} {verdict};"
    first.nft(f"table inet guard {{\nchain arriving {{ {rule} }}\n}}")
    second.ip("route add 10.99.0.0/24 via 10.77.0.1")
    first.ip("address add 10.99.0.1/32 dev lo")

    async def hint(asking):
        with pytest.raises(UnreachableError) as raised:
            await second.call(asking)
        return raised.value.hint

    for host, is_neighbour in (("10.77.0.1", True), ("10.99.0.1", False)):
        asking = request_to_join(peer, [Address(host, port)], SwarmId(bytes(32)), me, print, is_dialable)
        invite = Invite(
            bytes(32), Role.MEMBER, False, 0, 1, bytes(32), bytes(64), (EntryPoint(host, port, peer),)
        )
        for one in (asking, join(invite, me, is_dialable)):
            assert (f"TCP port {port} in that computer's firewall" in await hint(one)) is is_neighbour
