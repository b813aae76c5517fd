"""Polytope chains and their effect on the peers that they visit."""

import math
from collections import Counter
from collections.abc import Callable
from statistics import fmean
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.effects import Effect, Evaluate, Send
from p2ptrain.protocol.inputs import Evaluated, Input
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import remember
from p2ptrain.sim.conformance import DEATH_STEPS, LATE_MAX_S, SimSwarm, StrategyVariant, scenario
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, alone_score
from p2ptrain.sim.toy import ToyBlobs, ToyLearner
from p2ptrain.strategies.polytope import MET_MAX, Chain, slot_at
from tests.helpers import first_of
from tests.strategy_helpers import Observed, deaths, vector

PEERS = 8


def swarm(
    seed: int = 1,
    *,
    liars: float = 0.0,
    loss: float = 0.0,
    learner: Callable[[int], ToyLearner] | None = None,
    **settings: float | str,
) -> SimSwarm:
    config = {"round_steps": 25, **settings}
    manifest = Manifest(name="t", task="toy", strategy="polytope", steps=400, strategy_config=config)
    faults = Faults(latency_s=0.05, liars=liars, loss=loss, attack=Poison.SCALE)
    described = Scenario(manifest=manifest, peers=PEERS, faults=faults, for_s=0.0, step_s=0.1, seed=seed)
    return Observed(described, learner)


def chain_of(effect: Effect) -> Chain | None:
    return effect.message if isinstance(effect, Send) and isinstance(effect.message, Chain) else None


def moves(host: Host) -> list[dict[str, float]]:
    return [note.fields for _, note in host.notes if note.event == "moved"]


@pytest.mark.parametrize("ladder", ["line", "simplex"])
def test_a_move_lowers_the_loss(ladder: str) -> None:
    them = swarm(ladder=ladder)
    assert them.finish()
    made = [move for host in them.hosts for move in moves(host)]
    assert len(made) >= PEERS, "chains must reach every peer"
    assert all(move["loss"] < move["before"] for move in made)


def test_the_mean_is_the_exact_mean_of_all_weights_in_it(monkeypatch) -> None:
    """The n-th weights w move the mean by (w - mean) / n."""
    monkeypatch.setattr("p2ptrain.strategies.polytope.NEWEST", 0.0)
    them = swarm()
    means: dict[tuple[bytes, int, int], Chain] = {}
    looked_at = 0

    def look(host: Host, _: float) -> None:
        nonlocal looked_at
        for chain in filter(None, map(chain_of, host.effects)):
            means[chain.origin, chain.number, chain.hop] = chain
            before = means.get((chain.origin, chain.number, chain.hop - 1))
            t = moves(host)[-1]["t"] if moves(host) else 0.0
            if before is None or t not in (0.5, 1.5, 2.0):
                continue
            old, new, added = (vector(host.learner, ref) for ref in (before.mean, chain.mean, slot_at(t)))
            due = [m + (w - m) / chain.count for m, w in zip(old, added, strict=True)]
            looked_at += chain.met[-1].loss == moves(host)[-1]["loss"] and math.dist(due, new) < 1e-9
            assert chain.met[-1].loss != moves(host)[-1]["loss"] or math.dist(due, new) < 1e-9

    them.world.observers.append(look)
    assert them.finish()
    assert looked_at >= 5


