"""Restart selection: comparisons, restart points and lineage."""

import math
from collections import Counter
from statistics import fmean
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.effects import Adopt, Combine, Evaluate, Fresh
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import is_blob
from p2ptrain.sim.conformance import ALL, FAULT_PROFILES, SimSwarm
from p2ptrain.sim.faults import CLAIM, Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import (
    LineageEvent,
    Scenario,
    alone_score,
    describe_lineage,
    lineage,
    starts_of_results,
)
from p2ptrain.strategies.restart import OTHER, POINT
from tests.helpers import first_of
from tests.sim.watched import Watched

VARIANTS: dict[str, dict[str, Any]] = {
    "end": {"compare": "end"},
    "shrunken": {"again": "shrunken"},
    "perturbed always 1.0": {"again": "perturbed", "compare": "always", "lr_spread": 1.0},
    "always": {"compare": "always"},
    "perturbed": {"again": "perturbed"},
}
"""The third combines the last two."""

every_variant = pytest.mark.parametrize("variant", first_of(VARIANTS, 3))


def scenario(variant: dict[str, Any], faults: Faults | None = None, seed: int = 1) -> Scenario:
    manifest = Manifest(name="t", task="toy", strategy="restart", steps=300, strategy_config=variant)
    return Scenario(manifest=manifest, peers=8, faults=faults or Faults(), seed=seed, for_s=0.0)


def swarm(variant: dict[str, Any], faults: Faults | None = None, seed: int = 1) -> SimSwarm:
    return SimSwarm(scenario(variant, faults, seed))


def notes(them: SimSwarm) -> Counter[str]:
    total: Counter[str] = Counter()
    for host in them.hosts:
        total.update(host.note_counts)
    return total


@every_variant
@pytest.mark.parametrize("profile", first_of([ALL, "calm"], 1))
def test_every_variant_beats_training_alone(variant: str, profile: str) -> None:
    together, alone = [], []
    for seed in (1, 2, 3):
        described = scenario(VARIANTS[variant], FAULT_PROFILES[profile], seed)
        them = SimSwarm(described)
        assert them.finish(), f"seed {seed}"
        together += them.losses()
        alone += [alone_score(described, host)[0] for host in them.hosts]
    assert fmean(together) < fmean(alone)


@every_variant
@pytest.mark.parametrize("seed", first_of(range(3), 1))
def test_variants_survive_fuzzing(variant: str, seed: int) -> None:
    for wild in (False, True):
        Watched("restart", seed, wild=wild, config=VARIANTS[variant]).run(1500)


def test_comparing_at_the_end_causes_no_restarts() -> None:
    them = swarm({"compare": "end"})
    assert them.finish()
    assert not notes(them)["adopted"] + notes(them)["restarted"]
    assert notes(them)["result"] > 0, "the end is a comparison too"


def test_good_weights_are_used_despite_a_false_claim(monkeypatch: pytest.MonkeyPatch) -> None:
    """A liar makes a false claim about another peer's weights, which really are the best."""
    them = swarm({"compare": "end"})
    them.world.run(1.0)
    cheat, *honest = them.hosts

    def claim(report: Any) -> Any:
        offers = [offer for _, offer in cheat.node.reports.ranked(them.world.now, math.inf, cheat.peer)]
        return replace(report, offer=replace(offers[0], loss=CLAIM)) if offers else report

    monkeypatch.setattr("p2ptrain.sim.host.claim", claim)
    cheat.lies = True
    assert them.finish()
    assert notes(them)["peer_charged"] >= len(honest)
    own = min(host.node.view(0.0).loss or math.inf for host in honest)
    them.world.run(them.world.now + 1.0)
    assert max(host.node.view(0.0).test_loss or math.inf for host in honest) <= own


def test_a_peer_returning_near_the_end_gets_the_best_result() -> None:
    """It finishes its steps before it has received any report."""
    for seed in (2, 7, 11):
        described = replace(scenario({}, Faults(latency_s=0.05), seed), peers=4, step_s=0.1)
        them = SimSwarm(described)
        them.world.run(30.5)
        them.hosts[1].crash()
        them.world.run(34.0)
        them.hosts[1].start()
        assert them.finish()
        them.world.run(them.world.now + 1.0)
        assert len({host.node.view(0.0).test_loss for host in them.hosts}) == 1, f"seed {seed}"


def test_always_compares_sooner_but_trains_between_restarts() -> None:
    """The first comparison of `timer` is after nine seconds: 45 steps."""
    began: dict[str, float] = {}
    for compare in ("always", "timer"):
        them = swarm({"compare": compare, "round_steps": 10})
        trained: dict[int, int] = {}

        def look(host: Host, now: float, compare: str = compare, trained: dict[int, int] = trained) -> None:
            for effect in host.effects:
                if isinstance(effect, Fresh):
                    step = host.node.view(0.0).step
                    assert step == 0 or step > trained.get(host.number, -1), "it never trained between starts"
                    trained[host.number] = step
                    began.setdefault(compare, now) if now else None

        them.world.observers.append(look)
        assert them.finish()
    assert began["always"] < began["timer"]


