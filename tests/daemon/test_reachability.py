"""The advertised addresses follow changes in the network, in virtual time."""

import asyncio
import socket
from collections.abc import Callable
from datetime import UTC, datetime
from types import SimpleNamespace

import psutil
import pytest

from p2ptrain.daemon.reachability import (
    ASK_AGAIN_S,
    DOUBT_S,
    LOOK_EVERY_S,
    SETTLE_S,
    TRUST_S,
    Reachability,
    own_addresses,
)
from p2ptrain.net.addresses import Address
from p2ptrain.net.router.portmap import PortState
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, peer_text
from tests.net.virtual import run

PORT = 4001
LAN = "192.168.1.2:4001"
PUBLIC = "[2a00:1450::2]:4001"
MAPPED = Address("5.5.5.5", 5001)
RELAYS = tuple(PeerId(bytes([number]) * 32) for number in range(3))
VIA = tuple(f"via:{peer_text(peer)}" for peer in RELAYS)


class Mapper:
    """A router's port, opened when the test says so."""

    def __init__(self, changed: Callable[[], None]) -> None:
        self.changed = changed
        self.state = PortState(None, "asked")
        self.did: list[str] = []

    def start(self, port: int) -> None:
        self.did.append(f"start {port}")

    def look_again(self) -> None:
        self.did.append("again")

    async def close(self) -> None:
        self.did.append("close")

    def open(self, address: Address | None) -> None:
        self.state = PortState(address, "opened")
        self.changed()


class Scene:
    """A node in a changing network. `answers` are successive dial-back results; the last one repeats."""

    def __init__(self, *own: str, answers: tuple[tuple[str, ...] | None, ...] = (None,)) -> None:
        self.own, self.answers = own or (LAN,), list(answers)
        self.told: list[tuple[float, tuple[str, ...]]] = []
        self.asked: list[tuple[float, int]] = []
        self.moves: list[float] = []
        self.patience_s = 0.0
        self.mapper: Mapper
        self.slept_s = 0.0
        self.reachability = Reachability(
            lambda: self.own,
            self.changed,
            self.prove,
            moved=self._moved,
            mappers=[self.build_mapper],
            clock=self._time_of_day,
        )

    def build_mapper(self, changed: Callable[[], None]) -> Mapper:
        self.mapper = Mapper(changed)
        return self.mapper

    def _now(self) -> float:
        return round(asyncio.get_running_loop().time(), 3)

    def _time_of_day(self) -> datetime:
        return datetime.fromtimestamp(self._now() + self.slept_s, UTC)

    def changed(self, addresses: tuple[str, ...]) -> None:
        self.told.append((self._now(), addresses))

    def _moved(self) -> None:
        self.moves.append(self._now())

    async def prove(self, port: int) -> tuple[str, ...] | None:
        self.asked.append((self._now(), port))
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        await asyncio.sleep(self.patience_s)
        return answer

    def play(self, for_s: float, *events: tuple[float, Callable[[], object]]) -> None:
        async def play() -> None:
            loop = asyncio.get_running_loop()
            self.reachability.start(PORT)
            for when, what in events:
                loop.call_at(when, what)
            await asyncio.sleep(for_s)
            await self.reachability.close()

        run(play())

    def set(self, **values: object) -> Callable[[], object]:
        return lambda: self.__dict__.update(values)


def test_nothing_is_announced_without_a_change():
    scene = Scene(LAN, PUBLIC)
    scene.play(1000)
    assert scene.reachability.addresses == (PUBLIC, LAN)
    assert scene.told == []
    assert scene.moves == []
    assert scene.mapper.did == ["start 4001", "close"]


def test_public_comes_first_then_the_router_then_the_lan_then_relays():
    scene = Scene(LAN, PUBLIC)
    scene.play(
        30, (5, lambda: scene.mapper.open(MAPPED)), (5.5, lambda: scene.reachability.set_relays(RELAYS[:2]))
    )
    assert scene.told == [(5 + SETTLE_S, (PUBLIC, str(MAPPED), LAN, *VIA[:2]))]


def test_a_lost_mapping_is_announced():
    scene = Scene()
    scene.play(30, (5, lambda: scene.mapper.open(MAPPED)), (15, lambda: scene.mapper.open(None)))
    assert [addresses for _, addresses in scene.told] == [(str(MAPPED), LAN), (LAN,)]


