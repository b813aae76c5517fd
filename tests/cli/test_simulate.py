"""`simulate`: seeds, reproducibility and output."""

from pathlib import Path

import click
import msgspec
import pytest

from lab.daemon.helpers import p2ptrain
from p2ptrain.cli.common.options import split_settings, with_steps
from p2ptrain.node.node import NodeSetup
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim import scenario
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import SimSummary
from p2ptrain.sim.trainer import Learner

KEYS = {
    "seed",
    "peers",
    "strategy",
    "virtual_s",
    "cpu_s",
    "trace_digest",
    "messages_per_peer",
    "bytes_per_peer",
    "informed_share",
    "loss",
    "best_loss",
    "accuracy",
    "alone_accuracy",
    "notes",
}
TOY = ("simulate", "toy", "--peers", "5", "--for", "10s", "--loss", "20%", "--churn", "20%")


def test_the_seed_is_printed_before_anything_can_fail() -> None:
    assert p2ptrain(*TOY, "--seed", "7").err.startswith("seed 7\n")
    assert p2ptrain("simulate", "zebra", "--seed", "8").err.startswith("seed 8\nerror: ")
    drawn = [int(p2ptrain(*TOY).err.splitlines()[0].removeprefix("seed ")) for _ in range(2)]
    assert drawn[0] != drawn[1]


def test_the_same_seed_gives_the_same_run() -> None:
    runs = [p2ptrain(*TOY, "--seed", seed, "--json").json for seed in ("7", "7", "8")]
    assert runs[0]["trace_digest"] == runs[1]["trace_digest"] != runs[2]["trace_digest"]
    for run in runs[:2]:
        del run["cpu_s"]
    assert runs[0] == runs[1]


def test_json_has_the_documented_keys(tmp_path: Path) -> None:
    run = p2ptrain(*TOY, "--seed", "7", "--json")
    assert set(run.json) >= KEYS
    assert set(run.json) == {"schema", *(field.name for field in msgspec.structs.fields(SimSummary))}
    assert (run.json["seed"], run.json["peers"], run.json["virtual_s"]) == (7, 5, 10.0)
    assert run.json["accuracy"] is run.json["alone_accuracy"] is None
    assert p2ptrain(*TOY, "--seed", "7", "--json", tmp_path / "run.json").out == ""
    assert set(msgspec.json.decode((tmp_path / "run.json").read_bytes())) == set(run.json)


def test_a_real_task_has_accuracies_together_and_alone() -> None:
    run = p2ptrain("simulate", "digits", "--peers", "2", "--steps", "60", "--seed", "1", "--json").json
    assert 0.2 < run["accuracy"] <= 1
    assert 0.2 < run["alone_accuracy"] <= 1
    assert run["finished_share"] == 1
    assert run["bytes_per_peer"] > 1000


def test_a_slow_peers_baseline_takes_as_many_steps_as_it_did(monkeypatch: pytest.MonkeyPatch) -> None:
    asked, run_alone = [], scenario.run_alone

    def noted(setup: NodeSetup, learner: Learner, steps: int) -> Host:
        asked.append(steps)
        return run_alone(setup, learner, steps)

    monkeypatch.setattr(scenario, "run_alone", noted)
    world = ["--peers", "2", "--slow", "100%", "--step-time", "1s", "--for", "60s"]
    assert p2ptrain("simulate", "toy", *world).code == 0
    assert len(asked) == 2
    assert all(0 < steps <= 6 for steps in asked), "each step takes ten seconds"


def test_the_text_summary_has_all_sections() -> None:
    outcome = p2ptrain(*TOY, "--seed", "7")
    assert outcome.out.startswith("5 peers using gossip: 10.0 ")
    for word in ("loss", "messages", "informed", "finished", "notes", "trace"):
        assert f"\n  {word} " in outcome.out


def test_set_accepts_settings_that_only_the_strategy_has() -> None:
    given = ("momentum=0.5", "quorum=0.9")
    found = split_settings("digits", given, "federated", ("pull=0.1",))
    assert found == ({"momentum": 0.5}, {"quorum": 0.9, "pull": 0.1}), "both have `momentum`"
    assert split_settings("toy", given, "federated", ()) == ({}, {"momentum": 0.5, "quorum": 0.9})


def test_the_length_of_a_run_may_be_epochs() -> None:
    """1,437 digits make 479 per part, of which 407 are trained on in batches of 32."""
    manifest = Manifest(name="t", task="digits", parts=3, skew=0.3, task_config={"batch_size": 32})
    assert with_steps(manifest, None) is manifest
    assert with_steps(manifest, 2).steps == 2 * (407 // 32)
    for steps, task in ((5, "digits"), (0, "toy")):
        with pytest.raises(click.BadParameter, match="not both" if steps else "no data"):
            with_steps(Manifest(name="t", task=task, steps=steps), 2)
