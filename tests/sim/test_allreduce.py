"""Ring all-reduce gives identical means, survives deaths and finds liars."""

from collections import Counter
from functools import cache
from statistics import fmean

import pytest

from p2ptrain.protocol.effects import Adopt, Combine, Reduce
from p2ptrain.protocol.inputs import ReduceFailed
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN, PeerId, Seconds, short
from p2ptrain.sim.conformance import STEPS, SimSwarm, scenario, solo_loss
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.toy import Vector
from p2ptrain.strategies.allreduce.coordinator import FIRST_WAIT_S, PATIENCE_S
from p2ptrain.strategies.allreduce.protocol import USUAL_STEPS, Ready, Ring
from p2ptrain.strategies.allreduce.strategy import MEAN, SILENCE_MIN_S, Phase
from tests.strategy_helpers import Observed, activity, vector

ROUNDS = -(-STEPS // USUAL_STEPS)


class Watched:
    """A swarm that records its rings and adopted means."""

    def __init__(self, described: Scenario) -> None:
        self.swarm = Observed(described)
        self.hosts = self.swarm.hosts
        self.means: dict[int, list[tuple[Seconds, Vector]]] = {host.number: [] for host in self.hosts}
        self.rings: list[tuple[Seconds, Host, Reduce]] = []
        self.swarm.world.observers.append(self._look)

    def _look(self, host: Host, now: Seconds) -> None:
        for effect in host.effects:
            if isinstance(effect, Adopt) and effect.ref == MEAN:
                self.means[host.number].append((now, vector(host.learner, MEAN)))
            elif isinstance(effect, Reduce):
                self.rings.append((now, host, effect))

    def groups(self, since: Seconds = 0.0) -> list[tuple[PeerId, ...]]:
        return [ring.group for ring in {r.name: r for at, _, r in self.rings if at > since}.values()]

    def notes(self, event: str) -> int:
        return sum(host.note_counts.get(event, 0) for host in self.swarm.honest)


def described(
    peers: int = 4, faults: Faults | None = None, seed: int = 1, steps: int = STEPS, **settings: object
) -> Scenario:
    manifest = Manifest(name="t", task="toy", strategy="allreduce", steps=steps, strategy_config=settings)
    return Scenario(
        manifest=manifest, peers=peers, faults=faults or Faults(), seed=seed, for_s=0, alone=False
    )


@pytest.mark.parametrize("peers", [2, 3, 7])
def test_all_continue_from_identical_means(peers: int) -> None:
    watched = Watched(described(peers))
    assert watched.swarm.finish()
    assert [len(means) for means in watched.means.values()] == peers * [ROUNDS]
    for together in zip(*watched.means.values(), strict=True):
        assert len({mean for _, mean in together}) == 1
    assert all(len(group) == peers for group in watched.groups())


def test_a_lone_peer_forms_no_rings() -> None:
    watched = Watched(described(1))
    assert watched.swarm.finish()
    assert watched.rings == []
    assert watched.swarm.world.now < 1.1 * STEPS * described().step_s


def test_one_step_a_round_is_synchronous_training() -> None:
    watched = Watched(described(3, round_steps=1))
    watched.swarm.world.run(30.0)
    counts = [len(means) for means in watched.means.values()]
    steps = [host.learner.step for host in watched.hosts]
    assert min(counts) > 20
    assert max(steps) - min(counts) <= 1


def test_large_swarms_form_several_changing_rings(monkeypatch) -> None:
    monkeypatch.setattr("p2ptrain.strategies.allreduce.coordinator.RING_MEMBERS", 4)
    watched = Watched(described(9))
    watched.swarm.world.run(30.0)
    groups = watched.groups()
    assert {len(group) for group in groups} == {3}
    together = Counter(frozenset(group) for group in groups)
    assert len(together) > len(groups) // 2


def test_a_late_member_counts_less_and_delays_no_other() -> None:
    calm = Watched(described(4))
    assert calm.swarm.finish()
    watched = Watched(described(4))
    slow = watched.hosts[0]
    slow.step_s *= 10
    watched.swarm.world.run(1.3 * calm.swarm.world.now)
    done = [len(watched.means[host.number]) for host in watched.hosts if host is not slow]
    assert min(done) >= ROUNDS - 1
    weights = [ring.weight for _, host, ring in watched.rings if host is slow]
    others = fmean(ring.weight for _, host, ring in watched.rings if host is not slow)
    assert weights
    assert min(weights) < 0.5 * others


# -- death -----------------------------------------------------------------------------------------


def test_a_ring_reforms_within_two_timeouts_of_a_death() -> None:
    for number in range(4):
        for ring in (0, 5):
            watched = Watched(described(4))
            world, victim = watched.swarm.world, watched.hosts[number]
            while len(watched.groups()) <= ring:
                world.run(world.now + 0.05)
            last = watched.rings[-1][2]
            victim.crash()
            died = world.now
            living = [host for host in watched.hosts if host is not victim]
            world.run(died + 2 * last.silence_s)
            means = [[at for at, _ in watched.means[host.number] if at > died] for host in living]
            what = f"peer {number} in ring {ring}: {means}, silence {last.silence_s}"
            assert all(means), what
            assert all(victim.peer not in group for group in watched.groups(died + last.silence_s)), what
            assert watched.swarm.finish(), what
            averaged = [len(watched.means[host.number]) for host in living]
            assert min(averaged) >= ROUNDS - 1, what


def test_only_the_dead_members_contribution_is_lost() -> None:
    """The others' contributions to the broken ring are those of the next."""
    watched = Watched(described(4))
    world = watched.swarm.world
    while len(watched.rings) < 4:
        world.run(world.now + 0.05)
    watched.hosts[2].crash()
    steps = [host.learner.step for host in watched.hosts]
    owns = [vector(host.learner) for host in watched.hosts if host.alive]
    while not all(watched.means[host.number] for host in watched.hosts if host.alive):
        world.run(world.now + 0.05)
        assert world.now < 60.0
    mean = watched.means[0][0][1]
    assert mean == pytest.approx([fmean(column) for column in zip(*owns, strict=True)])
    assert steps == [USUAL_STEPS] * 4


@pytest.mark.parametrize("of_coordinator", [True, False])
def test_a_death_costs_at_most_two_rounds(of_coordinator: bool) -> None:
    rounds = 12
    short_run = described(4, steps=rounds * USUAL_STEPS)
    usual = SimSwarm(short_run)
    assert usual.finish()
    for messages in range(1, 40, 3):
        watched = Watched(short_run)
        swarm = watched.swarm
        swarm.world.run(5.0)
        coordinator = swarm.sent(Ring)[-1].host.peer
        victim = next(host for host in swarm.hosts if (host.peer == coordinator) is of_coordinator)
        swarm.die(victim, victim.messages_sent + messages)
        what = f"{short(victim.peer)} after {messages} more messages"
        assert swarm.finish(), what
        assert swarm.world.now < usual.world.now + 60.0, what
        assert min(len(watched.means[host.number]) for host in swarm.honest) >= rounds - 2, what
        assert not victim.alive, what


def test_a_silent_coordinator_is_replaced() -> None:
    watched = Watched(described(4))
    world = watched.swarm.world
    world.run(5.0)
    mute = watched.swarm.sent(Ring)[-1].host
    send = world.send
    world.send = lambda source, *rest: None if source is mute else send(source, *rest)  # type: ignore[method-assign]
    before = len(watched.means[(mute.number + 1) % 4])
    world.run(5.0 + 2 * PATIENCE_S + 2 * SILENCE_MIN_S + FIRST_WAIT_S)
    asked = {
        one.host: one.to for one in watched.swarm.sent(Ready) if one.host is not mute and one.message.term
    }
    assert asked
    assert mute.peer not in asked.values()
    assert len(watched.means[(mute.number + 1) % 4]) > before


# -- liars -----------------------------------------------------------------------------------------


@cache
def poisoned(attack: str, seed: int) -> Watched:
    watched = Watched(described(8, Faults(liars=0.25, attack=attack), seed))
    assert watched.swarm.finish()
    return watched


@pytest.mark.byzantine
@pytest.mark.parametrize("attack", ["flip", "scale", "shift", "nan"])
def test_poison_in_a_ring_is_refused_and_costs_little(attack: str) -> None:
    losses = [poisoned(attack, seed).swarm.loss() for seed in (1, 2)]
    assert fmean(losses) < fmean(solo_loss("allreduce", seed) for seed in (1, 2))


@pytest.mark.byzantine
@pytest.mark.parametrize("attack", ["scale", "nan"])
def test_liars_are_found_and_excluded(attack: str) -> None:
    watched = poisoned(attack, 1)
    liars = [host.peer for host in watched.hosts if host.lies]
    honest = [ring for _, host, ring in watched.rings if not host.lies]
    with_liars = sum(any(liar in ring.group for liar in liars) for ring in honest)
    assert with_liars < 0.25 * len(honest)
    means = fmean(len(watched.means[host.number]) for host in watched.swarm.honest)
    assert means >= 0.6 * ROUNDS


@pytest.mark.byzantine
def test_a_member_that_breaks_every_ring_is_isolated() -> None:
    """It reports ready and then sends nothing, so rings fail without a known culprit."""
    watched = Watched(described(6))
    world, breaker = watched.swarm.world, watched.hosts[3]
    asked = world.rings.ask

    def ask(host: Host, effect: Reduce) -> None:
        if host is not breaker and breaker.peer in effect.group:
            world.after(1.0, host.feed, failed(effect))
        elif host is not breaker:
            asked(host, effect)

    world.rings.ask = ask  # type: ignore[method-assign]
    world.run(80.0)
    honest = [host for host in watched.hosts if host is not breaker]
    assert fmean(len(watched.means[host.number]) for host in honest) > 8
    groups = watched.groups(20.0)
    assert sum(breaker.peer in group for group in groups) < 0.5 * len(groups)


def failed(effect: Reduce) -> ReduceFailed:
    return ReduceFailed(effect.tag, "the ring stalled")


# -- coming late -----------------------------------------------------------------------------------


def test_a_latecomer_adopts_the_global_weights() -> None:
    watched = Watched(scenario("allreduce", peers=4))
    swarm, late = watched.swarm, watched.hosts[-1]
    swarm.world.run(0.0)
    late.crash()
    swarm.world.after(40.0, late.start)
    swarm.world.run(60.0)
    assert late.note_counts.get("caught_up", 0) + late.note_counts.get("averaged", 0) > 0
    assert any(late.peer in group for group in watched.groups(40.0))
    assert swarm.finish()


def test_a_diverged_member_recovers_without_harming_others() -> None:
    watched = Watched(described(4))
    world, host = watched.swarm.world, watched.hosts[1]
    world.run(20.0)
    while activity(host) != Phase.TRAIN:
        world.run(world.now + 0.05)
    host.learner.perform(Combine("break", OWN, ((float("nan"), OWN),)))
    assert watched.swarm.finish()
    assert "diverged" in host.note_counts
    assert all(loss < 2.0 for loss in watched.swarm.losses())


def test_slow_computers_of_different_speeds_share_a_ring() -> None:
    """Rounds take 32 to 56 s, far beyond the initial deadline."""
    them = SimSwarm(scenario("allreduce", peers=6, steps=160, step_s=2.0))
    for number, host in enumerate(them.hosts):
        host.step_s = 2.0 + 0.3 * number
    assert them.finish()
    rings = [
        note.fields["peers"] for host in them.hosts for _, note in host.notes if note.event == "averaged"
    ]
    assert fmean(rings) > 5
