"""A model's layers compute what it computes, and cover each of its values once."""

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import dropout

from p2ptrain.models import images as models
from p2ptrain.models.gpt import Gpt
from p2ptrain.trainer.layers import LayerChain, ModelProxy, model_input
from p2ptrain.trainer.task import find
from p2ptrain.trainer.weights.vector import Vector

IMAGES = torch.randn(2, 3, 32, 32, generator=torch.Generator().manual_seed(1))
TOKENS = torch.randint(0, 20, (2, 16), generator=torch.Generator().manual_seed(1))

COUNTS = {
    "cnn2": 3,
    "cnn3": 4,
    "mlp": 3,
    "resnet20": 11,
    "vgg16": 14,
    "vgg16_narrow": 14,
    "vgg19": 17,
    "resnet50": 18,
    "inceptionv4": 23,
    "mobilenetv3": 32,
    "gpt": 1,
}
"""Layers per model. `resnet152` is omitted: it is slow, and built like `resnet50`."""

SMALL = ("resnet50", "inceptionv4", "mobilenetv3")
"""Inputs of 16 pixels a side; others have 32."""


def built(name):
    torch.manual_seed(0)
    if name == "gpt":
        return *cut(Gpt(16, 20, width=32, layers=2, heads=4, dropout=0.2), TOKENS), TOKENS
    size, settings = 16 if name in SMALL else 32, {"layers": 2, "dropout": 0.2} if name == "mlp" else {}
    net, net_input = (
        models.build(name, in_channels=3, size=size, classes=10, **settings),
        IMAGES[..., :size, :size],
    )
    return *cut(net, net_input), net_input


def cut(net: nn.Module, net_input: Tensor | None):
    net.train()
    vector = Vector(net)
    return net, vector, LayerChain(net, vector.spec, net_input)


def check_same(net, vector, chain, net_input):
    """The layers give the same result, gradient, statistics and random numbers as the model."""
    found = []
    start = vector.flat.clone()
    for compute in (net, chain.run):
        vector.flat.copy_(start)
        vector.gradient.zero_()
        torch.manual_seed(7)
        result = compute(net_input)
        result.square().mean().backward()
        vector.settle()
        found.append((result.detach(), vector.gradient.clone(), vector.flat.clone(), torch.rand(1)))
    for ours, theirs in zip(*found, strict=True):
        assert torch.equal(ours, theirs)


def check_partition(vector, chain):
    owners = torch.zeros(vector.spec.count)
    for layer in chain.layers:
        assert list(layer.ranges) == sorted(layer.ranges)
        for begin, end in layer.ranges:
            owners[begin:end] += 1
    assert (owners == 1).all()


LARGE = ("vgg16", "vgg19", "resnet50", "inceptionv4", "mobilenetv3")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.thorough) if name in LARGE else name for name in COUNTS]
)
def test_the_layers_equal_the_model(name):
    net, vector, chain, net_input = built(name)
    assert len(chain) == len(chain.pieces) == len(chain.layers) == COUNTS[name]
    check_partition(vector, chain)
    check_same(net, vector, chain, net_input)
    assert all(layer.cost > 0 for layer in chain.layers)
    trained = vector.spec.trainable
    assert all(layer.ranges[0][0] < trained for layer in chain.layers)


def test_every_built_in_model_is_here():
    assert {*COUNTS, "resnet152"} == {*models.MODELS, "gpt"}


@pytest.mark.parametrize("name", ["digits", "fashion", "shakespeare", "census"])
def test_model_inputs_of_built_in_tasks(name):
    task = find(name)
    cfg = task.configure({})
    net = task.model(cfg)
    entered = []
    net.register_forward_pre_hook(lambda _, args: entered.append(args[0]))
    shape = {"digits": (2, 1, 8, 8), "fashion": (2, 1, 28, 28), "census": (2, 105)}.get(name)
    inputs = torch.zeros(2, 64, dtype=torch.long) if shape is None else torch.randn(shape)
    batch = inputs, inputs if shape is None else torch.zeros(2, dtype=torch.long)
    net_input = model_input(task.loss, net, batch)
    assert net_input is not None
    assert not entered, "the model was not called"
    if name != "census":
        task.loss(net, batch)
        assert entered[0] is net_input


def test_an_untied_gpt_can_be_split():
    torch.manual_seed(0)
    made = Gpt(16, 20, width=16, layers=3, heads=2, dropout=0.0, tied=False)
    net, vector, chain = cut(made, TOKENS)
    assert len(chain) == 8, "tokens, two halves of each block, scores"
    assert chain.notice == ""
    check_partition(vector, chain)
    check_same(net, vector, chain, TOKENS)


