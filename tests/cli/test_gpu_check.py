"""`bench gpu` prints one block, whatever happens, and passes only a GPU that has trained."""

from contextlib import ExitStack
from pathlib import Path
from threading import Timer
from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import replace

from p2ptrain import __version__
from p2ptrain.bench import gpu, pipe, text
from p2ptrain.bench.expected import expected_on
from p2ptrain.planning.hardware import named_card
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Manifest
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
WORKLOAD = text.TextWorkload(
    settings=(),
    data=None,
    strategy=None,
    device="cuda",
    precision="auto",
    members=1,
    seconds=1,
    rounds=1,
    steps=0,
    no_compile=False,
)


def block_of(outcome):
    first, *lines, last = outcome.out.splitlines()
    assert (first, last) == ("```text", "```")
    assert f"p2ptrain {__version__}" in outcome.out
    return "\n".join(lines)


def test_it_trains_compares_and_says_that_a_cpu_is_no_gpu(home, monkeypatch):
    monkeypatch.setattr(text.TextWorkload, "is_sliced", False)  # the loops run as on a GPU
    monkeypatch.setattr(text, "TEXT_WORDS", 60_000)
    monkeypatch.setattr(gpu, "LIMIT_S", 3600.0)  # for a busy computer
    monkeypatch.setattr(gpu, "CHECKED", {})
    home.call("config", "set", "training.compile", "false")
    outcome = home.call("bench", "gpu", *SMALL, "--seconds", "1", "--steps", "3")
    block = block_of(outcome)
    assert outcome.code == 0, block
    for part in (
        "no GPU was checked",
        "\np2ptrain ",
        "\nplain loop",
        "times as fast",
        "\ndaemon",
        "the plan for this computer",
        "they agree",
    ):
        assert part in block


@pytest.mark.parametrize(("agrees", "code", "state"), [(True, 0, "ok "), (False, 1, "failure")])
def test_a_gpu_passes_only_if_its_results_agree(home, monkeypatch, agrees, code, state):
    monkeypatch.setattr("p2ptrain.trainer.device.choose_all", lambda _: [torch.device("cuda", 0)])
    monkeypatch.setattr(gpu, "measure", lambda *_: replace(SOUND, agrees_with_cpu=agrees))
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

    monkeypatch.setattr(gpu, "measure", crash)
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


def test_a_known_gpu_is_compared_with_what_the_plan_computes_from_its_name():
    settings = {"size": "125m", "context": 1024, "batch_size": 32}
    (named,) = expected_on(named_card("RTX 4060"), Manifest(name="x", task="text", task_config=settings))
    assert named.basis == "for any RTX 4060"
    assert 5_000 < named.tokens_per_s < 30.2e12 / (6 * 125e6)  # its peak
    assert "measured 0.50 and 1.25 times" in named.beside(named.tokens_per_s / 2, 1.25 * named.gpu_bytes)


@pytest.mark.parametrize(("name", "size"), [("RTX 4060", "350m"), ("RTX 5090", "350m"), ("GTX 1660", "125m")])
def test_it_times_a_groups_model_within_the_room_of_8_gb(monkeypatch, name, size):
    here = replace(named_card(name), name=f"NVIDIA GeForce {name}, 9 GiB", flops=1.0)
    monkeypatch.setattr(gpu, "this_computer", lambda _: here)
    hardware = gpu._hardware(WORKLOAD)
    assert hardware.name == name
    assert hardware.room_bytes == min(here.room_bytes, named_card("RTX 4060").room_bytes)
    assert gpu._settings(WORKLOAD, hardware) == (f"size={size}", "context=1024")
    assert gpu._settings(replace(WORKLOAD, settings=("context=64",)), hardware)[1] == "context=64"


COMPILES_FOR_EVER = """
import time
from p2ptrain.bench.pipe import BaselinePipe
from p2ptrain.trainer.process.messages import take_pipes
pipe = BaselinePipe(*take_pipes())
pipe.send({"device": "", "choices": "uncompiled", "is_last": False, "flops": 1.0, "pid": 1})
pipe.send({"tokens": 100, "seconds": pipe.receive(float), "memory_bytes": 1})
time.sleep(3600)
"""


def test_a_figure_is_shown_at_once_and_outlasts_a_loop_whose_time_runs_out(monkeypatch):
    timers, shown, now = [], [], [0.0]

    def show(line):
        shown.append(line)
        now[0] = 1000.0
        timers[0].function()

    def timer(seconds, kill):
        timers.append(Timer(3600, kill))
        assert seconds == 100
        return timers[0]

    monkeypatch.setattr(pipe, "Timer", timer)
    monkeypatch.setattr(gpu, "time", SimpleNamespace(monotonic=lambda: now[0]))
    start = lambda stack, _, __, limit_s: pipe.BaselinePipe.start(stack, ("-c", COMPILES_FOR_EVER), limit_s)  # noqa: E731
    monkeypatch.setattr(text, "start_loop", start)
    (found,) = gpu._Timer(Setup(task="text"), 2.0, 100.0, show, lambda _: None).ways("steps", "ours", 100)
    assert (found.tokens_per_s, found.utilisation) == (50, 0.5)
    assert "50 tokens/s" in shown[0]
    assert "time ran out" in shown[1]


def test_a_compiled_loop_is_not_compared_with_one_that_had_no_time_to_compile():
    slow, fast = SPEED, replace(SPEED, tokens_per_s=3e4)
    assert gpu._compared([slow, fast], [slow])[1] == 1
    assert gpu._compared([slow, fast], [slow, slow])[1] == 3
