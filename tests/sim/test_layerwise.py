"""Layer-wise rounds, their benefit and their coordinator."""

from collections import defaultdict
from statistics import fmean
from typing import Any

from p2ptrain.protocol.effects import Adopt, Effect, Evaluate, Publish, Send, Train
from p2ptrain.protocol.inputs import Layer, TrainerReady
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN, PeerId, Seconds
from p2ptrain.sim.conformance import STEPS, SimSwarm, solo_loss
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.toy import LAYERS, ToyBlobs, ToyLearner
from p2ptrain.strategies.layerwise.protocol import Ready, Round
from tests.strategy_helpers import activity, events, partition, vector

STEP_S = 0.2
SEEDS = range(1, 4)

Sent = list[tuple[Seconds, Host, PeerId, Any]]


def swarm(
    peers: int = 4, seed: int = 1, faults: Faults | None = None, steps: int = STEPS, **settings: Any
) -> SimSwarm:
    config = {"group": 1, "turns": 4, **settings}
    manifest = Manifest(name="t", task="toy", strategy="layerwise", steps=steps, strategy_config=config)
    described = Scenario(
        manifest=manifest, peers=peers, faults=faults or Faults(), seed=seed, for_s=0.0, step_s=STEP_S
    )
    return SimSwarm(described)


def sent(them: SimSwarm, *kinds: type) -> Sent:
    """Return a list that collects the messages of these kinds."""
    found: Sent = []

    def look(host: Host, now: Seconds) -> None:
        found.extend(
            (now, host, effect.to, effect.message)
            for effect in host.effects
            if isinstance(effect, Send) and isinstance(effect.message, kinds)
        )

    them.world.observers.append(look)
    return found


def coordinators(them: SimSwarm) -> list[Host]:
    return [host for host in them.hosts if "merging" in activity(host)]


def joins(them: SimSwarm) -> list[int]:
    return [host.note_counts.get("joined", 0) for host in them.hosts]


# -- rounds ----------------------------------------------------------------------------------------


def test_workers_start_from_the_same_weights_and_split_the_layers() -> None:
    them = swarm(4, turns=2)
    assigned = sent(them, Round)
    assert them.finish()
    rounds = defaultdict(set)
    for _, _, _, plan in assigned:
        if plan.jobs:
            rounds[plan.round].add(plan)
    assert len(rounds) >= 10
    for (plan,) in rounds.values():
        layers = [layer for job in plan.jobs for layer in range(*job.block)]
        assert sorted(layers) == [0, 1, 2, 3]


def test_no_merge_exceeds_the_tolerance() -> None:
    them = swarm(4, faults=Faults(liars=0.25, attack=Poison.FLIP), seed=3)
    assert them.finish()
    joined = [join for join in events(them, "joined") if join["share"]]
    assert joined
    assert all(join["loss"] <= 1.1 * join["before"] + 1e-2 for join in joined)


def test_a_missing_block_keeps_its_values() -> None:
    """One of four dies in the middle of a round."""
    them = swarm(4)
    assigned = sent(them, Round)
    them.world.run(12.0)
    known = len(assigned)
    while len(assigned) < known + 3:
        them.world.run(them.world.now + 0.01)
    _, _, to, last = assigned[-1]
    victim = them.world.hosts[to]
    victim.crash()
    them.world.run(60.0)
    after = next(plan for _, _, _, plan in assigned if plan.round == last.round + 1)
    old, new = (vector(victim.learner, plan.base) for plan in (last, after))
    kept = [at for at in range(len(LAYERS)) if old[2 * at : 2 * at + 2] == new[2 * at : 2 * at + 2]]
    assert kept == list(range(*last.job_of(to).block))
    assert them.finish()
    assert events(them, "joined")[-1]["covered"] == 1.0, "another peer took over its block"


def test_a_slow_worker_takes_fewer_steps_and_is_in_time() -> None:
    them = swarm(4, seed=2, faults=Faults(slow=0.3))
    slow = next(host.peer for host in them.hosts if host.step_s > STEP_S)
    assigned, results = sent(them, Round), sent(them, Ready)
    assert them.finish()
    jobs = [job for *_, plan in assigned for job in plan.jobs]
    mine, others = ([job.steps for job in jobs if (job.peer == slow) == wanted] for wanted in (True, False))
    assert min(step for step in mine if step) < 0.2 * max(others)
    rounds = {message.round for _, host, _, message in results if host.peer == slow and message.result}
    assert len(rounds) > 10


# -- benefits --------------------------------------------------------------------------------------


def test_local_losses_are_faster_than_full_training() -> None:
    """Of four equal layers the last costs half a full step, plus the overhead of a round."""
    them = swarm(4, round_steps=32)
    assert them.finish()
    trained = max(at for host in them.hosts for at, note in host.notes if note.event == "joined")
    whole = swarm(1)  # a lone peer trains all layers
    assert whole.world.run_until(lambda: whole.hosts[0].learner.step == STEPS, 1000, STEP_S)
    assert trained < 0.8 * min(whole.world.now, STEPS * STEP_S)


