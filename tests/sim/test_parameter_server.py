"""The parameter server with stragglers, deaths and liars."""

import math
from collections import Counter
from statistics import fmean

import pytest

from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.protocol.effects import Send
from p2ptrain.protocol.inputs import Fetched
from p2ptrain.protocol.types import Seconds, short
from p2ptrain.sim.conformance import (
    DEATH_STEPS,
    GAIN,
    LATE_MAX_S,
    MESSAGES_PER_S_MAX,
    SEEDS,
    SimSwarm,
    StrategyVariant,
    ended,
    scenario,
    solo_loss,
)
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.host import Host
from p2ptrain.sim.toy import Vector
from p2ptrain.strategies.parameter_server.protocol import Grad
from p2ptrain.strategies.parameter_server.server import staleness_rate
from p2ptrain.strategies.parameter_server.strategy import Phase
from tests.helpers import first_of
from tests.strategy_helpers import Observed, activity, deaths, event_count, events, vector

ASYNC = StrategyVariant("parameter_server", {"mode": "async"})
SYNC = StrategyVariant("parameter_server", {"quorum": 1.0})
MODES = pytest.mark.parametrize("mode", ["sync", "async"])


def is_in(host: Host, phase: Phase) -> bool:
    return activity(host).startswith(phase)


def weights(host: Host) -> Vector:
    return vector(host.learner)


def servers_of(swarm: SimSwarm) -> list[bytes]:
    """Return the servers of the newest assignment."""
    peers = {short(host.peer): host.peer for host in swarm.hosts}
    return [peers[name] for name in events(swarm, "named")[-1]["servers"]]


