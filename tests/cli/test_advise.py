"""`advise`: its output, and the ranking behind it."""

from typing import Any

import pytest
from msgspec.structs import replace

from lab.daemon.helpers import p2ptrain
from p2ptrain.node.strategies import load, settings
from p2ptrain.planning.cost_model import BUSY_ENOUGH, STEPS_MAX, Advice, AdviceInputs, Fit, SwarmSpec, advise
from p2ptrain.protocol.manifest import Manifest
from tests.helpers import RELEASED_STRATEGIES

HOME = SwarmSpec(weights_bytes=1.1e6, peers=4, up=2.5e6, down=12.5e6, step_s=0.05)
DEEP = (1.0, 2.0, 3.0, 3.0, 2.0, 1.0)


QUICK = ("advise", "digits", "-v", "--step-time", "5ms")


def test_every_strategy_gets_a_row_and_a_reason_and_the_best_a_command() -> None:
    outcome = p2ptrain(*QUICK, "--peers", "6")
    assert outcome.code == 0, outcome.err
    assert all(value in outcome.out for value in ("2,410 parameters", "2 layers", "10.0 kB", "0.005 s"))
    for name in RELEASED_STRATEGIES:
        assert f"\n{name}: " in outcome.out
        assert f"\n{name} " in outcome.out
    assert outcome.out.endswith("p2ptrain swarm create --task digits --strategy gossip\n")


def test_json_includes_the_measurements() -> None:
    reply = p2ptrain(*QUICK, "--unsure", "--json").json
    assert {one["strategy"] for one in reply["advice"]} >= set(RELEASED_STRATEGIES)
    assert reply["advice"][0]["fit"] == "good"
    assert reply["measured"]["weights_bytes"] == 9984
    assert len(reply["measured"]["layers"]) == 2


def test_the_step_time_is_measured_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2ptrain.cli.commands.advise.MEASURE_S", 0.2)
    outcome = p2ptrain("advise", "digits", "--json")
    assert 0 < outcome.json["measured"]["step_s"] < 0.2
    assert "training digits here" in outcome.err


def test_invalid_arguments_are_explained() -> None:
    assert "did you mean `digits`" in p2ptrain("advise", "digit").err
    assert p2ptrain(*QUICK, "--peers", "1").code == 2
    assert "16Mbit" in p2ptrain(*QUICK, "--up", "fast").err


def advice(**changes: Any) -> dict[str, Advice]:
    """Return the advice for a small model on four home connections, with the given changes."""
    swarm = {name: changes.pop(name) for name in list(changes) if hasattr(HOME, name)}
    facts = AdviceInputs(swarm=replace(HOME, **swarm), layers=DEEP, activation_bytes=4e6)
    return {one.strategy: one for one in advise(replace(facts, **changes))}


def best(**changes: Any) -> str:
    return next(iter(advice(**changes)))


def test_every_strategy_is_assessed_with_valid_settings() -> None:
    for facts in ({}, {"uneven": True}, {"unsure": True}, {"weights_bytes": 1e9}):
        found = advice(**facts)
        assert set(found) >= set(RELEASED_STRATEGIES)
        for name, one in found.items():
            settings(load(name), Manifest(name="t", task="t", strategy=name, strategy_config=one.settings))


def test_gossip_is_best_on_home_connections() -> None:
    assert best() == "gossip"
    assert best(weights_bytes=1e8) == "gossip"


def test_diloco_is_best_only_for_a_large_model_on_one_text() -> None:
    assert best(weights_bytes=1e8, shares_text=True) == "diloco"
    assert best(weights_bytes=1e6, shares_text=True) == "gossip"
    assert advice(weights_bytes=1e8)["diloco"].fit is Fit.POSSIBLE
    assert advice(weights_bytes=1e11)["diloco"].fit is Fit.POOR


def test_slower_links_get_longer_rounds() -> None:
    fast, slow = advice(up=1.25e8, down=1.25e8)["allreduce"], advice()["allreduce"]
    assert fast.settings == {}
    assert slow.settings["round_steps"] > 16
    assert slow.busy >= BUSY_ENOUGH
    assert advice(weights_bytes=1e11)["allreduce"].settings == {"round_steps": STEPS_MAX}


def test_reasons_do_not_round_short_times_to_zero() -> None:
    tiny = advice(weights_bytes=1e4, step_s=1e-4, peers=2, latency_s=0.15)
    assert tiny["federated"].fit is Fit.POOR
    assert not any(" 0 s" in one.why for one in tiny.values())


def test_an_unknown_learning_rate_favours_search() -> None:
    assert best(unsure=True) in ("restart", "polytope")
    assert advice()["restart"].fit is Fit.POSSIBLE


def test_uneven_data_change_the_settings() -> None:
    found = advice(uneven=True)
    assert found["gossip"].settings["exchanges"] == 2
    assert found["federated"].settings["algorithm"] == "scaffold"


def test_a_model_too_large_for_one_computer_is_split() -> None:
    found = advice(fits=False)
    assert next(iter(found)) == "pipeline"
    assert "does not fit" in found["gossip"].why


def test_a_single_layer_cannot_be_split() -> None:
    found = advice(layers=(1.0,))
    assert {name for name, one in found.items() if "be split" in one.why} == {"layerwise", "pipeline"}
    assert found["pipeline"].fit is Fit.POOR


def test_short_sessions_slow_synchronous_strategies() -> None:
    stable, churning = advice(), advice(session_s=30.0)
    assert churning["allreduce"].speed < stable["allreduce"].speed
    assert "leaves" in churning["allreduce"].why
    assert churning["gossip"].speed == stable["gossip"].speed


@pytest.mark.parametrize("peers", [2, 3, 16, 1000])
def test_the_speedup_is_bounded_by_the_swarm_size(peers: int) -> None:
    for one in advice(peers=peers).values():
        assert 0 <= one.busy <= 1
        assert one.speed <= peers * 1.5 or one.strategy == "pipeline"
