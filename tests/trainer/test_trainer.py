"""Training matches plain PyTorch and depends only on the setup and the effects."""

import math
import sys
from dataclasses import replace

import pytest
import torch

from lab.trainer.helpers import InspectedEngine, plain_loop, step_optimizer, weights
from p2ptrain.protocol.effects import Adopt, Evaluate, Fresh, Halt, OptimizerState, Train
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.inputs import Adopted, Trained
from p2ptrain.protocol.types import OWN
from p2ptrain.trainer.process.messages import Setup


@pytest.mark.parametrize("name", ["toys:plain", "toys:normed", "toys:pairs"])
def test_same_values_as_plain_pytorch(engine, name):
    flat = engine(name)
    flat.perform(Train(25))
    expected = plain_loop(name, 25).state_dict()
    for entry, view in flat.trainer.vector.views(weights(flat)):
        torch.testing.assert_close(view, expected[entry.name], rtol=1e-6, atol=1e-7)


def test_an_optimizer_that_is_not_elementwise_works_on_the_models_own_tensors(engine, monkeypatch):
    class Own(torch.optim.SGD):
        """A subclass is not known to be elementwise."""

    def optimizer(net, cfg):
        return Own(net.parameters(), lr=cfg.lr, momentum=cfg.momentum)

    toys = sys.modules["toys"]
    monkeypatch.setattr(toys, "own", replace(toys.plain, optimizer=optimizer), raising=False)
    usual, other = engine(), engine("toys:own")
    for one in (usual, other):
        one.perform(Train(30))
    assert len(step_optimizer(other).param_groups[0]["params"]) == 4
    assert len(step_optimizer(usual).param_groups[0]["params"]) == 1
    torch.testing.assert_close(weights(usual), weights(other))


@pytest.mark.parametrize("name", ["toys:plain", "toys:normed"])
def test_slices_and_other_engines_change_nothing(engine, name):
    whole, sliced, other = engine(name, steps=90), engine(name, steps=90), engine(name, seed=5)
    trained = whole.perform(Train(90))
    sliced.begin(Train(90))
    reply = None
    for steps in (1, 7, 0, 30, 2, 100):
        assert reply is None
        torch.manual_seed(steps)
        torch.randn(3)
        other.perform(Train(3))
        reply = sliced.advance(steps)
        if steps < 30:
            sliced.perform(Evaluate("x", (OWN,)))
    assert torch.equal(weights(whole), weights(sliced))
    assert (reply.step, reply.samples, reply.loss) == (90, 90 * 16, trained.loss)


def test_the_callers_randomness_is_left_alone(engine):
    torch.manual_seed(3)
    expected = torch.randn(4)
    torch.manual_seed(3)
    one = engine()
    one.perform(Fresh(1))
    one.perform(Train(5))
    one.perform(Evaluate("x", (OWN,)))
    assert torch.equal(torch.randn(4), expected)


def test_seeds(engine):
    runs = {}
    for name, setup in {
        "same": {},
        "again": {},
        "peer": {"peer_seed": 1},
        "slot": {"slot": 1},
        "seed": {"seed": 1},
    }.items():
        one = engine(**setup)
        start = weights(one)
        one.perform(Train(10))
        runs[name] = (start, weights(one))
    assert torch.equal(runs["same"][1], runs["again"][1])
    for name in ("peer", "slot"):
        assert torch.equal(runs["same"][0], runs[name][0])
        assert not torch.equal(runs["same"][1], runs[name][1])
    assert not torch.equal(runs["same"][0], runs["seed"][0])


def test_fresh_starts_afresh_from_a_seed_and_a_rate(engine):
    one, other = engine(), engine(seed=9)
    start = weights(one)
    one.perform(Train(20))
    assert one.perform(Fresh(9, lr_scale=0.5)) == Adopted("fresh")
    assert torch.equal(weights(one), weights(other))
    assert one.trainer.lr_scale == 0.5
    assert not any(name.startswith("optimizer/") for name in one.trainer.state()[0])
    one.perform(Fresh(0))
    assert torch.equal(weights(one), start)
    assert one.perform(Train(1)).step == 21
    normed = engine("toys:normed")
    normed.perform(Train(20))
    normed.perform(Fresh(0))
    assert normed.trainer.net[1].num_batches_tracked == 0  # a cumulative average depends on it


def test_momentum_is_kept_or_reset(engine):
    kept, reset, alone = engine(), engine(), engine()
    for one in (kept, reset, alone):
        one.perform(Train(20))
    kept.perform(Adopt("a", OWN, OptimizerState.KEEP))
    reset.perform(Adopt("a", OWN, OptimizerState.RESET))
    for one in (kept, reset, alone):
        one.perform(Train(1))
    assert torch.equal(weights(kept), weights(alone))
    assert not torch.equal(weights(kept), weights(reset))


def test_the_learning_rate_falls_to_a_tenth(engine):
    one = engine(steps=100)
    rates = []
    for _ in range(4):
        rates.append(step_optimizer(one).param_groups[0]["lr"])
        one.perform(Train(39))
    assert rates == pytest.approx([0.05, 0.05 * 0.64, 0.05 * 0.28, 0.05 * 0.1])
    one.perform(Adopt("a", OWN, lr_scale=2.0))
    assert step_optimizer(one).param_groups[0]["lr"] == pytest.approx(0.01)
    endless = engine()
    endless.perform(Train(50))
    assert step_optimizer(endless).param_groups[0]["lr"] == 0.05


def test_halt_reports_the_steps_taken(engine):
    one = engine()
    assert one.perform(Halt()) is None
    assert one.begin(Train(100)) is None
    assert one.advance(30) is None
    reply = one.perform(Halt())
    assert isinstance(reply, Trained)
    assert reply.step == 30
    assert one.advance(30) is None
    assert not one.is_training
    nothing = one.perform(Train(0))
    assert nothing.step == 30
    assert math.isnan(nothing.loss)


def test_a_second_train_adds_its_steps(engine):
    one = engine()
    one.begin(Train(5))
    one.begin(Train(5))
    assert one.advance(9) is None
    assert one.advance(9).step == 10


def test_a_slice_ends_in_time():
    one = InspectedEngine(Setup(task="toys:plain"), clock=iter(range(1000)).__next__)
    one.begin(Train(100))
    assert one.advance(seconds=10) is None
    assert one.trainer.step == 10


def test_divergence_does_not_raise(engine):
    one = engine(task_config={"lr": 3e38})
    assert not math.isfinite(one.perform(Train(20)).loss)
    assert not math.isfinite(one.perform(Evaluate("x", (OWN,))).losses[0])
    one.perform(Fresh(0, lr_scale=1e-40))
    assert math.isfinite(one.perform(Train(20)).loss)


def test_choosing_threads_leaves_no_trace(engine, monkeypatch):
    chosen = []
    one, other = engine(), engine()
    for each in (one, other):
        each.perform(Train(5))
    monkeypatch.setattr(torch, "get_num_threads", lambda: 2)
    monkeypatch.setattr(torch, "set_num_threads", chosen.append)
    one.choose_threads()
    for each in (one, other):
        each.perform(Train(5))
    assert chosen[:2] == [1, 2]
    assert torch.equal(weights(one), weights(other))


def test_batches_must_have_examples(engine):
    with pytest.raises(ManifestError, match="batch size"):
        engine(task_config={"batch_size": 0})