def test_costs_are_forward_and_backward_flops():
    net, _, chain = cut(nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3)), torch.randn(2, 4))
    forward = [2 * 2 * 4 * 8, 2 * 2 * 8 * 3]
    assert [layer.cost for layer in chain.layers] == [2 * forward[0], 3 * forward[1]]
    assert [tuple(shape) for shape in chain.shapes] == [(2, 8), (2, 3)]
    _, _, unmeasured = cut(net, None)
    assert [layer.cost for layer in unmeasured.layers] == [40, 27]
    assert unmeasured.shapes == []


def test_a_sketch_is_near_the_counted_costs():
    layers = (
        nn.Conv2d(3, 8, 3),
        nn.ReLU(),
        nn.Conv2d(8, 16, 3, 2),
        nn.MaxPool2d(3),
        nn.Flatten(),
        nn.Linear(16, 4),
    )
    _, _, chain = cut(nn.Sequential(*layers), torch.randn(2, 3, 9, 9))
    costs, shapes = chain.sketch()
    assert shapes == chain.shapes
    assert costs[1:] == [one.cost for one in chain.layers[1:]]
    assert costs[0] == 1.5 * chain.layers[0].cost  # the first layer passes no gradient on


def test_measuring_leaves_no_trace():
    torch.manual_seed(0)
    net = models.build("resnet20", in_channels=3, size=32, classes=10)
    before = {name: tensor.clone() for name, tensor in net.state_dict().items()}
    drawn = torch.default_generator.get_state()
    _, vector, chain = cut(net, IMAGES)
    assert chain.shapes
    assert torch.equal(drawn, torch.default_generator.get_state())
    assert all(torch.equal(tensor, before[name]) for name, tensor in net.state_dict().items())
    assert not vector.gradient.any()


# -- custom models -----------------------------------------------------------------------------------


class Custom(nn.Module):
    """A model with the given forward pass."""

    def __init__(self, compute, **parts: nn.Module) -> None:
        super().__init__()
        self._compute = compute
        for name, part in parts.items():
            self.add_module(name, part)

    def forward(self, x: Tensor) -> Tensor:
        return self._compute(self, x)


def three() -> dict[str, nn.Module]:
    return {name: nn.Linear(4, 4) for name in ("one", "two", "three")}


def own_chain(compute, **parts: nn.Module):
    torch.manual_seed(0)
    net_input = torch.randn(3, 4)
    net, vector, chain = cut(Custom(compute, **parts), net_input)
    check_partition(vector, chain)
    check_same(net, vector, chain, net_input)
    return chain


def test_a_value_that_is_needed_later_keeps_layers_together():
    chain = own_chain(lambda net, x: net.three(x + net.two(net.one(x))), **three())
    assert [layer.ranges for layer in chain.layers] == [((0, 40),), ((40, 60),)]


def test_concatenated_branches_are_one_layer():
    parts = three() | {"three": nn.Linear(8, 4)}
    assert len(own_chain(lambda net, x: net.three(torch.cat([net.one(x), net.two(x)], 1)), **parts)) == 2


def test_functions_and_constants():
    def compute(net, x):
        x = dropout(net.one(x).tanh(), 0.5, net.training) * net.scale
        return net.two(x) + net.scale.sum()

    torch.manual_seed(0)
    net = Custom(compute, one=nn.Linear(4, 4), two=nn.Linear(4, 4))
    net.scale = nn.Parameter(torch.ones(4))
    net.register_buffer("unused", torch.zeros(2))
    net_input = torch.randn(3, 4)
    net, vector, chain = cut(net, net_input)
    check_partition(vector, chain)
    check_same(net, vector, chain, net_input)
    assert len(chain) == 1
    assert "shares `scale`" in chain.notice


def test_in_place_operations_stay_with_their_input():
    def compute(net, x):
        x = net.one(x)
        x += 1
        return net.two(torch.relu_(net.three(x)))

    assert len(own_chain(compute, **three())) == 3

    def added(net, x):
        x = net.one(x)
        return net.three(x.add_(net.two(x + 1)))

    assert len(own_chain(added, **three())) == 2


def test_the_same_module_twice_is_one_layer():
    chain = own_chain(lambda net, x: net.three(net.one(net.two(net.one(x)))), **three())
    assert len(chain) == 2
    assert chain.layers[1].ranges == ((40, 60),)
    assert "shares `one." in chain.notice


