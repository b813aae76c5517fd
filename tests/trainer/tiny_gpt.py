"""A tiny GPT, for tests of the training step."""

import sys
from dataclasses import dataclass

import pytest
import torch
from torch.utils.data import TensorDataset

from lab.trainer.helpers import weights
from p2ptrain.models.gpt import Llama, LlamaSize
from p2ptrain.tasks import text
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.training import tuner
from p2ptrain.trainer.training.tuner import Tuner

SIZE = LlamaSize(64, 4, 96, 64, 4e-3, qk_norm=True)


@dataclass(frozen=True, kw_only=True)
class Config(Recipe):
    optimizer: str = "muon"
    batch_size: int = 16
    context: int = 512  # as far as micro-batches go, so that they start with one example


def data(cfg, split):
    starts = torch.arange(200)[:, None]
    return TensorDataset((starts + torch.arange(SIZE.context + 1) * (1 + starts % 3)) % SIZE.vocabulary)


@pytest.fixture
def gpt(engine, monkeypatch, tmp_path):
    task = Task("gpt", "1", lambda _: Llama(SIZE), data, lambda net, batch: text.loss(net, *batch), Config)
    monkeypatch.setattr(sys.modules["toys"], "gpt", task, raising=False)
    monkeypatch.setattr("p2ptrain.system.caches.path", lambda: tmp_path)
    monkeypatch.setattr(tuner, "cpu_has_bf16", lambda: False)
    return lambda **local: engine("toys:gpt", **local)


def tuned(one, step_s, **local):
    """Give an engine a tuner whose clock advances by `step_s(trainer)` in each step."""
    trainer, now = one.trainer, [0.0]
    take_step = trainer.take_step

    def timed():
        loss = take_step()
        now[0] += step_s(trainer)
        return loss

    trainer.take_step = timed
    one.tuner = Tuner(trainer, Setup(task="toys:gpt", **local), lambda: now[0])
    return one


def cosine(one, other, start):
    return float(torch.cosine_similarity(weights(one).cpu() - start, weights(other).cpu() - start, 0))
