"""Precision and layout change only rounding, and autotuning leaves no trace."""

import sys
from collections import namedtuple
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from lab.trainer.helpers import fake_compile, weights
from p2ptrain.protocol.effects import Evaluate, Train
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import find
from p2ptrain.trainer.training import autotune
from p2ptrain.trainer.training.precision import ComputeMode, compute_mode, has_conv2d
from p2ptrain.trainer.training.trials import TRIAL_STEPS, Trials

CPU = torch.device("cpu")


def image_data(cfg, split):
    images = torch.randn(120 if split == "train" else 40, 3, 8, 8)
    return TensorDataset(images, (images[:, 0].mean((1, 2)) > 0).long())


def conv(cfg):
    return nn.Sequential(
        nn.Conv2d(3, 6, 3), nn.BatchNorm2d(6), nn.ReLU(), nn.Conv2d(6, 4, 3), nn.Flatten(), nn.Linear(64, 3)
    )


@pytest.fixture
def conv_task():
    """A task with convolutions."""
    sys.modules["toys"].conv = replace(find("toys:plain"), model=conv, data=image_data)
    return "toys:conv"


def test_the_layout_of_images_changes_rounding_only(engine, conv_task):
    usual, other = engine(conv_task), engine(conv_task)
    other.trainer.compute_mode.channels_last = True
    seen = []
    other.trainer.net[0].register_forward_pre_hook(lambda _, args: seen.append(args[0]))
    for one in (usual, other):
        one.perform(Train(5))
    assert all(x.is_contiguous(memory_format=torch.channels_last) for x in seen)
    torch.testing.assert_close(weights(usual), weights(other), rtol=1e-4, atol=1e-5)
    assert not torch.equal(weights(usual), weights(engine(conv_task)))


class Viewing(nn.Conv2d):
    def forward(self, images):
        return super().forward(images).view(len(images), -1)


def test_a_model_that_flattens_with_view_keeps_the_usual_layout(engine, conv_task):
    sys.modules["toys"].conv = replace(find(conv_task), model=lambda cfg: Viewing(3, 2, 7))
    tuned, as_on_gpu = engine(conv_task), engine(conv_task)
    tuned.tune(Setup(task=conv_task, threads=1, precision="f32"))
    as_on_gpu.trainer.compute_mode.channels_last = True
    steps = Train(2 * TRIAL_STEPS)
    assert tuned.perform(steps).loss == as_on_gpu.perform(steps).loss
    assert not tuned.trainer.compute_mode.channels_last


def test_bf16_trains_and_evaluates_and_weights_stay_float32(engine, conv_task):
    exact, other, again = (
        engine(conv_task),
        engine(conv_task, precision="bf16"),
        engine(conv_task, precision="bf16"),
    )
    inner = []
    other.trainer.net[0].register_forward_hook(lambda *args: inner.append(args[2].dtype))
    for one in (exact, other, again):
        one.perform(Train(30))
    assert set(inner) == {torch.bfloat16}
    assert weights(other).dtype == torch.float32
    assert torch.equal(weights(other), weights(again))
    assert not torch.equal(weights(other), weights(exact))
    losses = [one.perform(Evaluate("x", (OWN,))).losses[0] for one in (exact, other)]
    assert losses[0] == pytest.approx(losses[1], rel=0.1)
    assert losses[0] != losses[1]


def test_batches_of_any_form_are_laid_out():
    pair = namedtuple("pair", "x y")
    images, labels = torch.rand(2, 3, 4, 4), torch.arange(2)
    batch = pair({"a": [images, images.byte()]}, (labels, "name"))
    seen = ComputeMode(CPU, channels_last=True).apply(lambda net, batch: batch, nn.Identity(), batch)
    assert isinstance(seen, pair)
    assert seen.x["a"][0].is_contiguous(memory_format=torch.channels_last)
    assert seen.x["a"][1].is_contiguous()
    assert seen.y[1] == "name"
    assert seen.y[0] is labels


