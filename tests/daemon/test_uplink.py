"""The uplink is measured soon, then rarely, against members that are reached directly if there are any."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from p2ptrain.daemon.peers.uplink import UplinkMeter, spare_the_line
from p2ptrain.net import speed_test
from p2ptrain.net.addresses import Address
from p2ptrain.net.channel.throttle import Throttle
from p2ptrain.net.channel.traffic import Bandwidth, TrafficMeter
from p2ptrain.net.event_loop import loop_time
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.types import PeerId
from tests.net.virtual import run

A, B = PeerId(b"a" * 32), PeerId(b"b" * 32)
LINE, TRIP_S = 2.5e6, 0.05


class Line:
    """Stands in for the transport. `rates` holds what each member can receive; 0 refuses."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, rates: dict[PeerId, float]) -> None:
        self.rates, self.relayed, self.reports = rates, set[PeerId](), list[float]()
        self.bandwidth, self.traffic, self.port, self.other = Bandwidth(), TrafficMeter(), 1, 0.0
        self.blobs = SimpleNamespace(holding=lambda _: nullcontext())
        self.meter = UplinkMeter(self, lambda: list(self.rates), self.reports.append)  # type: ignore[arg-type]
        self.near, self.throttle = set[PeerId](), Throttle()
        monkeypatch.setattr(speed_test, "_take_time", self._take_time)
        monkeypatch.setattr(speed_test, "connect", lambda *_: asyncio.sleep(0))
        monkeypatch.setattr(
            speed_test, "_time_upload", lambda *to: self._take_time(to[0], "PUT", *to[1:], None)
        )

    @property
    def moved(self) -> tuple[int, int]:
        return self.traffic.total.up + round(self.other * loop_time()), 0

    def path_to(self, peer: PeerId) -> SimpleNamespace:
        host = "192.168.1.2" if peer in self.near else "5.5.5.5"
        return SimpleNamespace(is_relayed=peer in self.relayed, address=Address(host, 4001))

    async def _take_time(self, _: object, method: str, peer: PeerId, size: int, cap: object) -> float:
        if not self.rates[peer]:
            raise UnreachableError("it does not accept a speed test now")
        await asyncio.sleep(took_s := TRIP_S + size / (self.rates[peer] - self.other))
        return took_s

    async def wait(self, seconds: float) -> None:
        task = asyncio.create_task(self.meter.run())
        await asyncio.sleep(seconds)
        task.cancel()


@pytest.mark.parametrize("other", [0.0, 0.5 * LINE])
def test_a_slow_receiver_and_other_uploads_do_not_lower_the_result(monkeypatch, other):
    line = Line(monkeypatch, {A: 0.6 * LINE, B: LINE})
    line.other = other
    run(line.wait(2 * 3600))
    assert line.reports == pytest.approx([0.6 * LINE, LINE, LINE, LINE], rel=0.01)
    assert line.traffic.total.up < 6e6


def test_a_relayed_test_counts_half_and_is_repeated_on_a_direct_path(monkeypatch):
    async def story() -> None:
        line.relayed = {A, B}
        await line.wait(5)
        line.relayed = {A}
        await line.wait(5)

    line = Line(monkeypatch, {A: LINE / 2, B: LINE})
    run(story())
    assert line.reports == pytest.approx([LINE / 4, LINE])


def test_a_refusal_moves_on_to_the_next_member(monkeypatch):
    line = Line(monkeypatch, {A: 0, B: LINE})
    run(line.wait(8))
    assert line.reports == pytest.approx([LINE])


def test_the_users_limit_shortens_the_test_and_a_block_prevents_it(monkeypatch):
    async def story() -> None:
        line.bandwidth.up.is_blocked = True
        await line.wait(60)
        assert not line.traffic.total.up
        line.bandwidth.up.is_blocked, line.bandwidth.up.bytes_per_s = False, 50_000
        await line.wait(10)

    line = Line(monkeypatch, {A: LINE})
    run(story())
    assert line.traffic.total.up == speed_test.PIECES_BYTES[0]
    assert LINE / 2 < line.reports[0] <= LINE  # the limit itself is not measured


def test_a_test_on_the_local_network_counts_only_until_there_is_a_distant_partner(monkeypatch):
    async def story() -> None:
        await line.wait(5)
        line.rates[B] = LINE
        await line.wait(2 * 3600)

    line = Line(monkeypatch, {A: 10 * LINE})
    line.near = {A}
    run(story())
    assert line.reports[0] > 5 * LINE
    assert line.reports[1:] == pytest.approx([LINE] * 4)


@pytest.mark.parametrize(
    ("rates", "throttle"), [({A: 40 * LINE, B: LINE}, 0.85 * LINE), ({A: LINE}, 0), ({B: 40 * LINE}, 0)]
)
def test_other_strategies_throttle_only_what_could_fill_the_uplink(monkeypatch, rates, throttle):
    async def story() -> None:
        task = asyncio.create_task(spare_the_line(line, lambda: list(rates)))
        await asyncio.sleep(60)
        task.cancel()

    line = Line(monkeypatch, rates)
    line.near = {A}
    run(story())
    assert line.throttle.bytes_per_s == pytest.approx(throttle)
    assert (line.throttle.spares(A), line.throttle.spares(B)) == (True, False)