@pytest.mark.parametrize("noise", [0.0, 0.25, 1.0])
def test_a_shrunken_start_mixes_local_and_random_weights(noise: float) -> None:
    them = swarm({"again": "shrunken", "noise": noise})
    seen = 0

    def look(host: Host, _: float) -> None:
        nonlocal seen
        for effect in host.effects:
            if isinstance(effect, Combine) and effect.out == POINT:
                assert [share for share, _ in effect.terms] == [1 - noise, noise]
                seen += 1

    them.world.observers.append(look)
    assert them.finish()
    assert seen == notes(them)["restarted"] > 0


def test_a_perturbed_start_adds_unbiased_noise_to_checked_weights() -> None:
    them = swarm({"again": "perturbed", "noise": 0.2})
    measured: list[str] = []
    seen = 0

    def look(host: Host, _: float) -> None:
        nonlocal seen
        for effect in host.effects:
            if isinstance(effect, Evaluate):
                measured.extend(effect.refs)
            if isinstance(effect, Combine) and effect.out == POINT:
                (one, blob), *drawn = effect.terms
                assert one == 1.0
                assert is_blob(blob)
                assert blob in measured
                assert drawn == [(0.2, POINT), (-0.2, OTHER)]
                seen += 1

    them.world.observers.append(look)
    assert them.finish()
    assert seen > 0
    assert notes(them)["restarted"] == 0


# -- a population of settings ----------------------------------------------------------------------


def test_a_rate_is_inherited_and_changed_a_little() -> None:
    them = swarm({"explore": 0.0, "lr_spread": 1.0, "compare_s": 4.0})
    bound = 0.999 * math.e  # rates are capped at the initial range
    offered: dict[tuple[str, float], None] = {}
    ratios: list[list[float]] = []

    def look(host: Host, _: float) -> None:
        for entry in host.node.reports.entries():
            offer = entry.report.message.offer
            if offer is not None:
                offered[offer.blob, offer.lr_scale] = None
        for effect in host.effects:
            if isinstance(effect, Adopt) and effect.tag == "adopt" and (effect.lr_scale or math.e) < bound:
                assert effect.lr_scale is not None
                ratios.append([effect.lr_scale / scale for blob, scale in offered if blob == effect.ref])

    them.world.observers.append(look)
    assert them.finish()
    assert len(ratios) >= 4
    jitters = (0.8, 1.0, 1.25)
    assert all(any(abs(r - j) < 1e-9 for r in possible for j in jitters) for possible in ratios)
    assert not all(1.0 in possible for possible in ratios)


# -- lineage ---------------------------------------------------------------------------------------


def test_lineage_is_traced_to_the_starting_points() -> None:
    taken = (
        LineageEvent(1.0, 0, "restarted", 0.5, "fresh"),
        LineageEvent(2.0, 1, "adopted", 0.4, parents=(0,)),
        LineageEvent(3.0, 0, "restarted", 0.4, "fresh"),
        LineageEvent(4.0, 2, "adopted", 0.3, "perturbed", (1,)),
        LineageEvent(5.0, 2, "restarted", 0.3, "shrunken"),
        LineageEvent(6.0, 3, "result", 0.2, parents=(3, 2)),
        LineageEvent(6.0, 2, "result", 0.2, parents=(3,)),
    )
    assert starts_of_results(taken, range(4)) == {
        0: ((0, 3),),
        1: ((0, 2),),
        2: ((3, 1),),
        3: ((3, 1), (0, 2)),
    }
    assert "3 of 6" in describe_lineage(taken, 4)


def test_a_run_records_its_lineage() -> None:
    """The parent that an event names must have offered the adopted weights."""
    them = swarm({"explore": 0.3, "compare_s": 6.0}, seed=2)
    offered: dict[tuple[int, str], None] = {}
    taken: list[tuple[int, str]] = []

    def look(host: Host, _: float) -> None:
        report = host.node.reports.of(host.peer)
        if report is not None and report.report.message.offer is not None:
            offered[host.number, report.report.message.offer.blob] = None
        taken.extend((host.number, e.ref) for e in host.effects if isinstance(e, Adopt) and e.tag == "adopt")

    them.world.observers.append(look)
    assert them.finish()
    steps = lineage(them.hosts)
    adopted = [step for step in steps if step.event == "adopted"]
    assert [step.peer for step in adopted] == [peer for peer, _ in taken]
    assert all((step.parents[0], blob) in offered for step, (_, blob) in zip(adopted, taken, strict=True))
    assert len(adopted) >= 3
    assert all(math.isfinite(step.loss) for step in steps)