def test_a_cpu_starts_in_the_safe_mode():
    assert compute_mode(CPU, conv(None), "auto") == ComputeMode(CPU)
    assert compute_mode(CPU, conv(None), "bf16").bf16
    assert has_conv2d(conv(None))
    assert not has_conv2d(nn.Conv1d(1, 1, 1))


def clock_steps(monkeypatch, mode, pays):
    """Simulate load that makes every other turn ten times slower. Return the list of timed steps."""
    timed, take_step = [], Trials.take_step

    def clocked(trials):
        if not trials.is_settled:
            busy = 1.0 if len(timed) // (2 * TRIAL_STEPS) % 2 else 0.1
            seconds = busy * (0.5 if pays else 1.1) ** (mode.bf16 + mode.channels_last)
            monkeypatch.setattr(trials, "_now", iter([0.0, seconds]).__next__)
            timed.append(seconds)
        else:
            monkeypatch.setattr(trials, "_now", float)
        return take_step(trials)

    monkeypatch.setattr(Trials, "take_step", clocked)
    monkeypatch.setattr(autotune, "cpu_has_bf16", lambda: True)
    return timed


@pytest.mark.parametrize("pays", [True, False])
def test_the_trials_of_convolutions_count_as_training(engine, conv_task, monkeypatch, pays):
    tuned, other = engine(conv_task, precision="auto"), engine(conv_task)
    timed = clock_steps(monkeypatch, tuned.trainer.compute_mode, pays)
    tuned.tune(Setup(task=conv_task, precision="auto", threads=1))
    assert not timed
    for one in (tuned, other):
        one.perform(Train(40))
    assert (len(timed), tuned.trainer.step) == (TRIAL_STEPS * (4 * autotune.TURNS - 1), 40)
    assert tuned.trainer.compute_mode == ComputeMode(CPU, pays, pays)
    assert tuned.notices == ["tuned: in bf16"] * pays
    moved = weights(other) - weights(engine(conv_task))
    assert (weights(tuned) - weights(other)).norm() < moved.norm() / 4


@pytest.mark.parametrize("pays", [True, False])
def test_the_trials_of_a_small_dense_network_leave_no_trace(engine, monkeypatch, pays):
    tuned, other = engine(precision="auto"), engine()
    for one in (tuned, other):
        one.perform(Train(3))
    clock_steps(monkeypatch, tuned.trainer.compute_mode, pays)
    tuned.tune(Setup(task="toys:plain", precision="auto", threads=1))
    assert tuned.compute_mode == (", in bf16" if pays else "")
    assert torch.equal(weights(tuned), weights(other))
    assert tuned.trainer.step == 3
    tuned.trainer.compute_mode.bf16 = False
    for one in (tuned, other):
        one.perform(Train(3))
    assert torch.equal(weights(tuned), weights(other))


def test_a_stage_of_a_pipeline_is_tuned_before_it_begins(engine, conv_task, monkeypatch):
    tuned = engine(conv_task, precision="auto")
    clock_steps(monkeypatch, tuned.trainer.compute_mode, True)
    manifest = Manifest(name="a", task=conv_task, strategy="pipeline")
    tuned.tune(Setup.of(manifest, precision="auto", threads=1))
    assert tuned.trainer.compute_mode == ComputeMode(CPU, True, True)
    assert torch.equal(weights(tuned), weights(engine(conv_task)))


def test_a_compile_failure_is_reported_and_training_continues(engine, monkeypatch):
    one, other = engine(), engine()
    monkeypatch.setattr(nn.Module, "compile", fake_compile)
    one.tune(Setup(task="toys:plain", threads=1, compile=True))
    (notice,) = one.notices
    assert notice.endswith("no C++ compiler")
    for each in (one, other):
        each.perform(Train(3))
    assert torch.equal(weights(one), weights(other))