def test_ipv4_and_ipv6_are_opened_side_by_side():
    scene = Scene(LAN, PUBLIC)
    second: list[Mapper] = []

    def build(changed: Callable[[], None]) -> Mapper:
        second.append(Mapper(changed))
        return second[0]

    scene.reachability = Reachability(
        lambda: scene.own, scene.changed, scene.prove, mappers=[scene.build_mapper, build]
    )
    scene.mapper.state = PortState(None, "behind another router")
    assert scene.reachability.router.words == "behind another router"
    scene.play(10, (5, lambda: second[0].open(Address("2a00:1450::2", PORT))))
    assert scene.told == []  # it is the address that the computer has
    assert scene.asked == [(0, PORT), (5 + 2 * SETTLE_S, PORT)]
    assert scene.reachability.router.words == "opened"
    assert second[0].did == ["start 4001", "close"]


def test_however_many_addresses_there_are_each_kind_has_its_place():
    public = [f"[2a00:1450::{number}]:4001" for number in range(1, 8)]
    lan = [f"192.168.{number}.2:4001" for number in range(8)]
    scene = Scene(*lan, *public, answers=(("6.6.6.6:4001", "7.7.7.7:4001"),))
    scene.play(30, (5, lambda: scene.mapper.open(MAPPED)), (5, lambda: scene.reachability.set_relays(RELAYS)))
    expected = (*public[:3], "6.6.6.6:4001", str(MAPPED), lan[0], *VIA[:2])
    assert scene.reachability.addresses == expected
    assert len(expected) == limits.ADDRESSES_MAX
    assert all(len(address) <= limits.ADDRESS_CHARS_MAX for address in expected)


def test_a_new_network_is_announced_and_its_router_asked():
    scene = Scene(answers=(("6.6.6.6:4001",), None))
    moved = "192.168.7.9:4001"
    scene.play(100, (45, scene.set(own=(moved,))))
    assert scene.told == [(SETTLE_S, ("6.6.6.6:4001", LAN)), (2 * LOOK_EVERY_S + SETTLE_S, (moved,))]
    assert scene.moves == [2 * LOOK_EVERY_S + SETTLE_S]
    assert scene.mapper.did == ["start 4001", "again", "close"]


def test_nothing_is_announced_while_offline():
    """No peer could receive it, and it would soon be out of date."""
    scene = Scene(LAN)
    nowhere = ("127.0.0.1:4001",)
    scene.play(200, (45, scene.set(own=nowhere)), (100, scene.set(own=(LAN,))))
    assert (scene.told, scene.reachability.addresses) == ([], (LAN,))
    assert scene.moves == [4 * LOOK_EVERY_S], "but what was connected is lost"


def test_after_a_sleep_router_and_members_are_asked_again():
    """No address changed, and timers stood still; but the router forgot its promise hours ago."""
    scene = Scene(answers=(("6.6.6.6:4001",),))
    scene.play(200, (100, scene.set(slept_s=3 * 3600.0)))
    woke = 4 * LOOK_EVERY_S + SETTLE_S
    assert scene.mapper.did == ["start 4001", "again", "close"]
    assert scene.moves == [woke]
    assert scene.asked == [(0, PORT), (woke + SETTLE_S, PORT)]
    assert [addresses for _, addresses in scene.told] == [("6.6.6.6:4001", LAN)]


def test_members_are_asked_until_there_are_some_and_then_seldom():
    scene = Scene(answers=(None, None, ("6.6.6.6:4001",)))
    scene.play(TRUST_S + 100)
    assert scene.asked == [
        (0, PORT),
        (ASK_AGAIN_S, PORT),
        (2 * ASK_AGAIN_S, PORT),
        (2 * ASK_AGAIN_S + TRUST_S, PORT),
    ]
    assert scene.reachability.is_reachable
    assert "6.6.6.6:4001" in scene.reachability.summary
    assert [addresses for _, addresses in scene.told] == [("6.6.6.6:4001", LAN)]


def test_members_try_the_port_that_the_router_opened():
    scene = Scene(answers=((), (str(MAPPED),)))
    scene.play(30, (5, lambda: scene.mapper.open(MAPPED)))
    assert scene.asked == [(0, PORT), (5 + 2 * SETTLE_S, MAPPED.port)]
    assert scene.reachability.addresses == (str(MAPPED), LAN)
    assert scene.reachability.is_reachable