def test_values_that_no_layer_uses_join_the_last():
    chain = own_chain(lambda net, x: net.three(net.one(x)), **three())
    assert [layer.ranges for layer in chain.layers] == [((0, 20),), ((20, 60),)]


def test_normalisation_joins_the_previous_layer():
    chain = own_chain(
        lambda net, x: net.two(net.norm(net.one(net.first(x)))),
        first=nn.BatchNorm1d(4),
        norm=nn.LayerNorm(4),
        **three(),
    )
    assert len(chain) == 2
    assert chain.layers[0].ranges[-1] == (76, 84), "running mean and variance"


def test_frozen_weights_begin_no_layer():
    parts = three()
    parts["two"].requires_grad_(False)
    chain = own_chain(lambda net, x: net.three(net.two(net.one(x))), **parts)
    assert [layer.ranges for layer in chain.layers] == [((0, 20),), ((20, 40),)]


class Branching(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.one, self.two = nn.Linear(4, 4), nn.Linear(4, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.one(x) if x.sum() > 0 else self.two(x)


def test_an_untraceable_module_stays_whole():
    parts = three() | {"inner": Branching()}
    chain = own_chain(lambda net, x: net.three(net.inner(net.one(x))), **parts)
    assert len(chain) == 3
    assert "Branching" in chain.notice
    torch.manual_seed(0)
    _, _, whole = cut(Branching(), torch.randn(3, 4))
    assert len(whole) == 1
    assert whole.layers[0].ranges == ((0, 40),)
    assert "Branching" in whole.notice


def test_a_model_that_branches_randomly_is_one_layer():
    chain = own_chain(lambda net, x: net.two(net.one(x) if torch.rand(1) < 0.5 else x), **three())
    assert len(chain) == 1
    assert "random" in chain.notice


class Stateful(nn.Module):
    """Stores its inputs in an attribute, a list or a buffer."""

    def __init__(self, where: str) -> None:
        super().__init__()
        self.where, self.seen, self.all, self.inner = where, torch.zeros(4), [], nn.Linear(4, 4)
        self.register_buffer("mean", torch.zeros(4))

    def forward(self, x: Tensor) -> Tensor:
        if self.where == "attribute":
            self.seen = 0.9 * self.seen + x.detach().mean(0)
        elif self.where == "list":
            self.all.append(x.detach())
        else:
            self.mean.mul_(0.5).add_(x.detach().mean(0))
        return self.inner(x) + self.seen


@pytest.mark.parametrize("where", ["attribute", "list", "buffer"])
def test_tracing_leaves_module_state_alone(where):
    torch.manual_seed(0)
    net_input = torch.randn(3, 4)
    net = nn.Sequential(nn.Linear(4, 4), Stateful(where), nn.Linear(4, 4))
    net, _, chain = cut(net, net_input)
    stateful = net[1]
    assert len(chain) == 3
    assert ("keeps state" in chain.notice) == (where != "buffer")
    assert not stateful.all
    assert torch.equal(stateful.seen, torch.zeros(4))
    assert not stateful.mean.any()
    for compute in (net, chain.run):
        compute(net_input)
    seen = {"attribute": stateful.seen, "list": stateful.all[-1:] or None, "buffer": stateful.mean}[where]
    assert seen is not None
    assert where == "list" or seen.any()
    assert len(stateful.all) == (2 if where == "list" else 0)


def test_a_layer_ends_only_at_a_tensor():
    class Pair(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.lstm = nn.LSTM(4, 4)
            self.out = nn.Linear(4, 2)

        def forward(self, x: Tensor) -> Tensor:
            found, _ = self.lstm(x)
            return self.out(found)

    torch.manual_seed(0)
    net_input = torch.randn(3, 2, 4)
    net, vector, chain = cut(Pair(), net_input)
    check_same(net, vector, chain, net_input)
    assert len(chain) == 2
    assert isinstance(chain.pieces[0](net_input), Tensor)


def test_a_proxy_forwards_attributes():
    net = nn.Sequential(nn.Linear(4, 3))
    net.context = 64
    proxy = ModelProxy(net, lambda x: x + 1)
    assert proxy.context == 64
    assert proxy.training
    assert torch.equal(proxy(torch.zeros(2)), torch.ones(2))
    assert len(list(proxy.parameters())) == 2
    with pytest.raises(AttributeError):
        proxy.nothing  # noqa: B018


def test_the_input_must_be_a_single_tensor():
    assert (
        model_input(lambda net, batch: net(*batch).sum(), nn.Bilinear(2, 2, 2), (torch.ones(2),) * 2) is None
    )
    assert model_input(lambda net, batch: net.weight.sum(), nn.Linear(2, 2), None) is None