@pytest.fixture
def accept_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept every delta unclipped, to test only the arithmetic."""
    monkeypatch.setattr(RobustMixing, "accepts", lambda self, peer, own, mixed: True)
    monkeypatch.setattr(RobustMixing, "share", lambda self, distance: 1.0)


# -- versions --------------------------------------------------------------------------------------


@pytest.mark.parametrize("peers", [2, 4, 7])
def test_a_version_is_the_mean_of_the_workers(peers: int, accept_all: None) -> None:
    """All start from the same weights, so the mean delta gives the mean weights."""
    swarm = SimSwarm(scenario(SYNC, peers=peers, steps=100))
    brought: dict[int, Vector] = {}
    taken: dict[int, Vector] = {}

    def look(host: Host, _: Seconds) -> None:
        pulls = host.note_counts.get("pulled", 0)
        if pulls == 0 and is_in(host, Phase.WAIT):
            brought[host.number] = weights(host)
        if pulls == 1 and is_in(host, Phase.TRAIN):
            taken.setdefault(host.number, weights(host))

    swarm.world.observers.append(look)
    assert swarm.finish()
    mean = [fmean(numbers) for numbers in zip(*brought.values(), strict=True)]
    assert len(brought) == len(taken) == peers
    assert all(found == pytest.approx(mean, abs=1e-12) for found in taken.values())


def test_a_lone_worker_keeps_its_weights() -> None:
    swarm = SimSwarm(scenario("parameter_server", peers=1))
    before: list[Vector] = []

    def look(host: Host, _: Seconds) -> None:
        if is_in(host, Phase.WAIT):
            before.append(weights(host))
        elif before and is_in(host, Phase.TRAIN):
            assert weights(host) == pytest.approx(before.pop(), abs=1e-12)
            before.clear()

    swarm.world.observers.append(look)
    assert swarm.finish()
    assert event_count(swarm, "applied") == 4 * 300 / 50


def test_a_repeated_push_is_applied_once() -> None:
    """Workers repeat a push whose reply was lost."""
    swarm = SimSwarm(scenario(ASYNC, peers=4, faults=Faults(loss=0.3)))
    pushes, downloads = Counter[str](), Counter[tuple[int, str]]()

    def look(host: Host, _: Seconds) -> None:
        sent = (one.message for one in host.effects if isinstance(one, Send))
        pushes.update(one.change.blob for one in sent if isinstance(one, Grad) and one.change)
        if isinstance(host.event, Fetched) and host.event.blob in pushes:
            downloads[host.number, host.event.blob] += 1

    swarm.world.observers.append(look)
    assert swarm.finish()
    assert max(pushes.values()) > 1
    assert max(downloads.values()) == 1


def test_async_beats_training_alone_and_accuses_nobody() -> None:
    swarms = [ended(SimSwarm(scenario(ASYNC, seed=seed))) for seed in SEEDS]
    assert fmean(swarm.loss() for swarm in swarms) < GAIN * fmean(solo_loss(ASYNC, seed) for seed in SEEDS)
    assert not any(event_count(swarm, "peer_charged") for swarm in swarms)


@pytest.mark.parametrize("workers", [1, 4, 16])
def test_deltas_pushed_in_turn_count_as_in_a_mean(workers: int) -> None:
    assert staleness_rate(workers, workers - 1) == pytest.approx(1 / workers)
    rates = [staleness_rate(workers, late) for late in range(2 * workers)]
    assert rates == sorted(rates, reverse=True)
    assert max(rates) <= 1


def test_sixteen_async_workers_neither_overshoot_nor_exceed_the_message_budget() -> None:
    """With the bare (1 + staleness)^-0.5 the loss is 0.43 instead of 0.29 (simulated)."""
    swarm = SimSwarm(scenario(ASYNC, peers=16))
    assert swarm.finish()
    assert swarm.loss() < 0.33
    assert max(host.messages_sent for host in swarm.hosts) <= MESSAGES_PER_S_MAX * swarm.world.now


def test_momentum_speeds_up_early_progress() -> None:
    plain, heavy = (
        SimSwarm(scenario(StrategyVariant("parameter_server", {"momentum": m}))) for m in (0.0, 0.3)
    )
    for swarm in (plain, heavy):
        swarm.world.run(34.0)
    assert heavy.loss() < plain.loss()


# -- stragglers ------------------------------------------------------------------------------------


def test_slow_workers_cause_only_a_short_wait() -> None:
    """In `sync` their deltas are discarded while faster peers train, but they still finish."""
    described = scenario("parameter_server", seed=2, faults=Faults(slow=0.3))
    swarm = SimSwarm(described)
    swarm.world.run(0.0)
    fast = [host for host in swarm.hosts if host.step_s == described.step_s]
    assert 4 <= len(fast) < len(swarm.hosts)
    assert swarm.world.run_until(lambda: all(host.node.view(0).step == 300 for host in fast), 200.0)
    assert swarm.finish()


def test_async_workers_never_wait() -> None:
    swarm = SimSwarm(scenario(ASYNC, seed=2, faults=Faults(slow=0.3)))
    waited: list[Seconds] = []

    def look(host: Host, now: Seconds) -> None:
        if is_in(host, Phase.WAIT) and host.node.view(now).step < 300:
            waited.append(now)

    swarm.world.observers.append(look)
    assert swarm.finish()
    assert waited == []


# -- deaths ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", first_of(range(4), 2))
def test_async_survives_any_death(number: int) -> None:
    """Conformance tries every message in `sync` mode; this tries every sixth."""
    assert list(deaths(scenario(ASYNC, peers=4, steps=DEATH_STEPS), [number], every=6, late_s=LATE_MAX_S))


@MODES
def test_applied_versions_survive_a_servers_death(mode: str) -> None:
    described = scenario(StrategyVariant("parameter_server", {"mode": mode}), peers=5)
    died = 0
    for messages in range(12, 60, 6):
        swarm = Observed(described)
        dying = swarm.hosts[1]
        swarm.die(dying, messages)
        assert swarm.finish(), f"stuck after the death at message {messages}"
        newest: dict[tuple[Host, int], int] = {}
        for at, host, _, grad in swarm.sent(Grad):
            assert grad.version >= newest.get((host, grad.shard), 0), f"peer {host.number} went back at {at}"
            newest[host, grad.shard] = grad.version
        died += not dying.alive
        assert dying.alive or dying.peer not in servers_of(swarm)
    assert died >= 4


def test_a_swarm_survives_losing_all_its_first_servers() -> None:
    swarm = SimSwarm(scenario("parameter_server"))
    swarm.world.run(15.0)
    first = dict.fromkeys(servers_of(swarm))
    assert len(first) == 4
    for peer in first:
        swarm.world.hosts[peer].crash()
    assert swarm.finish()
    assert not any(peer in first for peer in servers_of(swarm))
    assert fmean(host.learner.score()[0] for host in swarm.honest) < 0.36


# -- liars -----------------------------------------------------------------------------------------


def with_a_lying_server(mode: str, poison: Poison) -> tuple[SimSwarm, Host]:
    swarm = SimSwarm(scenario(StrategyVariant("parameter_server", {"mode": mode})))
    swarm.world.run(5.0)
    liar = swarm.world.hosts[servers_of(swarm)[2]]
    liar.lies, liar.learner.poison = True, poison
    return swarm, liar


@pytest.mark.byzantine
@MODES
def test_a_lying_server_is_replaced(mode: str) -> None:
    swarm, liar = with_a_lying_server(mode, Poison.SCALE)
    swarm.world.run(30.0)
    assert liar.peer not in servers_of(swarm)
    assert swarm.finish()
    assert swarm.loss() < 0.36


@pytest.mark.byzantine
@MODES
def test_a_server_that_is_a_little_wrong_is_not_followed(mode: str) -> None:
    """The lie raises the loss by a seventh: too little for an accusation, enough for rejection."""
    swarm, _ = with_a_lying_server(mode, Poison.FLIP)
    assert swarm.finish()
    assert swarm.loss() < 0.36


@pytest.fixture(scope="module")
def calm_loss() -> float:
    return ended(SimSwarm(scenario("parameter_server"))).loss()


@pytest.mark.byzantine
@pytest.mark.parametrize("poison", [Poison.NAN, Poison.SCALE])
def test_harmful_deltas_are_rejected(poison: Poison, calm_loss: float) -> None:
    """Flipped deltas do too little harm to be told from honest ones (simulated)."""
    swarm = SimSwarm(scenario("parameter_server"))
    swarm.world.run(5.0)
    served = servers_of(swarm)
    liars = [host for host in swarm.hosts if host.peer not in served][:2]
    for host in liars:
        host.lies, host.learner.poison = True, poison
    assert swarm.finish()
    assert event_count(swarm, "peer_charged") > 0
    honest = fmean(host.learner.score()[0] for host in swarm.honest)
    assert honest < 1.1 * calm_loss


# -- the end ---------------------------------------------------------------------------------------


@MODES
def test_all_end_with_the_same_weights(mode: str) -> None:
    swarm = SimSwarm(scenario(StrategyVariant("parameter_server", {"mode": mode})))
    at_last: dict[int, Vector] = {}

    def look(host: Host, _: Seconds) -> None:
        if is_in(host, Phase.SETTLE):
            at_last.setdefault(host.number, weights(host))

    swarm.world.observers.append(look)
    assert swarm.finish()
    assert len(at_last) == len(swarm.hosts)
    first, *others = at_last.values()
    assert max(math.dist(first, other) for other in others) < 1e-9


def test_serving_does_not_disturb_finalisation(monkeypatch) -> None:
    """A late peer's deltas are evaluated meanwhile, and must not overwrite the soup."""
    monkeypatch.setattr("p2ptrain.coordination.finalisation.node_chooses", lambda _: False)  # as for a script
    swarm = SimSwarm(scenario(ASYNC, peers=6, seed=3, step_s=0.1))
    swarm.world.run(20.0)
    late = swarm.hosts[2]
    late.crash()
    swarm.world.run(44.0)
    late.start()
    assert swarm.finish()
    swarm.world.run(swarm.world.now + 1.0)
    chosen = {
        host.number: note.fields["loss"]
        for host in swarm.hosts
        for _, note in host.notes
        if note.event == "result"
    }
    assert len(chosen) > 2
    assert chosen == {number: swarm.hosts[number].node.view(0.0).test_loss for number in chosen}