def test_only_a_second_failed_dial_back_is_believed():
    reached = ("6.6.6.6:4001",)
    scene = Scene(answers=(reached, (), reached, (), ()))
    seen = []
    times = (1, TRUST_S + 5, TRUST_S + DOUBT_S + 5, 2 * TRUST_S + DOUBT_S + 5, 2 * TRUST_S + 2 * DOUBT_S + 5)
    scene.play(3 * TRUST_S, *((when, lambda: seen.append(scene.reachability.is_reachable)) for when in times))
    assert seen == [True, True, True, True, False]
    assert scene.reachability.addresses == (LAN,)
    assert "cannot reach" in scene.reachability.summary


def test_a_router_whose_port_leads_nowhere_is_asked_again():
    scene = Scene(answers=((),))
    scene.play(30, (5, lambda: scene.mapper.open(MAPPED)))
    assert scene.mapper.did == ["start 4001", "again", "close"]


def test_being_reached_on_the_lan_is_not_being_reached():
    scene = Scene(answers=((LAN,),))
    scene.play(30, (5, lambda: scene.reachability.set_relays(RELAYS[:1])))
    assert not scene.reachability.is_reachable
    assert scene.reachability.summary.endswith("only through 1 relay")


def test_a_result_from_the_previous_network_is_discarded():
    scene = Scene(answers=(("6.6.6.6:4001",), None))
    scene.patience_s = 40.0
    scene.play(60, (5, scene.set(own=("192.168.7.9:4001",))))
    assert not scene.reachability.is_reachable


def test_requests_to_verify_are_batched():
    scene = Scene(answers=((),))
    scene.play(100, *((50 + i / 1000, scene.reachability.verify_soon) for i in range(100)))
    assert [when for when, _ in scene.asked] == [0, 50 + SETTLE_S]


def test_what_was_not_asked_is_not_claimed():
    scene = Scene()
    assert "not yet known" in scene.reachability.summary
    off = Reachability(lambda: (LAN,), lambda _: None, scene.prove)
    assert "map_port = false" in off.router.words
    assert off.addresses == (LAN,)


def computer(monkeypatch, **interfaces: list[str] | None) -> None:
    """Make up interfaces; None: it is down."""
    addresses = {
        name: [
            SimpleNamespace(family=socket.AF_INET6 if ":" in host else socket.AF_INET, address=host)
            for host in hosts or ["10.9.9.9"]
        ]
        for name, hosts in interfaces.items()
    }
    stats = {name: SimpleNamespace(isup=hosts is not None) for name, hosts in interfaces.items()}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: stats)


def test_own_addresses_omit_unusable_interfaces(monkeypatch):
    computer(
        monkeypatch,
        lo=["127.0.0.1", "::1"],
        docker0=["172.17.0.1"],
        eth0=["2a00:1450::2", "192.168.1.2", "fe80::1%eth0"],
        wlan0=None,
        tun0=["10.8.0.2"],
        **{"br-0123456789ab": ["172.18.0.1"]},
    )
    expected = ("192.168.1.2:7", "10.8.0.2:7", "[2a00:1450::2]:7")
    assert own_addresses("", 7) == own_addresses("0.0.0.0", 7) == own_addresses("::", 7) == expected
    assert own_addresses("192.168.1.2", 7) == ("192.168.1.2:7",)


@pytest.mark.parametrize(
    ("interfaces", "expected"),
    [
        ({"lo": ["127.0.0.1"], "docker0": ["172.17.0.1"]}, ("172.17.0.1:7",)),
        ({"lo": ["127.0.0.1"], "eth0": None}, ("127.0.0.1:7",)),
        ({}, ("127.0.0.1:7",)),
    ],
)
def test_own_addresses_where_there_is_no_network(monkeypatch, interfaces, expected):
    computer(monkeypatch, **interfaces)
    assert own_addresses("", 7) == expected


def test_an_error_while_polling_is_reported():
    scene, reported = Scene(), []

    async def play() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: reported.append(context["exception"])
        )
        scene.reachability.start(PORT)
        await asyncio.sleep(1)
        del scene.own
        await asyncio.sleep(LOOK_EVERY_S)
        assert list(map(type, reported)) == [AttributeError]
        await scene.reachability.close()

    run(play())


def test_sleep_is_noticed_when_the_loop_clock_keeps_running(monkeypatch):
    """As on Windows."""
    scene = Scene()

    def sleep() -> None:
        loop = asyncio.get_running_loop()
        time = loop.time
        monkeypatch.setattr(loop, "time", lambda: time() + 8000)

    scene.play(8100, (45, sleep))
    assert scene.moves == [8045]
