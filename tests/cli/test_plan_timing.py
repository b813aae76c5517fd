"""A plan times its step as on an idle computer, whatever else is running."""

import time

import pytest
import torch

from lab.own_files import own_cache, write_story  # noqa: F401
from p2ptrain.data.tokens.corpus import BLOCKS_ON_DEMAND, TokenCache
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.planning import timing, trial

WORK_S = 0.07  # several of the ticks of 16 ms in which Windows counts CPU time
CPU = torch.device("cpu")


def work(seconds: float) -> None:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


def crowded_step() -> None:
    """It waits for a core, and several threads also spin while they wait for each other."""
    work(WORK_S * (1 if torch.get_num_threads() == 1 else 10))
    time.sleep(20 * WORK_S)


@pytest.fixture(params=[1, 2])
def threads(request):
    before = torch.get_num_threads()
    torch.set_num_threads(request.param)
    yield request.param
    torch.set_num_threads(before)


def test_other_programs_do_not_lengthen_a_step_on_the_cpu(threads):
    step_s = timing.when_idle(timing.measure(crowded_step), crowded_step, CPU)
    assert WORK_S / 2 < step_s < 5 * WORK_S
    assert torch.get_num_threads() == threads


def test_a_cpu_that_waits_for_its_gpu_is_not_crowded():
    assert timing.when_idle(timing.measure(crowded_step), crowded_step, torch.device("cuda")) >= 20 * WORK_S


@pytest.mark.usefixtures("threads")
def test_an_undisturbed_step_is_taken_as_it_was():
    assert timing.when_idle(timing.Timing(wall_s=3.0, cpu_s=6.0, share=0.99), pytest.fail, CPU) == 3.0


def test_a_plan_counts_no_time_in_which_its_step_had_no_core(home, monkeypatch):
    monkeypatch.setattr(timing, "measure", lambda *_, **__: timing.Timing(40.0, 0.1, share=0.01))
    plan = home.call("advise", "text", "--data", write_story(home.home.parent / "story.txt"), "--json").json[
        "plan"
    ]
    assert plan["step_s"] <= 0.1


def test_a_plan_times_no_tokenising(home, monkeypatch):
    encode, measure, encoded, timed = TextEncoder.encode, timing.measure, [], []

    def counted(step, *arguments):
        before, found = len(encoded), measure(step, *arguments)
        timed.append(len(encoded) - before)
        return found

    monkeypatch.setattr(TextEncoder, "encode", lambda *words: encoded.append(words) or encode(*words))
    monkeypatch.setattr(TokenCache, "fill_in_background", pytest.fail)
    monkeypatch.setattr(timing, "measure", counted)
    monkeypatch.setattr(trial, "TRIAL_S", 0.0)
    story = write_story(home.home.parent / "story.txt", lines=40_000)
    assert story.stat().st_size > 2 * BLOCKS_ON_DEMAND * 16_384
    home.found("--data", story, "--plan", "--yes", "--set=size=140k", task="text")
    assert sum(timed) > 0  # by the first step, which is not the plan's
    assert timed[-1] == 0
