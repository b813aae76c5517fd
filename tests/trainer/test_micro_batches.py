"""Batches are split until they fit in memory, with the same gradient and a notice."""

import math
import sys
from dataclasses import replace

import pytest
import torch

from lab.trainer.helpers import weights
from p2ptrain.protocol.effects import Evaluate, Train
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.types import OWN
from p2ptrain.protocol.validation import Size
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import find

FULL = [
    torch.OutOfMemoryError("CUDA out of memory"),
    MemoryError(),
    RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 9 bytes"),
    RuntimeError("DefaultCPUAllocator: not enough memory: you tried to allocate 9 bytes."),  # on Windows
    RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"),
]


@pytest.fixture
def narrow(engine):
    """Return a factory for engines whose device fits at most `limit` examples."""

    def make(limit, error, base="toys:plain"):
        task = find(base)

        def loss(net, batch):
            if len(batch[0]) > limit:
                raise error
            return task.loss(net, batch)

        sys.modules["toys"].narrow = replace(task, loss=loss)
        return engine("toys:narrow", task_config={"dropout": 0.0})

    return make


@pytest.mark.parametrize("error", FULL, ids=lambda error: type(error).__name__)
def test_micro_batches_give_the_same_gradient(engine, narrow, error):
    whole, cut = engine(task_config={"dropout": 0.0}), narrow(5, error)
    for one in (whole, cut):
        one.perform(Train(20))
    torch.testing.assert_close(weights(whole), weights(cut), rtol=1e-4, atol=1e-6)
    assert (cut.trainer.accumulation.count, len(cut.notices)) == (4, 2)
    measured = [one.perform(Evaluate("x", (OWN,))).losses[0] for one in (whole, cut)]
    assert measured[0] == pytest.approx(measured[1], rel=1e-4)


def test_micro_batches_are_weighted_by_size(engine):
    whole, cut = engine(task_config={"dropout": 0.0}), engine(task_config={"dropout": 0.0})
    cut.trainer.accumulation.count = 3
    losses = [one.perform(Train(1)).loss for one in (whole, cut)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
    torch.testing.assert_close(weights(whole), weights(cut), rtol=1e-5, atol=1e-7)


def test_the_notice_mentions_batch_norm(narrow):
    cut = narrow(8, FULL[0], "toys:normed")
    cut.perform(Train(1))
    assert "batch norm sees 8" in cut.notices[0]


def test_unrecoverable_errors_propagate(narrow):
    with pytest.raises(torch.OutOfMemoryError):
        narrow(0, FULL[0])
    engine = narrow(2, FULL[0])
    with pytest.raises(RuntimeError, match="shapes"):
        engine.trainer.accumulation.run_with_retry(lambda _: (_ for _ in ()).throw(RuntimeError("shapes")))


def test_batch_norm_gets_at_least_two_examples(engine):
    assert math.isfinite(engine("toys:normed", task_config={"accumulate": 16}).perform(Train(1)).loss)


def test_a_single_example_for_batch_norm_is_explained(engine):
    with pytest.raises(ManifestError, match="single example") as refused:
        engine("toys:normed", parts=100).perform(Train(1))
    assert "fewer parts" in refused.value.hint


@pytest.fixture
def metered(engine, monkeypatch):
    """An engine whose process takes 1 GiB, plus an eighth per example in a micro-batch."""
    one = engine(task_config={"dropout": 0.0})
    trainer, peaks = one.trainer, [1.0]
    step = trainer.take_step

    def take_step():
        peaks.append(max(peaks[-1], 1 + 0.125 * 16 / trainer.accumulation.count))
        return step()

    monkeypatch.setattr(trainer, "take_step", take_step)
    monkeypatch.setattr("p2ptrain.trainer.training.micro_batches.peak_bytes", lambda: peaks[-1] * 2**30)
    one.peaks = peaks
    return one


@pytest.mark.parametrize(("gb", "pieces"), [(4.0, 1), (3.0, 2), (2.1, 2), (1.9, 4), (1.3, 8)])
def test_the_cpu_memory_limit_is_never_exceeded(metered, gb, pieces):
    before = weights(metered)
    metered.tune(Setup(task="toys:plain", threads=1, memory=int(gb * 2**30)))
    assert metered.trainer.accumulation.count == pieces
    assert metered.peaks[-1] < gb
    assert len(metered.notices) == (pieces > 1)
    assert all(str(Size(int(gb * 2**30))) in notice for notice in metered.notices)
    assert torch.equal(weights(metered), before)


def test_too_little_memory_is_explained(metered):
    words = r"1\.2 GB.*1GiB"
    with pytest.raises(ConfigError, match=words) as refused:
        metered.tune(Setup(task="toys:plain", threads=1, memory=2**30))
    assert '"1.4GB" or more' in refused.value.hint
