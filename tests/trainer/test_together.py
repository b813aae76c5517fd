"""What a trainer does for a swarm: Muon, longer steps, gradient noise, error feedback."""

import copy

import msgspec
import pytest
import torch
from torch import nn

from p2ptrain.protocol.effects import Checkpoint, Fresh, Train
from p2ptrain.protocol.manifest import Manifest, decode_manifest
from p2ptrain.strategy.outer_step import ErrorFeedback
from p2ptrain.trainer.task import find
from p2ptrain.trainer.training import learning_rate
from p2ptrain.trainer.training.optimizer import ADAMW_BETAS, Muon, muon_groups
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints, fingerprint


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


@pytest.mark.parametrize("share", [0.0, 0.2, 1.0])
def test_the_share_of_signal_is_measured(share):
    torch.manual_seed(1)
    signal, true = learning_rate.GradientSignal(), torch.randn(40_000)
    for _ in range(10):
        signal.see(share**0.5 * true + (1 - share) ** 0.5 * torch.randn(40_000))
    assert signal.take() == pytest.approx(share, abs=0.02)
    assert signal.take() is None


@pytest.mark.parametrize(("codec", "error"), [("int8", 0.0005), ("topk10", 0.2)])
@pytest.mark.parametrize("ranges", [(), ((10, 50),)])
def test_error_feedback_delivers_what_the_codec_left_out(engine, codec, error, ranges):
    sender, feedback, told = engine(codec="auto"), ErrorFeedback("residual"), 0
    sender.perform(Fresh(1, out="way"))
    for _ in range(60):
        *_, published = map(sender.perform, feedback.publish("way", "way", codec, ranges))
        sender.perform(*feedback.on_published(published.blob, ranges))
        told += sender.weights.numbers(published.blob, ranges) / 60
    way = sender.weights.numbers("way", ranges)
    assert (told - way).norm() < error * way.norm()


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
    older = {name: value for name, value in fields.items() if name != "format"}
    for written, expected in ((older, before), (fields, now)):
        manifest = decode_manifest(msgspec.msgpack.encode(written))
        cfg = find(task, manifest.format).configure(manifest.task_config)
        assert (cfg.optimizer, cfg.lr) == expected
        assert decode_manifest(manifest.encode()) == manifest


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