def test_a_chain_meets_others_before_it_comes_back() -> None:
    them = swarm()
    hops: dict[tuple[bytes, int], int] = {}
    names: dict[tuple[bytes, int], None] = {}

    def look(host: Host, _: float) -> None:
        for chain in filter(None, map(chain_of, host.effects)):
            name = (chain.origin, chain.number)
            assert chain.hop == 0 or chain.hop == hops[name] + 1
            assert chain.hop > 0 or name not in names, "a name is never used again"
            hops[name], names[name] = chain.hop, None
            recent = [met.peer for met in chain.met[-PEERS // 2 :]]
            assert len(dict.fromkeys(recent)) == len(recent)
            assert len(chain.met) <= MET_MAX

    them.world.observers.append(look)
    assert them.finish()
    assert max(hops.values()) >= PEERS // 2


def test_a_bounded_number_of_chains_run_at_once() -> None:
    them = swarm()
    them.world.run(38.0)
    times: dict[tuple[bytes, int], list[float]] = {}
    for at, _, _, chain in them.sent(Chain):
        times.setdefault((chain.origin, chain.number), []).append(at)
    counts = [sum(hops[0] <= now <= hops[-1] for hops in times.values()) for now in range(20, 38)]
    assert max(counts) <= 2 * PEERS
    assert max(counts) >= 3
    met = sum(host.note_counts["chain_met"] for host in them.hosts)
    assert met > 3 * sum(host.note_counts["chain_begun"] for host in them.hosts) / 2


def test_a_peer_remembers_a_limited_number_of_chains(monkeypatch: pytest.MonkeyPatch) -> None:
    """The chains that it starts itself count too."""
    sizes: list[int] = []

    def remember_and_count(seen: dict, *rest: Any) -> None:
        remember(seen, *rest)
        sizes.append(len(seen))

    monkeypatch.setattr("p2ptrain.strategies.polytope.SEEN_MAX", 2)
    monkeypatch.setattr("p2ptrain.strategies.polytope.remember", remember_and_count)
    swarm().world.run(38.0)
    assert max(sizes) == 2


class Unsure(ToyLearner):
    """A learner whose comparisons have a huge or unknown standard error."""

    error = math.inf

    def _evaluate(self, effect: Evaluate) -> Input:
        answer = super()._evaluate(effect)
        assert isinstance(answer, Evaluated)
        return replace(answer, differences=(self.error,) * len(answer.losses))


@pytest.mark.parametrize(("error", "moves_least"), [(100.0, 0), (math.nan, PEERS), (math.inf, PEERS)])
def test_a_move_must_be_significant(error: float, moves_least: int) -> None:
    blobs: ToyBlobs = {}

    def learner(number: int) -> ToyLearner:
        made = Unsure(0, number, blobs)
        made.error = error
        return made

    them = swarm(learner=learner)
    assert them.finish()
    made = [move for host in them.hosts for move in moves(host)]
    assert len(made) >= moves_least
    assert bool(made) == bool(moves_least)


def test_a_peer_that_sees_no_chain_keeps_starting_one() -> None:
    them = swarm(loss=1.0)
    began: Counter[int] = Counter()

    def look(host: Host, _: float) -> None:
        began[host.number] += sum(chain.hop == 0 for chain in filter(None, map(chain_of, host.effects)))

    them.world.observers.append(look)
    them.world.run(400 * 0.1)
    assert min(began[host.number] for host in them.hosts) >= 2, began


@pytest.mark.byzantine
def test_a_poisoned_mean_is_recognised_and_its_sender_charged() -> None:
    honest, poisoned = swarm(seed=3), swarm(seed=3, liars=0.25)
    assert honest.finish()
    assert poisoned.finish()
    noted = [host.note_counts for host in poisoned.honest]
    assert sum(counts.get("chain_broken", 0) for counts in noted) > 0
    assert sum(counts.get("peer_charged", 0) for counts in noted) > 0
    assert max(poisoned.losses()) < 1.5 * max(honest.losses())


@pytest.mark.parametrize("every", first_of([3, 1], 1))
def test_chains_survive_any_death(every: int) -> None:
    """With default settings the conformance run ends before any chain starts."""
    described = scenario(StrategyVariant("polytope", {"round_steps": 25}), peers=4, steps=DEATH_STEPS)
    swarms = deaths(described, range(4), every, LATE_MAX_S)
    survivors = fmean(host.learner.score()[0] for them in swarms for host in them.honest)
    assert survivors < fmean(alone_score(described, host)[0] for host in SimSwarm(described).hosts)


@pytest.mark.parametrize("target", [None, 1e-9], ids=["without a target", "with one"])
def test_with_a_target_only_the_worst_of_a_chain_moves(target: float | None, monkeypatch) -> None:
    def count(worse_than: float | None = None) -> int:
        if worse_than is not None:
            monkeypatch.setattr("p2ptrain.strategies.polytope.Strategy._worse_than", lambda *_: worse_than)
        config = {"round_steps": 25}
        manifest = Manifest(
            name="t", task="toy", strategy="polytope", steps=400, strategy_config=config, target_loss=target
        )
        them = SimSwarm(Scenario(manifest=manifest, peers=PEERS, for_s=0.0, step_s=0.1, seed=1))
        assert them.finish()
        return sum(len(moves(host)) for host in them.hosts)

    usual, worst_only, anybody = count(), count(worse_than=1.0), count(worse_than=0.0)
    assert worst_only < anybody
    assert usual == (anybody if target is None else worst_only)
