"""What can be said of GPUs on a computer without one."""

import itertools

import pytest
import torch

from p2ptrain.protocol.effects import Train
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import Randomness
from p2ptrain.trainer.weights.blobs import MemoryBlobs


def test_random_numbers_of_a_gpu_that_nothing_was_done_on_yet(monkeypatch):
    def begin():
        monkeypatch.setattr(torch.cuda, "default_generators", (None, torch.Generator()))

    monkeypatch.setattr(torch.cuda, "default_generators", ())  # as torch has it before
    monkeypatch.setattr(torch.cuda, "init", begin)
    randomness = Randomness(torch.device("cuda:1"))
    with randomness.borrowed():
        randomness.reseed(5)
        assert torch.cuda.default_generators[1].initial_seed() == 5


def test_the_time_of_training_lasts_until_the_device_has_done_it():
    seconds = itertools.count()
    engine = Engine(Setup(task="toys:plain"), MemoryBlobs(), clock=lambda: next(seconds))

    class Busy:
        """A sum of losses on a GPU: whoever wants to see it waits for 90 s."""

        def __iadd__(self, other: torch.Tensor) -> "Busy":
            return self

        def __float__(self) -> float:
            return float(sum(1 for _ in itertools.islice(seconds, 90)))

    engine.begin(Train(3))
    engine._run.loss_sum = Busy()
    assert engine.advance().seconds == pytest.approx(90, abs=10)
