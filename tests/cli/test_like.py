"""`--like` and the other options that `simulate` and `bench together` share."""

import json
import random
from pydoc_data.topics import topics

import numpy as np
import pytest

from lab.daemon.helpers import p2ptrain
from lab.own_files import own_cache
from p2ptrain.cli.commands import simulate
from p2ptrain.models.gpt import SCALE, SCALE_SIZE, SIZES
from p2ptrain.trainer.diloco import rule

pytestmark = pytest.mark.usefixtures(own_cache.__name__)

LIKE = ("--like", "1M", "--upload", "20Mbit", "--peers", "2", "--steps", "4", "--seed", "1")
QUICKLY = ("--native", "--no-alone", "--no-checks", "--json", "-")


@pytest.fixture
def book(tmp_path, monkeypatch):
    monkeypatch.setattr("p2ptrain.data.config.SCALE_TEST_EXAMPLES", 8)
    monkeypatch.setattr("p2ptrain.data.config.VALIDATION_BATCHES", 1)
    words = random.Random(0).choices(["the", "cat", "sat", "on", "a", "mat", "and", "slept"], k=5000)
    (tmp_path / "book.txt").write_text(" ".join(words))
    return tmp_path / "book.txt"


def scenario_of(monkeypatch, *words):
    seen = []

    def record(scenario, _):
        seen.append(scenario)
        raise SystemExit(0)

    monkeypatch.setattr(simulate, "run", record)
    p2ptrain("simulate", *words)
    return seen[0]


def test_the_scale_model_is_not_among_the_sizes_on_offer():
    assert SCALE not in SIZES
    assert SCALE_SIZE.parameters == pytest.approx(140_000, rel=0.01)


def test_like_gives_text_the_scale_model_and_a_real_swarms_plan(book, monkeypatch):
    scenario = scenario_of(
        monkeypatch, "text", "--data", book, *LIKE, "--like", "125M", "--strategy", "gossip"
    )
    manifest = scenario.manifest
    assert (scenario.like, scenario.budget, scenario.step_s, scenario.alone) == (125_000_000, 0, 1.0, False)
    assert (manifest.task_config["size"], manifest.parts, manifest.codec) == (SCALE, 1, "auto")
    assert (manifest.steps, manifest.tokens, manifest.plan.exchange_s) == (0, 2 * 4 * 256, 100.0)
    assert manifest.has_comparable_losses


def test_options_override_the_defaults_of_like(book, monkeypatch):
    words = ["--strategy", "federated", "--set", "batch_size=2", "--budget", "5GB", "--step-time", "2s"]
    words += ["--speeds", "2,0.5", "--liars", "50%", "--role", "aggregator"]
    scenario = scenario_of(monkeypatch, "text", "--data", book, *LIKE, *words)
    assert (scenario.budget, scenario.step_s, scenario.speeds) == (5 * 10**9, 2.0, (2.0, 0.5))
    assert (scenario.manifest.steps, scenario.manifest.step_tokens) == (4, 128)
    assert scenario.faults.role == "aggregator"


def test_without_like_the_defaults_stay(monkeypatch):
    scenario = scenario_of(monkeypatch, "toy")
    assert (scenario.like, scenario.budget, scenario.alone, scenario.manifest.parts) == (0, None, True, 8)


def test_bench_together_reads_the_speedup_off_the_curve(book, tmp_path, monkeypatch):
    words = ("bench", "together", "text", "--data", book, *LIKE, "--strategy", "gossip", "--set", "warmup=0")
    monkeypatch.setattr("p2ptrain.sim.solo_curve.RATES_MAX", 1)
    done = p2ptrain(*words, "--json", tmp_path / "a.json")
    assert "text like 1M parameters on 20 Mbit/s: gossip, 4 steps per peer" in done.out
    figures = json.loads((tmp_path / "a.json").read_text())
    (run,) = figures["rows"][0]["runs"]
    points = sorted((one["steps"], one["loss"]) for one in figures["curve"])
    assert all((steps < run["alone_steps"]) == (loss > run["loss"]) for steps, loss in points)
    assert run["speedup"] == pytest.approx(run["alone_steps"] / run["seconds"])
    assert run["bits"] == pytest.approx(8 * run["sent_bytes"] / 10**6 / 4)
    assert run["bits"] > 1
    assert 4 <= run["busy"] * run["seconds"] + 1e-6 < run["seconds"]
    assert run["accused"] == 0


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ("simulate toy --like 0", "from 1 to 2B"),
        ("simulate toy --like 7B", "from 1 to 2B"),
        ("simulate toy --like 1M --strategy pipeline", "activations"),
        ("simulate toy --speeds 1,0", "such as 2,1,0.5"),
        ("simulate toy --speeds fast", "such as 2,1,0.5"),
        ("simulate toy --role both", "needs --liars"),
        ("bench together digits --seed 2", "needs --like"),
        ("bench together digits --like 1M --synchronous", "leave out"),
        ("bench together digits --peers 2 --liars 100%", "must be honest"),
        ("bench together toy --like 1M", "no curve"),
    ],
)
def test_impossible_options_are_refused(words, complaint):
    done = p2ptrain(*words.split())
    assert done.code != 0
    assert complaint in done.err


def test_joining_pays_for_a_language_model(book, monkeypatch):
    """Small batches and short cycles let a run of seconds stand for a long one."""
    book.write_text("".join(topics.values()), encoding="utf-8")
    monkeypatch.setattr("p2ptrain.data.config.SCALE_TEST_EXAMPLES", 64)

    def run(peers, steps):
        words = f"--like 125M --upload 20Mbit --peers {peers} --steps {steps} --seed 1 --set batch_size=1"
        words += " --step-time 8s --strategy-set interval=2 --strategy-set fragments=2"
        return p2ptrain("simulate", "text", "--data", book, *words.split(), *QUICKLY).json

    together, alone = run(4, 60), run(1, 90)
    assert together["loss"] < alone["loss"]
    assert together["virtual_s"] < alone["virtual_s"]


def test_the_codec_and_the_outer_step_are_swapped_in_one_file(monkeypatch):
    words = (
        "simulate",
        "digits",
        "--set=width=256",
        "--strategy=diloco",
        "--peers=2",
        "--steps=200",  # so that the rounds outweigh a download of the result
        "--seed=1",
        *QUICKLY,
    )
    usual, steps = p2ptrain(*words).json, []
    monkeypatch.setattr(rule, "BITS", 32)
    monkeypatch.setattr(rule, "encode", lambda values: values.tobytes())
    monkeypatch.setattr(rule, "decode", lambda data, _: np.frombuffer(data, np.float32))
    monkeypatch.setattr(rule, "outer_step", lambda velocity, mean, *_: steps.append(mean) or mean)
    swapped = p2ptrain(*words).json
    assert len(steps) > 32
    assert swapped["bytes_per_peer"] > 2 * usual["bytes_per_peer"]
    assert swapped["loss"] < 1.2 * usual["loss"]
