"""A split model takes the steps of a whole one, while its device holds only one stage."""

import gc
import sys
from dataclasses import dataclass
from itertools import pairwise

import pytest
import torch
from torch.utils.data import TensorDataset

from lab.trainer.helpers import weights
from p2ptrain.coordination.bookkeeping import copy_to
from p2ptrain.coordination.layer_blocks import ranges_of
from p2ptrain.models.gpt import Llama, LlamaSize
from p2ptrain.protocol.effects import Adopt, Checkpoint, Combine, Evaluate, Publish, Stage, Train
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import LearnFailed
from p2ptrain.protocol.types import OWN, SNAPSHOT
from p2ptrain.sim.torch_learner import pump
from p2ptrain.tasks import text
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.split import memory
from p2ptrain.trainer.split.engine import SplitEngine
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.training.memory import peak_bytes, reset_peak
from p2ptrain.trainer.weights import disk, store
from p2ptrain.trainer.weights.blobs import FolderBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints
from tests.helpers import peer
from tests.trainer.fake_gpu import Gpu, plugged_in

MICRO = 2
GPT = {"task": "toys:untied"}
CNN = {"task": "digits", "task_config": {"model": "cnn3", "width": 4, "optimizer": "adamw"}}
NORMALISED = {"task": "toys:normalised"}


@dataclass(frozen=True, kw_only=True)
class Config(Recipe):
    optimizer: str = "muon"
    batch_size: int = 4
    width: int = 64
    layers: int = 2


