"""`bench gpu` prints one block, whatever happens, and passes only a GPU that has trained."""

from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace

from p2ptrain import __version__
from p2ptrain.bench import text
from p2ptrain.bench.expected import expected_of
from p2ptrain.cli.commands.bench import gpu_report
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.trainer.process.messages import Setup
from tests.cli.readme import SMALL

pytestmark = pytest.mark.usefixtures("forked_trainers")

SPEED = text.TextSpeed(tokens_per_s=1e4, over_plain_loop=1, utilisation=0.4, memory_bytes=10**9, choices="")
SOUND = text.TextBenchmark(
    about="125m",
    system="",
    plain=SPEED,
    alone=SPEED,
    daemon=SPEED,
    home_bytes=1,
    peak_flops=1e13,
    loss_error=0,
    cosine=1,
    agrees_with_cpu=True,
)


def block_of(outcome):
    first, *lines, last = outcome.out.splitlines()
    assert (first, last) == ("```text", "```")
    assert f"p2ptrain {__version__}" in outcome.out
    return "\n".join(lines)


def test_it_trains_compares_and_says_that_a_cpu_is_no_gpu(home, monkeypatch):
    monkeypatch.setattr(text.TextWorkload, "is_sliced", False)  # the loops run as on a GPU
    monkeypatch.setattr(text, "TEXT_WORDS", 60_000)
    outcome = home.call("bench", "gpu", *SMALL, "--seconds", "1", "--steps", "3")
    block = block_of(outcome)
    assert outcome.code == 0, block
    for part in (
        "no GPU was checked",
        "\nplain loop",
        "\ndaemon",
        "the plan for this computer",
        "they agree",
    ):
        assert part in block


@pytest.mark.parametrize(("agrees", "code", "state"), [(True, 0, "ok "), (False, 1, "failure")])
def test_a_gpu_passes_only_if_its_results_agree(home, monkeypatch, agrees, code, state):
    monkeypatch.setattr("p2ptrain.trainer.device.choose_all", lambda _: [torch.device("cuda", 0)])
    monkeypatch.setattr(gpu_report, "measure_text", lambda *_: replace(SOUND, agrees_with_cpu=agrees))
    outcome = home.call("bench", "gpu")
    assert outcome.code == code
    assert f"{state:<8}training" in block_of(outcome)


def test_a_missing_gpu_is_reported_and_nothing_trains(home):
    home.call("config", "set", "training.device", "cuda:7")
    outcome = home.call("bench", "gpu")
    assert outcome.code == 1
    assert "failure gpu" in block_of(outcome)
    assert "not tried" in outcome.out


def test_a_crash_is_reported_without_the_users_folder(home, monkeypatch):
    def crash(*_):
        raise RuntimeError(f"CUDA error\n```\nin {Path.home()}")

    monkeypatch.setattr(gpu_report, "measure_text", crash)
    outcome = home.call("bench", "gpu")
    assert outcome.code == 1
    assert block_of(outcome).endswith("CUDA error; ```; in ~")


def test_a_loop_that_fails_says_why():
    with pytest.raises(P2PTrainError, match="cuda:7"), ExitStack() as stack:
        text.start_loops(stack, "plain", Setup(task="text", device="cuda:7", threads=1), 1)


def test_it_does_not_share_the_gpu_with_a_daemon(home):
    home.found()
    home.start_paused()
    assert "p2ptrain stop" in home.call("bench", "gpu").err


def test_a_known_gpu_is_also_compared_with_what_the_plan_computes_from_its_name():
    plan = Plan(parameters=1, device="NVIDIA GeForce RTX 4060, 8 GiB", step_s=2.0, gpu_bytes=4 * 10**9)
    settings = {"size": "125m", "context": 1024, "batch_size": 32}
    manifest = Manifest(name="x", task="text", task_config=settings, plan=plan)
    here, named = expected_of(manifest)
    assert "16,384 tokens/s, measured 0.50 times" in here.beside(8192, 5 * 10**9)
    assert "measured 1.25 times" in here.beside(8192, 5 * 10**9)
    assert named.basis == "for any RTX 4060"
    assert 5_000 < named.tokens_per_s < 30.2e12 / (6 * 125e6)  # its peak
    assert expected_of(replace(manifest, plan=replace(plan, device="Apple GPU"))) == (here,)
