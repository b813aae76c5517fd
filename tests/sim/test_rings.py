"""Simulated rings give all participants one mean at one moment, or fail and name the culprit."""

import math
from collections.abc import Iterator

import pytest

from p2ptrain.protocol.effects import Reduce
from p2ptrain.protocol.inputs import Input, Reduced, ReduceFailed
from p2ptrain.protocol.types import Ranges, Ref, Slot
from p2ptrain.sim.conformance import SimSwarm, scenario
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.host import Host
from p2ptrain.sim.toy import SIZE

OUT = Slot(Ref("mean"))
INPUT = Slot(Ref("input"))
NAME = "a" * 32
SILENCE_S = 5.0


class Few:
    """Idle peers that reduce only when a test asks."""

    def __init__(self, patch: pytest.MonkeyPatch, count: int, faults: Faults | None = None) -> None:
        self.swarm = SimSwarm(scenario("restart", peers=count, faults=faults))
        self.hosts = self.swarm.hosts
        self.world = self.swarm.world
        self.world.run(0.5)
        self.group = tuple(host.peer for host in self.hosts)
        self.answers: dict[int, list[tuple[float, Input]]] = {host.number: [] for host in self.hosts}
        for number, host in enumerate(self.hosts):
            host.learner.take_over(INPUT, (), tuple(float(number + at) for at in range(SIZE)))
        feed = Host.feed

        def listen(host: Host, event: Input) -> None:
            if isinstance(event, Reduced | ReduceFailed):
                self.answers[host.number].append((self.world.now, event))
            feed(host, event)

        patch.setattr(Host, "feed", listen)

    def ask(self, number: int, weight: float = 1.0, ranges: Ranges = (), name: str = NAME) -> None:
        effect = Reduce("t", OUT, INPUT, weight, self.group, name, SILENCE_S, ranges)
        self.world.rings.ask(self.hosts[number], effect)

    def run(self, until: float) -> None:
        self.world.run(until)

    def slots(self) -> Iterator[tuple[float, ...] | None]:
        for host in self.hosts:
            yield host.learner.contribution(OUT, ())

    def kinds(self) -> list[list[type[Input]]]:
        return [[type(answer) for _, answer in answers] for answers in self.answers.values()]


def test_all_get_the_weighted_mean_at_the_same_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    few = Few(monkeypatch, 3)
    sent = [host.bytes_sent for host in few.hosts]
    for number, weight in enumerate((1.0, 2.0, 1.0)):
        few.ask(number, weight)
    few.run(3.0)
    assert few.kinds() == 3 * [[Reduced]]
    assert len({at for answers in few.answers.values() for at, _ in answers}) == 1
    slots = list(few.slots())
    assert slots == 3 * [slots[0]]
    assert slots[0] == pytest.approx([1.0 + at for at in range(SIZE)])
    moved = 2 * 2 / 3 * SIZE * 4
    assert all(host.bytes_sent - before >= int(moved) for host, before in zip(few.hosts, sent, strict=True))


def test_only_the_ranges_change(monkeypatch: pytest.MonkeyPatch) -> None:
    few = Few(monkeypatch, 2)
    for number in (0, 1):
        few.ask(number, ranges=((1, 3), (7, 8)))
    few.run(3.0)
    assert list(few.slots()) == 2 * [(0.0, 1.5, 2.5, 0.0, 0.0, 0.0, 0.0, 7.5)]


def test_duration_follows_bandwidth_and_latency(monkeypatch: pytest.MonkeyPatch) -> None:
    few = Few(monkeypatch, 4, Faults(upload=48.0, latency_s=0.25))
    began = few.world.now
    for number in range(4):
        few.ask(number)
    few.run(10.0)
    took = [at - began for answers in few.answers.values() for at, _ in answers]
    assert took == pytest.approx(4 * [2 * 3 / 4 * SIZE * 4 / 48.0 + 2 * 3 * 0.25])


def test_an_absent_peer_is_blamed_after_one_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    few = Few(monkeypatch, 4)
    began = few.world.now
    for number in (0, 1, 3):
        few.ask(number)
    few.run(20.0)
    failed = [answer for number in (0, 1, 3) for _, answer in few.answers[number]]
    assert all(isinstance(answer, ReduceFailed) and answer.silent == few.group[2] for answer in failed)
    assert {at for answers in few.answers.values() for at, _ in answers} == {began + SILENCE_S}
    assert list(few.slots()) == 4 * [None]


@pytest.mark.parametrize("comes_back", [False, True])
def test_a_peer_that_dies_midway_is_blamed(monkeypatch: pytest.MonkeyPatch, comes_back: bool) -> None:
    few = Few(monkeypatch, 3)
    for number in range(3):
        few.ask(number)
    few.hosts[1].crash()
    if comes_back:
        few.hosts[1].start()
    few.run(20.0)
    assert few.kinds() == [[ReduceFailed], [], [ReduceFailed]]
    assert all(
        isinstance(answer, ReduceFailed) and answer.silent == few.group[1]
        for number in (0, 2)
        for _, answer in few.answers[number]
    )


def test_rings_with_different_ranges_do_not_mix(monkeypatch: pytest.MonkeyPatch) -> None:
    few = Few(monkeypatch, 2)
    few.ask(0)
    few.ask(1, ranges=((0, 4),))
    few.run(20.0)
    assert few.kinds() == [[ReduceFailed], [ReduceFailed]]


@pytest.mark.byzantine
def test_a_liar_can_poison_the_mean_but_not_with_nan(monkeypatch: pytest.MonkeyPatch) -> None:
    few = Few(monkeypatch, 2)
    few.hosts[1].learner.poison = Poison.FLIP
    for number in (0, 1):
        few.ask(number)
    few.run(3.0)
    assert next(few.slots()) == pytest.approx([(at - 4 * (1 + at)) / 2 for at in range(SIZE)])
    few.hosts[1].learner.poison = Poison.NAN
    for number in (0, 1):
        few.ask(number, name="b" * 32)
    few.run(6.0)
    assert few.kinds() == 2 * [[Reduced, ReduceFailed]]


def test_non_finite_weights_fail_the_ring_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    few = Few(monkeypatch, 2)
    few.hosts[1].learner.take_over(INPUT, (), (math.nan,) * SIZE)
    began = few.world.now
    for number in (0, 1):
        few.ask(number)
    few.run(3.0)
    answers = [few.answers[0][0], few.answers[1][0]]
    assert [at for at, _ in answers] == [began, began]
    assert [answer.silent for _, answer in answers if isinstance(answer, ReduceFailed)] == [
        few.group[1],
        None,
    ]
