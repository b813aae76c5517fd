"""Learning rate schedules, clipping, gain, Muon and defaults."""

import copy
import math
from itertools import pairwise

import msgspec
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from p2ptrain.coordination.averaging_rule import SLOW_POWER
from p2ptrain.coordination.error_feedback import ErrorFeedback
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.protocol.effects import Checkpoint, Fresh, Train
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.trainer.recipe import SCHEDULES, Recipe
from p2ptrain.trainer.task import find
from p2ptrain.trainer.training import gradients, learning_rate, slow_momentum
from p2ptrain.trainer.training.gradients import clip
from p2ptrain.trainer.training.learning_rate import schedule_factor
from p2ptrain.trainer.training.muon import ADAMW_BETAS, Muon, muon_groups
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints, fingerprint


def shares(schedule: str, *steps: int, final: float = 0.1, warmup: int = 0) -> list[float]:
    recipe = Recipe(schedule=schedule, lr_final=final, warmup=warmup)
    return [schedule_factor(recipe, step, 100) for step in steps]


def test_each_schedule_has_its_form():
    assert shares("constant", 0, 50, 100) == [1, 1, 1]
    assert shares("linear", 0, 50, 100, 300) == pytest.approx([1, 0.55, 0.1, 0.1])
    assert shares("cosine", 0, 25, 50, 100) == pytest.approx([1, 0.55 + 0.45 * math.sqrt(0.5), 0.55, 0.1])
    assert shares("step", 0, 49, 50, 74, 75, 100, final=0.01) == pytest.approx([1, 1, 0.1, 0.1, 0.01, 0.01])


def test_the_rate_rises_during_warm_up():
    assert shares("constant", 0, 4, 9, 10, warmup=10) == pytest.approx([0.1, 0.5, 1, 1])
    assert shares("linear", 50, warmup=100) == pytest.approx([0.51 * 0.55])


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_without_a_planned_end_the_rate_is_constant(schedule):
    recipe = Recipe(schedule=schedule)
    assert [schedule_factor(recipe, step, 0) for step in (0, 10, 10**9)] == [1, 1, 1]


@given(
    schedule=st.sampled_from(SCHEDULES),
    final=st.floats(0.001, 1),
    warmup=st.integers(0, 50),
    steps=st.integers(1, 1000),
)
def test_the_rate_never_rises_after_the_warm_up_and_ends_where_it_should(schedule, final, warmup, steps):
    recipe = Recipe(schedule=schedule, lr_final=final, warmup=warmup)
    rates = [schedule_factor(recipe, step, steps) for step in range(steps + 2)]
    assert all(0 < rate <= 1 for rate in rates)
    falling = rates[warmup:]
    assert all(later <= earlier + 1e-12 for earlier, later in pairwise(falling))
    if steps >= warmup:
        assert rates[-1] == pytest.approx(1 if schedule == "constant" else final)


@given(st.lists(st.floats(-1e3, 1e3, width=32), min_size=1, max_size=20), st.floats(1e-3, 1e4))
def test_clipping_matches_torch(values, max_norm):
    own, theirs = torch.tensor(values), torch.nn.Parameter(torch.zeros(len(values)))
    theirs.grad = own.clone()
    torch.nn.utils.clip_grad_norm_([theirs], max_norm)
    clip(own, max_norm)
    torch.testing.assert_close(own, theirs.grad)
    assert torch.linalg.vector_norm(own) <= max_norm * (1 + 1e-5)


def test_clipping_propagates_nan():
    broken = torch.tensor([1.0, math.nan])
    clip(broken, 1.0)
    assert broken.isnan().all()