def test_rotation_shows_all_data_to_all_layers(monkeypatch) -> None:
    """Each peer has one layer and its own bias."""
    monkeypatch.setattr("p2ptrain.strategies.layerwise.coordinator.REPLICAS", 1)

    def loss(turns: int) -> float:
        swarms = [swarm(4, seed, turns=turns) for seed in SEEDS]
        assert all(them.finish() for them in swarms)
        return fmean(them.loss() for them in swarms)

    alone = fmean(solo_loss("layerwise", seed) for seed in SEEDS)
    assert loss(turns=1) < 0.9 * loss(turns=10**6)
    assert loss(turns=4) < 0.9 * alone


def test_the_global_loss_works_too() -> None:
    them = swarm(4, mode="global", turns=1)
    trains: list[Train] = []

    def look(host: Host, _: Seconds) -> None:
        trains.extend(effect for effect in host.effects if isinstance(effect, Train))

    them.world.observers.append(look)
    assert them.finish()
    assert all(train.guide and not train.guide.local for train in trains)
    assert them.loss() < solo_loss("layerwise", 1)


class Uncut(ToyLearner):
    """A model that cannot be split."""

    def ready(self) -> TrainerReady:
        ready = super().ready()
        return TrainerReady(ready.step, ready.samples, 8, 64, ready.memory, 8, (Layer(((0, 8),), 1.0),))


def test_a_single_layer_model_is_trained_whole_and_averaged() -> None:
    blobs: ToyBlobs = {}
    described = Scenario(
        manifest=Manifest(name="t", task="toy", strategy="layerwise", steps=STEPS),
        peers=4,
        seed=1,
        for_s=0.0,
        step_s=STEP_S,
    )
    them = SimSwarm(described, lambda number: Uncut(0, number, blobs))
    guides: list[Any] = []

    def look(host: Host, _: Seconds) -> None:
        guides.extend(effect.guide for effect in host.effects if isinstance(effect, Train))

    them.world.observers.append(look)
    assert them.finish()
    assert guides == [None] * len(guides)
    assert min(host.node.view(0.0).step for host in them.hosts) == STEPS
    assert events(them, "joined")[-1]["parts"] == 4


# -- the coordinator -------------------------------------------------------------------------------


def test_a_new_coordinator_keeps_the_trained_blocks() -> None:
    """It dies after receiving all results, so only its own is lost."""
    them = swarm(4)
    results = sent(them, Ready)
    them.world.run(12.0)
    (first,) = coordinators(them)
    number = results[-1][3].round
    while sum(result.round == number + 1 for _, _, _, result in results) < 3:
        them.world.run(them.world.now + 0.01)
    first.crash()
    assert them.finish()
    joined = [join for join in events(them, "joined") if join["round"] == number + 1]
    assert [join["parts"] for join in joined] == [3]
    assert joined[0]["covered"] == 0.75
    trained = [result for _, host, _, result in results if result.round == number + 1]
    assert len({ready.result.blob for ready in trained}) == 3, "no block was retrained"


def test_a_coordinator_with_a_false_claim_is_replaced() -> None:
    them = swarm(4)
    them.world.run(12.0)
    (liar,) = coordinators(them)
    liar.lies, liar.learner.poison = True, Poison.FLIP
    assert them.finish()
    charged = [note for host in them.honest for _, note in host.notes if note.event == "peer_charged"]
    assert len(charged) >= 3
    assert sum(count > 0 for count in joins(them)) >= 2
    assert max(them.losses()) < solo_loss("layerwise", 1)


def test_one_coordinator_remains_after_a_partition() -> None:
    them = swarm(6, group=2, steps=700)
    world = them.world
    world.run(8.0)
    partition(them, them.hosts[:3])
    world.run(25.0)
    assert len(coordinators(them)) == 2
    partition(them, [])
    world.run(80.0)
    assert len(coordinators(them)) == 1
    assert them.finish()


def test_in_a_swarm_too_large_for_one_plan_members_take_turns(monkeypatch) -> None:
    monkeypatch.setattr("p2ptrain.strategies.layerwise.coordinator.JOBS_MAX", 3)
    them = swarm(5)
    plans = sent(them, Round)
    them.world.run(30.0)
    assert {len(plan.jobs) for *_, plan in plans} == {3}
    assert all(host.learner.step for host in them.hosts)
    assert them.finish()


def test_global_weights_are_evaluated_before_adoption() -> None:
    them = swarm(4)
    measured: dict[tuple[int, Any], None] = {}
    taken = 0

    def look(host: Host, _: Seconds) -> None:
        nonlocal taken
        for effect in host.effects:
            measured.update({(host.number, ref): None for ref in refs(effect)})
            if isinstance(effect, Adopt):
                taken += 1
                assert (host.number, effect.ref) in measured

    def refs(effect: Effect) -> tuple[Any, ...]:
        return effect.refs if isinstance(effect, Evaluate) else ()

    them.world.observers.append(look)
    assert them.finish()
    assert taken > 4 * 10


def test_only_the_assigned_layers_are_published() -> None:
    them = swarm(4)
    offered: list[Publish] = []

    def look(host: Host, _: Seconds) -> None:
        published = [one for one in host.effects if isinstance(one, Publish)]
        offered.extend(one for one in published if one.ref == OWN and one.tag.startswith("show"))

    them.world.observers.append(look)
    assert them.finish()
    assert {one.ranges for one in offered} == {layer.ranges for layer in LAYERS}
