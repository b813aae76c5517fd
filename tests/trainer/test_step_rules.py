"""Step rules: training some layers, local losses, proximal pulls and shifts."""

import sys
from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from lab.trainer.helpers import fake_compile, weights
from p2ptrain.protocol.effects import (
    Adopt,
    Checkpoint,
    Combine,
    Evaluate,
    Fresh,
    Guide,
    OptimizerState,
    Publish,
    Train,
)
from p2ptrain.protocol.inputs import LearnFailed, Trained
from p2ptrain.protocol.types import OWN, BlobId, Ref, Slot
from p2ptrain.trainer.training import auxiliary_heads
from p2ptrain.trainer.weights import vector
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from tests.helpers import first_of
from tests.trainer.conftest import TASKS

A, B = Slot(Ref("a")), Slot(Ref("b"))
MISSING = BlobId(Ref("0" * 64))


@dataclass(frozen=True)
class Config:
    """Enables everything that could wrongly move frozen layers."""

    lr: float = 0.05
    momentum: float = 0.9
    weight_decay: float = 0.1
    clip: float = 1.0
    batch_size: int = 16
    accumulate: int = 1
    optimizer: str = "momentum"


def deep(cfg):
    return nn.Sequential(
        *(nn.Conv2d(1, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU(), nn.Dropout(0.1)),
        *(nn.Conv2d(4, 6, 3), nn.BatchNorm2d(6), nn.ReLU(inplace=True)),
        *(nn.Flatten(), nn.Linear(24, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3)),
    )


def image_data(cfg, split):
    images = torch.randn(240 if split == "train" else 60, 1, 4, 4)
    return TensorDataset(images, (images[:, 0, :2].sum((1, 2)) > 0).long() + (images[:, 0, 3, 3] > 1).long())


def adam(net, cfg):
    return torch.optim.Adam(net.parameters(), lr=0.01, weight_decay=0.1)


def whole_loss(net, batch):
    return cross_entropy(net(batch[0]), batch[1])


DEEP = replace(TASKS["plain"], name="deep", model=deep, data=image_data, config=Config)


class Sentences(nn.Module):
    """A three-layer sequence model."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.inner, self.scores = nn.Embedding(5, 6), nn.Linear(6, 6), nn.Linear(6, 5)

    def forward(self, tokens):
        return self.scores(self.inner(self.tokens(tokens)).tanh())


def sentences(cfg, split):
    tokens = torch.randint(0, 5, (120, 7))
    return TensorDataset(tokens[:, :-1], (tokens[:, :-1] + 1) % 5)


def tokens_loss(net, batch):
    scores = net(batch[0])
    assert net.inner.out_features == 6, "a proxy forwards the model's attributes"
    return cross_entropy(scores.flatten(0, 1), batch[1].flatten())


@pytest.fixture(autouse=True)
def more_toys(toys):
    module = sys.modules["toys"]
    module.deep = DEEP
    module.adam = replace(DEEP, optimizer=adam)
    module.whole = replace(DEEP, loss=whole_loss)
    module.text = replace(DEEP, model=lambda cfg: Sentences(), data=sentences, loss=tokens_loss)


@pytest.fixture(autouse=True)
def plain_convolutions(monkeypatch):
    """The optimised kernels take twice as long on such small images."""
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", False)
    with torch.backends.nnpack.flags(enabled=False):
        yield


def layer_mask(engine, first, last):
    inside = torch.zeros(engine.trainer.vector.spec.count, dtype=torch.bool)
    for layer in engine.ready().layers[first:last]:
        for begin, end in layer.ranges:
            inside[begin:end] = True
    return inside


def train(engine, steps, guide=None):
    reply = engine.perform(Train(steps, guide=guide))
    assert isinstance(reply, Trained), reply
    return reply


def test_ready_names_the_layers(engine):
    ready = engine("toys:deep").ready()
    assert len(ready.layers) == 4
    assert ready.numbers == sum(end - begin for layer in ready.layers for begin, end in layer.ranges)
    assert ready.numbers == ready.parameters + 2 * (4 + 6 + 8)


# -- some layers -----------------------------------------------------------------------------------


@pytest.mark.parametrize("task", ["toys:deep", "toys:adam"])
@pytest.mark.parametrize("local", [False, True])
@pytest.mark.parametrize("span", [(0, 1), (1, 2), (1, 3), (3, 4)])
def test_frozen_layers_stay_bit_identical(engine, task, local, span):
    """Momentum, weight decay and batch norm move the layers, and nothing else."""
    one = engine(task)
    train(one, 3)
    before, inside = weights(one), layer_mask(one, *span)
    assert train(one, 3, Guide(span, local)).step == 6
    after = weights(one)
    assert torch.equal(after[~inside], before[~inside])
    assert (after[inside] != before[inside]).float().mean() > 0.95
    train(one, 2)
    assert (weights(one) != after).float().mean() > 0.95, "all are trained again"


@pytest.mark.parametrize("task", ["toys:deep", "toys:whole"])
def test_all_layers_at_once_are_one_step_of_plain_descent(engine, task):
    """Each layer trains on a separate peer from the same weights, and the results are merged."""
    plain = {"optimizer": "sgd", "clip": 0.0}
    together = engine(task, task_config=plain)
    count = len(together.ready().layers)
    train(together, 1)
    joined = engine(task, task_config=plain)
    start = weights(joined)
    for at in range(count):
        peer = engine(task, task_config=plain)
        train(peer, 1, Guide((at, at + 1)))
        blob = peer.perform(Publish("p", ranges=peer.ready().layers[at].ranges)).blob
        joined.blobs.share_from(blob, peer.blobs)
        joined.accept(blob)
        joined.perform(Combine("c", OWN, ((1.0, blob),), ranges=joined.ready().layers[at].ranges))
    assert not torch.allclose(start, weights(joined))
    torch.testing.assert_close(weights(joined), weights(together), rtol=0, atol=1e-6)


def test_frozen_layers_get_no_gradients(engine):
    one = engine("toys:deep")
    one.guide(Guide((2, 3)))
    trainer = one.trainer
    trainer.vector.gradient.fill_(torch.nan)
    with one.randomness.borrowed():
        trainer.take_step()
    trained = layer_mask(one, 2, 3)[: trainer.vector.spec.trainable]
    assert not trainer.vector.gradient[~trained].any()
    assert trainer.vector.gradient[trained].any()
    assert all(parameter.requires_grad for parameter in trainer.net.parameters())


def test_a_local_loss_skips_later_layers(engine):
    one = engine("toys:deep")
    assert len(one.trainer.chain.shapes) == 4
    called = []
    for at, module in enumerate(one.trainer.net):
        module.register_forward_hook(lambda *_, at=at: called.append(at))
    train(one, 1, Guide((1, 2), local=True))
    assert called == list(range(8)), "up to where the linear layer begins"


@pytest.mark.parametrize(
    ("task", "spans"), first_of([("toys:text", [(0, 1), (1, 2)]), ("toys:deep", [(0, 1), (1, 2), (0, 3)])], 1)
)
def test_layers_learn_with_auxiliary_heads(engine, task, spans):
    one = engine(task, task_config={"weight_decay": 0.0})
    for span in spans:
        first = train(one, 3, Guide(span, local=True)).loss
        train(one, 80, Guide(span, local=True))
        assert train(one, 15, Guide(span, local=True)).loss < 0.8 * first


@pytest.mark.thorough
@pytest.mark.parametrize(("local", "share"), [(True, 0.7), (False, 0.5)])
def test_layers_trained_apart_make_a_model(engine, local, share):
    """Eight rounds of ten steps per layer, then joined. Plain training reaches 0.35 of the loss."""
    one = engine("toys:deep", task_config={"weight_decay": 0.0})
    before = one.perform(Evaluate("e", (OWN,))).losses[0]
    layers = one.ready().layers
    peers = [engine("toys:deep", task_config={"weight_decay": 0.0}) for _ in layers]
    for _ in range(8):
        for at, peer in enumerate(peers):
            train(peer, 10, Guide((at, at + 1), local=local))
        joined = weights(peers[0])
        for at, peer in enumerate(peers):
            vector.put_ranges(joined, layers[at].ranges, vector.take_ranges(weights(peer), layers[at].ranges))
        for peer in peers:
            peer.trainer.vector.flat.copy_(joined)
    assert peers[0].perform(Evaluate("e", (OWN,))).losses[0] < share * before


def test_the_last_layers_need_no_head(engine):
    one, other = engine("toys:deep"), engine("toys:deep")
    train(one, 5, Guide((2, 4), local=True))
    train(other, 5, Guide((2, 4)))
    assert torch.equal(weights(one), weights(other))
    assert one.trainer.blocks.head((2, 4)) is None


def test_micro_batches(engine):
    one, other = (engine("toys:text", task_config={"accumulate": count}) for count in (1, 3))
    for each in (one, other):
        train(each, 5, Guide((0, 2), local=True))
    torch.testing.assert_close(weights(one), weights(other))


def test_layers_in_half_precision_and_another_layout(engine):
    one = engine("toys:deep")
    one.trainer.compute_mode.bf16 = one.trainer.compute_mode.channels_last = True
    before, inside = weights(one), layer_mask(one, 1, 2)
    train(one, 3, Guide((1, 2), local=True))
    assert torch.equal(weights(one)[~inside], before[~inside])
    assert not torch.equal(weights(one)[inside], before[inside])


def test_the_least_recently_used_head_is_evicted(engine, monkeypatch):
    monkeypatch.setattr(auxiliary_heads, "HEADS_MAX", 2)
    head = engine("toys:deep").trainer.blocks.head
    first, second, _, _ = (head((0, last)) for last in (1, 2, 1, 3))
    assert head((0, 1)) is first
    assert head((0, 2)) is not second


@pytest.mark.parametrize("guide", [Guide((0, 9)), Guide((2, 2)), Guide((-1, 2)), Guide((1, 0))])
def test_invalid_layers_are_refused(engine, guide):
    one = engine("toys:deep")
    reply = one.perform(Train(3, guide=guide))
    assert isinstance(reply, LearnFailed)
    assert reply.tag == "train"
    assert "has 4" in reply.reason


def test_an_unsupported_output_shape_has_no_local_loss(engine):
    module = sys.modules["toys"]
    module.maps = replace(
        DEEP,
        model=lambda cfg: nn.Sequential(nn.Conv2d(1, 2, 3, padding=1), nn.Conv2d(2, 3, 3, padding=1)),
        loss=lambda net, batch: net(batch[0]).square().mean(),
    )
    one = engine("toys:maps")
    reply = one.perform(Train(3, guide=Guide((0, 1), local=True)))
    assert isinstance(reply, LearnFailed)
    assert "local loss" in reply.reason
    train(one, 3, Guide((0, 1)))


# -- towards other weights -------------------------------------------------------------------------


def test_a_pull_is_part_of_the_gradient(engine):
    """FedProx: pull * (own - towards), before the gradient is clipped."""
    plain = {"optimizer": "sgd", "weight_decay": 0.0, "clip": 0.0}
    usual, pulled = engine("toys:deep", task_config=plain), engine("toys:deep", task_config=plain)
    for one in (usual, pulled):
        one.perform(Combine("c", A, ((1.0, OWN),)))
        train(one, 10)
    start, here = pulled.weights.refs.get(A).clone(), weights(pulled)
    train(usual, 1)
    train(pulled, 1, Guide(towards=A, pull=2.0))
    rate = Config.lr
    expected = (weights(usual) - rate * 2.0 * (here - start))[: usual.ready().parameters]
    torch.testing.assert_close(weights(pulled)[: len(expected)], expected)


def test_a_strong_pull_holds_the_weights(engine):
    free, held = engine("toys:deep"), engine("toys:deep")
    start = weights(free)
    for one, guide in ((free, None), (held, Guide(towards=A, pull=5.0))):
        one.perform(Combine("c", A, ((1.0, OWN),)))
        train(one, 40, guide)
    moved = [float((weights(one) - start)[: one.ready().parameters].norm()) for one in (free, held)]
    assert moved[1] < 0.5 * moved[0]


def test_a_pull_leaves_frozen_layers_alone(engine):
    one = engine("toys:deep")
    one.perform(Combine("c", A, ((0.0, OWN),)))
    before, inside = weights(one), layer_mask(one, 1, 2)
    train(one, 3, Guide((1, 2), towards=A, pull=1.0, shift=A))
    assert torch.equal(weights(one)[~inside], before[~inside])
    gradient = one.trainer.vector.gradient
    assert not gradient[~inside[: len(gradient)]].any(), "their pull must not affect clipping"


def test_the_pull_target_is_a_snapshot(engine):
    """`OWN` means the weights at the start, and a slot may be refilled meanwhile."""
    one, other = engine("toys:deep"), engine("toys:deep")
    one.perform(Combine("c", A, ((1.0, OWN),)))
    one.begin(Train(6, guide=Guide(towards=A, pull=1.0)))
    one.advance(2)
    one.perform(Combine("c", A, ((0.0, OWN),)))
    one.advance()
    train(other, 6, Guide(towards=OWN, pull=1.0))
    assert torch.equal(weights(one), weights(other))


def test_a_shift_is_added_after_each_step(engine):
    one, other = engine("toys:deep"), engine("toys:deep")
    trained = one.ready().parameters
    for each in (one, other):
        train(each, 3)
        each.perform(Combine("c", A, ((0.001, OWN),)))
    shift = one.weights.refs.get(A)[:trained]
    train(one, 1, Guide(shift=A))
    train(other, 1)
    assert torch.equal(weights(one)[:trained], weights(other)[:trained] + shift)
    assert torch.equal(weights(one)[trained:], weights(other)[trained:]), "statistics are not shifted"
    train(one, 1)
    other.trainer.vector.flat[:trained].add_(shift)
    train(other, 1)
    assert torch.equal(weights(one), weights(other)), "later steps are not shifted"


# -- all of them -----------------------------------------------------------------------------------

GUIDES = [
    Guide((0, 2)),
    Guide((1, 2), local=True),
    Guide(towards=A, pull=0.5, shift=B),
    Guide((1, 3), towards=A, pull=0.5),
]


@pytest.mark.parametrize("guide", GUIDES)
@pytest.mark.parametrize("task", ["toys:deep", "toys:adam"])
def test_slices_change_nothing(engine, task, guide):
    whole, sliced, again = (engine(task, steps=90) for _ in range(3))
    for one in (whole, sliced, again):
        train(one, 2)
        one.perform(Combine("c", A, ((1.0, OWN),)))
        one.perform(Combine("c", B, ((0.001, OWN),)))
    trained = train(whole, 6, guide)
    sliced.begin(Train(6, guide=guide))
    for steps in (1, 3, 0):
        assert sliced.advance(steps) is None
        torch.randn(3)
        sliced.perform(Evaluate("x", (OWN,)))
    assert sliced.advance().loss == trained.loss
    for steps in (3, 1, 2):  # as the simulator cuts it
        train(again, steps, guide)
    assert torch.equal(weights(whole), weights(sliced))
    assert torch.equal(weights(whole), weights(again))


@pytest.mark.parametrize("guide", GUIDES)
def test_a_checkpoint_has_all_that_steps_depend_on(engine, guide):
    checkpoints = MemoryCheckpoints()
    one = engine("toys:adam", checkpoints=checkpoints)
    train(one, 2)
    one.perform(Combine("c", A, ((1.0, OWN),)))
    one.perform(Combine("c", B, ((0.001, OWN),)))
    train(one, 7, guide)
    one.perform(Checkpoint(b""))
    resumed = engine("toys:adam", checkpoints=checkpoints)
    for each in (one, resumed):
        train(each, 5, guide)
        train(each, 2)
    assert torch.equal(weights(one), weights(resumed))


def test_momentum_of_a_layer_survives_rounds_and_other_groups(engine):
    one, fresh = engine("toys:deep"), engine("toys:deep")
    train(one, 10, Guide((0, 2)))
    train(one, 3, Guide((3, 4)))
    before = weights(one)
    fresh.trainer.vector.flat.copy_(before)
    fresh.trainer.step = one.trainer.step
    for each in (one, fresh):
        train(each, 1, Guide((1, 2)))
    assert not torch.equal(weights(one), weights(fresh))
    one.trainer.vector.flat.copy_(before)
    one.perform(Adopt("a", OWN, OptimizerState.RESET))
    one.trainer.step -= 1
    train(one, 1, Guide((1, 2)))
    assert torch.equal(weights(one), weights(fresh)), "a reset clears it"


def test_a_fresh_start_forgets_heads(engine):
    one, other = engine("toys:deep"), engine("toys:deep")
    train(one, 10, Guide((0, 1), local=True))
    for each in (one, other):
        each.perform(Fresh(3))
        each.trainer.step = 0
        train(each, 4, Guide((0, 1), local=True))
    assert torch.equal(weights(one), weights(other))


@pytest.mark.parametrize("guide", [Guide(towards=MISSING, pull=1.0), Guide(shift=B)])
def test_a_guide_whose_weights_are_gone_ends_training(engine, guide):
    one = engine("toys:deep")
    one.begin(Train(5))
    reply = one.begin(Train(5, guide=guide))
    assert isinstance(reply, LearnFailed)
    assert reply.tag == "train"
    assert not one.is_training
    assert train(one, 5).step == 5


def test_an_optimizer_that_is_not_elementwise_moves_these_layers_only(engine, monkeypatch):
    class Own(torch.optim.SGD):
        """Not known to be elementwise, and needs an extra argument."""

        def __init__(self, parameters, size, **settings) -> None:
            super().__init__(parameters, lr=0.01 * size, **settings)

    module = sys.modules["toys"]
    module.own = replace(
        DEEP, optimizer=lambda net, cfg: Own(net.parameters(), 2, momentum=0.9, weight_decay=0.1)
    )
    one = engine("toys:own")
    train(one, 5)
    for local in (False, True):
        before, inside = weights(one), layer_mask(one, 1, 2)
        train(one, 5, Guide((1, 2), local))
        assert torch.equal(weights(one)[~inside], before[~inside])
        assert (weights(one)[inside] != before[inside]).float().mean() > 0.95
    before = weights(one)
    train(one, 1)
    assert (weights(one) != before).float().mean() > 0.95


def test_a_compiled_model_trains_layers_eagerly(engine):
    one, other = engine("toys:deep"), engine("toys:deep")

    fake_compile(one.trainer.net)
    for each in (one, other):
        train(each, 3, Guide((1, 2)))
    assert torch.equal(weights(one), weights(other))
    with pytest.raises(RuntimeError, match="compiler"):  # plain steps still use it
        train(one, 1)


def test_step_rules_need_a_single_device(engine):
    one = engine("toys:deep")
    one.trainer.group.size = 2
    reply = one.perform(Train(3, guide=Guide(towards=OWN, pull=1.0)))
    assert isinstance(reply, LearnFailed)
    assert "several devices" in reply.reason
    train(one, 3)