def test_muon_takes_the_steps_of_torchs_muon_and_adamw():
    torch.manual_seed(1)
    start = nn.Sequential(nn.Embedding(9, 8), nn.Linear(8, 24), nn.Linear(24, 8), nn.Linear(8, 9))
    ours, theirs = copy.deepcopy(start), copy.deepcopy(start)
    hidden = [theirs[1].weight, theirs[2].weight]
    rest = [one for one in theirs.parameters() if all(one is not other for other in hidden)]
    optimizers = [
        Muon(muon_groups(ours), lr=0.01, weight_decay=0.1),
        torch.optim.Muon(hidden, lr=0.01, weight_decay=0.1, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(rest, lr=0.01, weight_decay=0.1, betas=ADAMW_BETAS),
    ]
    for _ in range(5):
        for one, other in zip(ours.parameters(), theirs.parameters(), strict=True):
            one.grad = other.grad = torch.randn_like(one)
        for optimizer in optimizers:
            optimizer.step()
    for one, other, before in zip(ours.parameters(), theirs.parameters(), start.parameters(), strict=True):
        assert (one - other).norm() < 0.03 * (other - before).norm(), "torch rounds to bf16"


@pytest.mark.parametrize(("is_late", "factor"), [(False, 4**0.65), (True, 1)])
def test_the_gain_raises_muons_rate_unless_the_peers_work_is_late(is_late, factor):
    optimizer, seen = Muon(muon_groups(nn.Sequential(*(nn.Linear(8, 8) for _ in range(3)))), lr=0.01), {}
    groups = optimizer.param_groups
    optimizer.register_step_pre_hook(lambda *_: seen.update({one["orthogonal"]: one["lr"] for one in groups}))
    learning_rate.take_step(optimizer, [0.01] * len(groups), 1.0, 4.0, is_late=is_late)
    assert seen == pytest.approx({True: 0.01 * factor, False: 0.01})


@pytest.mark.parametrize("optimizer", ["muon", "momentum", "adam"])
def test_steps_with_a_gain_resume_exactly(engine, optimizer):
    setup = {"task_config": {"optimizer": optimizer, "model": "cnn2"}, "checkpoints": MemoryCheckpoints()}
    first = engine("digits", **setup)
    first.perform(Train(5, gain=4.0))
    first.perform(Checkpoint(b""))
    second = engine("digits", **setup)
    for one in (first, second):
        one.perform(Train(5, gain=2.0))
    assert torch.equal(first.weights.own(), second.weights.own())


@pytest.mark.parametrize("gain", [1.0, 4.0, 16.0])
def test_on_a_steady_slope_momentum_moves_gain_times_as_fast(gain):
    weight = nn.Parameter(torch.zeros(1))
    weight.grad, optimizer = torch.ones(1), torch.optim.SGD([weight], lr=0.01, momentum=0.9)
    for _ in range(400):
        before = weight.item()
        learning_rate.take_step(optimizer, [0.01], 1.0, gain)
    assert before - weight.item() == pytest.approx(0.1 * gain, rel=0.15)
    assert optimizer.param_groups[0]["momentum"] == 0.9


def slide(slow, weights, steps, gain, apart=0):
    """Take steps of length 1, and return the last move."""
    for _ in range(steps):
        before = weights.clone()
        with slow.added(gain, apart):
            weights += 1
    return (weights - before).item()


@pytest.mark.parametrize("apart", [0, 20])
@pytest.mark.parametrize("gain", [1.0, 4.0, 16.0])
def test_slow_momentum_multiplies_a_steady_speed(gain, apart):
    slow = slow_momentum.SlowMomentum(weights := torch.zeros(1))
    assert slide(slow, weights, 1500, gain, apart) == pytest.approx(gain**SLOW_POWER, rel=0.01)


def test_slow_momentum_continues_an_exchange_but_not_a_jump():
    slow = slow_momentum.SlowMomentum(weights := torch.zeros(1))
    steady = slide(slow, weights, 300, 4.0)
    weights += 10
    assert slide(slow, weights, 1, 4.0) > 1.1 * steady
    weights += 1000
    assert slide(slow, weights, 1, 4.0) == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize("share", [0.0, 0.2, 1.0])
def test_the_share_of_signal_is_measured(share):
    torch.manual_seed(1)
    signal, true = gradients.GradientSignal(), torch.randn(40_000)
    for _ in range(10):
        signal.see(share**0.5 * true + (1 - share) ** 0.5 * torch.randn(40_000))
    assert signal.pop_share() == pytest.approx(share, abs=0.02)
    assert signal.pop_share() is None


@pytest.mark.parametrize(("codec", "error"), [("int8", 0.0005), ("topk10", 0.2)])
@pytest.mark.parametrize("ranges", [(), ((10, 50),)])
def test_error_feedback_delivers_what_the_codec_left_out(engine, codec, error, ranges):
    sender, feedback, sent = engine(codec="auto"), ErrorFeedback("residual"), 0
    sender.perform(Fresh(1, out="update"))
    for _ in range(60):
        *_, published = map(sender.perform, feedback.publish("update", "update", codec, ranges))
        sender.perform(*feedback.on_published(published.blob, ranges))
        sent += sender.weights.numbers(published.blob, ranges) / 60
    update = sender.weights.numbers("update", ranges)
    assert (sent - update).norm() < error * update.norm()


@pytest.mark.parametrize(
    ("task", "settings", "before", "now"),
    [
        ("shakespeare", {}, ("adamw", 1e-3), ("muon", 6e-3)),
        ("shakespeare", {"lr": 3e-4}, ("adamw", 3e-4), ("muon", 3e-4)),
        ("shakespeare", {"optimizer": "adamw"}, ("adamw", 1e-3), ("adamw", 0)),
        ("mnist", {}, ("momentum", 0.1), ("momentum", 0.05)),
        ("mnist", {"optimizer": "adam"}, ("adam", 0), ("adam", 0)),
    ],
)
def test_a_manifest_of_format_1_keeps_the_defaults_that_its_checkpoints_have(task, settings, before, now):
    fields = msgspec.structs.asdict(Manifest(name="t", task=task, task_config=settings))
    older = {name: value for name, value in fields.items() if name not in ("format", "protocol")}
    for written, expected in ((older, before), (fields, now)):
        manifest = read_manifest(msgspec.msgpack.encode(written))
        cfg = find(task, manifest.format).configure(manifest.task_config)
        assert (cfg.optimizer, cfg.lr) == expected
        assert read_manifest(manifest.encode()) == manifest


@pytest.mark.parametrize(
    ("name", "settings", "released"),
    [
        ("mnist", {}, "443406031e00"),
        ("mnist", {"optimizer": "adamw"}, "38740a504f42"),
        ("shakespeare", {}, "edc9412ccbba"),
        ("shakespeare", {"optimizer": "adamw"}, "7af3b1c34e56"),
    ],
)
def test_checkpoints_of_the_release_still_belong_to_their_task(name, settings, released):
    """The fingerprints were computed by 606ba3a."""
    task = find(name, 1)
    assert fingerprint(task, task.configure(settings), 0, None).startswith(released)


def test_steps_of_peers_advance_the_decay_but_not_the_warmup() -> None:
    recipe = Recipe(warmup=10)
    assert schedule_factor(recipe, 20, 100, ahead=50) == schedule_factor(recipe, 70, 100)
    assert schedule_factor(recipe, 1, 100, ahead=69) < schedule_factor(recipe, 70, 100) / 4


def test_the_warm_up_begins_again_after_discarded_steps() -> None:
    settings = {"optimizer": "sgd", "lr": 0.1, "warmup": 10}
    learner = TorchLearner(Manifest(name="t", task="digits", task_config=settings, steps=100), 0)
    learner.perform(Train(50))
    learner.perform(Train(1, discarded=50))
    assert learner._engine._trainer._optimizer.param_groups[0]["lr"] == pytest.approx(0.01)