def normalised(_):
    nn = torch.nn
    return nn.Sequential(
        nn.Embedding(32, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.Dropout(), nn.Linear(8, 32)
    )


@pytest.fixture
def member(engine, monkeypatch, tmp_path):
    """Members share a folder of blobs."""
    rows = TensorDataset((torch.arange(60)[:, None] + torch.arange(9)) % 32)
    models = {"untied": lambda cfg: Llama(LlamaSize(cfg.width, cfg.layers, 32, 8, 0.0), tied=False)}
    for name, model in (models | {"normalised": normalised}).items():
        task = Task(name, "1", model, lambda *_: rows, lambda net, batch: text.loss(net, *batch), Config)
        monkeypatch.setattr(sys.modules["toys"], name, task, raising=False)

    def make(kind=SplitEngine, **local):
        setup = Setup(**{"device": "cpu"} | local, split=MICRO, checkpoint_folder=str(tmp_path))
        return kind(setup, FolderBlobs(tmp_path / "blobs"), FolderCheckpoints(tmp_path))

    return make


def run_round(members, cuts, steps=2):
    """Train, give everyone the merged weights, and return the stages' results."""
    peers, layers = [None, *map(peer, range(len(members))), None], members[0].ready().layers
    blocks = list(pairwise([0, *cuts, len(layers)]))
    for at, one in enumerate(members):
        stage = Stage("s", "0" * 32, blocks[at], peers[at], peers[at + 2], steps, MICRO, "f32", 5.0, 5.0)
        assert one.begin(stage) is None
    for _ in range(steps + 1):
        pump([one.part for one in members])
    for one, block in zip(members, blocks, strict=True):
        piece = one.perform(Publish("p", ranges=(ranges := ranges_of(layers, block))))
        members[0].perform(Combine("c", "joint", ((1.0, piece.blob),), ranges=ranges))
    joint = members[0].perform(Publish("p", "joint")).blob
    for one in members:
        one.begin_accept(joint)()
        one.perform(Adopt("a", joint))
    return [one.part.answer for one in members]


@pytest.mark.parametrize("task", [GPT, CNN, NORMALISED], ids=["gpt", "cnn", "batch norm"])
def test_rotating_stages_take_the_steps_of_whole_models_and_evaluate_them(member, task):
    split, whole = ([member(kind, **task) for _ in range(2)] for kind in (SplitEngine, Engine))
    values = Publish("p", ranges=((0, whole[0].ready().numbers),))  # a split model sends no extras
    assert split[0].perform(values) == whole[0].perform(values)
    for turn in (1, -1, 1):
        answers, _ = run_round(split[::turn], [2]), run_round(whole[::turn], [2])
    assert torch.allclose(weights(split[1]), weights(whole[1]), rtol=0, atol=1e-6)
    true, streamed = (one[0].perform(Evaluate("e", (OWN,))) for one in (whole, split))
    assert streamed.losses == pytest.approx(true.losses, rel=1e-5)
    for one in answers:
        assert (one.validation, one.accuracy) == pytest.approx((*true.losses, *true.accuracies), rel=1e-5)


def test_a_restart_keeps_the_optimiser_of_every_layer(member):
    first, second = member(**GPT), member(**GPT)
    run_round([first, second], [3])
    run_round([second, first], [3])
    first.perform(Checkpoint(b""))
    again, whole = member(**GPT), member(Engine, **GPT)
    assert torch.equal(weights(whole), weights(first)), "`export` reads it as a whole model"
    assert first.perform(Train(2)).step == again.perform(Train(2)).step == 6
    assert torch.equal(weights(again), weights(first))


def test_a_gpu_holds_only_its_stage_and_a_stage_that_does_not_fit_shrinks(member, monkeypatch):
    monkeypatch.setattr(memory, "SLACK_BYTES", 0)
    task = GPT | {"task_config": {"layers": 4}}
    expected, other = [member(**task), member(**task)], member(**task)
    run_round(expected, [3], 1)
    with plugged_in(Gpu(memory=8 * weights(other).nbytes // 3)) as gpu:  # a quarter is the desktop's
        card = member(**task, device="cuda")
        assert "do not fit" in card.perform(Train(1)).reason
        answer, _ = run_round([card, other], [3], 1)
        assert card.perform(Evaluate("e", (OWN,))).losses[0] == pytest.approx(answer.validation, rel=1e-5)
        assert torch.allclose(weights(card), weights(expected[0]), atol=1e-4)
        stage = Stage("s", "0" * 32, (0, 3), None, peer(1), 1, MICRO, "f32", 5.0, 5.0)
        card.begin(stage)
        gpu.taken = gpu.memory
        card.part.work()
        assert "does not fit" in card.part.answer.reason
        assert card.part.answer.room < answer.room


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can reset the peak of a process's memory")
def test_nothing_brings_the_whole_model_into_memory(member):
    member(**GPT).perform(Evaluate("e", (OWN,)))  # loads torch's code
    gc.collect()
    reset_peak()
    before, task = peak_bytes(), GPT | {"task_config": {"width": 640, "layers": 6}}
    one = member(**task)
    blob = one.perform(Publish("p")).blob
    for effect in (Combine("c", "x", ((0.5, blob), (0.5, OWN))), Evaluate("e", ("x",)), Adopt("a", "x")):
        assert not isinstance(one.perform(effect), LearnFailed)
    one.perform(Checkpoint(b""))
    assert member(**task).ready().blob_bytes / 2 > peak_bytes() - before


@pytest.mark.attack
def test_bad_weights_are_refused(member):
    split, whole = member(**CNN), member(Engine, **CNN)
    whole.perform(Combine("c", "huge", ((1e6, OWN),)))
    foreign = member(Engine, **GPT).perform(Publish("p"))
    for bad in (whole.perform(Publish("p", "huge")), whole.perform(Publish("p", codec="int8")), foreign):
        with pytest.raises(WeightsError):
            split.begin_accept(bad.blob)()


def test_a_disk_that_cannot_be_written_is_named(tmp_path):
    with pytest.raises(WeightsError, match="could not be written"):
        disk.zeros(str(tmp_path / "gone"), 10)


def test_a_whole_model_keeps_a_large_snapshot_on_disk(member, monkeypatch):
    small, files = member(Engine, **NORMALISED), []
    monkeypatch.setattr(store, "ON_DISK_BYTES", 0)
    monkeypatch.setattr(disk, "track", files.append)
    large = member(Engine, **NORMALISED)
    for one in (small, large):
        one.perform(copy_to("c", SNAPSHOT, OWN))
        one.perform(Train(1))
    assert len(files) == 1
    assert small.perform(Publish("p", SNAPSHOT)) == large.perform(Publish("p", SNAPSHOT))
    assert len({one.perform(Evaluate("e", (SNAPSHOT, OWN))).losses for one in (small, large)}) == 1
