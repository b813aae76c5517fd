"""Seeded models whose outputs depend on every unusual thing that a `state_dict` can hold."""

import copy
import warnings
from random import Random

import torch
from torch import nn

WIDTH = 6
_NAMES = (
    "bool uint8 int8 int16 int32 int64 uint16 uint32 uint64 float16 bfloat16 float32 float64 "
    "float8_e4m3fn float8_e5m2 float8_e4m3fnuz complex64 complex128"
)
DTYPES = [getattr(torch, name) for name in _NAMES.split()]


def real(tensor):
    return tensor.abs().float() if tensor.is_complex() else tensor.float()


def drawn(dtype):
    return (torch.randn(WIDTH, dtype=dtype) if dtype.is_complex else (3 * torch.rand(WIDTH)).floor()).to(
        dtype
    )


class Typed(nn.Module):
    """A buffer of any type, which training leaves alone, fills or replaces."""

    def __init__(self, rng):
        super().__init__()
        self.change = rng.choice(["never", "in place", "replaced"])
        self.register_buffer("values", drawn(rng.choice(DTYPES)))

    def forward(self, x):
        if self.training and self.change == "in place":
            self.values.data.copy_(drawn(self.values.dtype))
        elif self.training and self.change == "replaced":
            self.values = drawn(self.values.dtype)
        return x + real(self.values) / 4


class Shuffled(nn.Module):
    def __init__(self, rng):
        super().__init__()
        self.changes = rng.random() < 0.5
        self.register_buffer("order", torch.randperm(WIDTH).to(rng.choice([torch.int64, torch.float32])))

    def forward(self, x):
        if self.training and self.changes:
            self.order.copy_(self.order.roll(1))
        return x[:, self.order.long().clone()]


class Masked(nn.Module):
    def __init__(self, rng):
        super().__init__()
        mask = torch.zeros(WIDTH)
        mask[torch.randint(WIDTH, ())] = rng.choice([-torch.inf, torch.finfo().min])
        self.register_buffer("mask", mask)
        self.register_buffer("lowest", torch.tensor(torch.inf))

    def forward(self, x):
        if self.training:
            self.lowest.copy_(torch.minimum(self.lowest, x.detach().min()))
        return x + (x + self.mask).softmax(1) + self.lowest.clamp(max=1) / 4


class Growing(nn.Module):
    def __init__(self, rng):
        super().__init__()
        self.in_place, length = rng.random() < 0.5, rng.choice([None, 0, 1])
        self.register_buffer("seen", None if length is None else torch.ones(length))
        self.register_buffer("after", torch.rand(WIDTH))

    def forward(self, x):
        if self.training:
            seen = torch.cat([torch.ones(0) if self.seen is None else self.seen, x.detach()[0, :1]])
            if self.in_place and self.seen is not None:
                self.seen.resize_(len(seen)).copy_(seen)
            else:
                self.seen = seen
        return x + self.after + (0 if self.seen is None else self.seen.sum().tanh())


class Sparse(nn.Module):
    def __init__(self, rng):
        super().__init__()
        self.changes = rng.random() < 0.5
        self.layout = rng.choice([torch.sparse_coo, torch.sparse_csr, torch.sparse_csc])
        self.register_buffer("links", self.drawn())

    def drawn(self):
        with warnings.catch_warnings(action="ignore"):  # the compressed layouts are in beta
            return (torch.randn(WIDTH, WIDTH) * (torch.rand(WIDTH, WIDTH) < 0.3)).to_sparse(
                layout=self.layout
            )

    def forward(self, x):
        if self.training and self.changes:
            self.links = self.drawn()
        return x + x @ self.links.to_dense() / 4


class Averaged(nn.Module):
    """Predicts with a moving average, which it updates without a trace in any version counter."""

    def __init__(self, rng):
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH)
        self.smooth = copy.deepcopy(self.layer).requires_grad_(False)

    def forward(self, x):
        if not self.training:
            return self.smooth(x)
        for smooth, trained in zip(self.smooth.parameters(), self.layer.parameters(), strict=True):
            smooth.data.lerp_(trained.data, 0.5)
        return self.layer(x)


class Frozen(nn.Module):
    def __init__(self, rng):
        super().__init__()
        dtype = rng.choice([torch.float32, torch.bfloat16, torch.float64, torch.int8, torch.complex64])
        self.scale = nn.Parameter(drawn(dtype), requires_grad=False)

    def forward(self, x):
        return x * (1 + real(self.scale) / 4)


class Tied(nn.Module):
    def __init__(self, rng):
        super().__init__()
        self.first, self.second = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.second.weight = self.first.weight
        self.first.register_buffer("count", torch.zeros((), dtype=rng.choice([torch.int64, torch.float32])))
        self.second.register_buffer("count", self.first.count)

    def forward(self, x):
        self.first.count.add_(int(self.training))
        return self.second(self.first(x).tanh()) + self.second.count / 10


class Remembering(nn.Module):
    def __init__(self, rng):
        super().__init__()
        self.as_tensor, self.steps = rng.random() < 0.5, 0

    def get_extra_state(self):
        return torch.tensor(self.steps) if self.as_tensor else {"steps": self.steps}

    def set_extra_state(self, state):
        self.steps = int(state if self.as_tensor else state["steps"])

    def forward(self, x):
        self.steps += self.training
        return x + self.steps / 10


def normed(rng):
    return nn.BatchNorm1d(WIDTH, momentum=rng.choice([None, 0.1]))


KINDS = [Typed, Typed, Typed, Shuffled, Masked, Growing, Sparse, Averaged, Frozen, Tied, Remembering, normed]


def odd_model(seed):
    """`seed` chooses the architecture, and torch's generator the values."""
    rng = Random(seed)
    layers = [kind(rng) for kind in rng.sample(KINDS, rng.randint(3, 8))]
    return nn.Sequential(nn.Linear(4, WIDTH), *layers, nn.Linear(WIDTH, 3))


@torch.no_grad()
def outputs(net):
    was_training = net.training
    found = net.eval()(torch.randn(16, 4, generator=torch.Generator().manual_seed(0)))
    net.train(was_training)
    assert found.isfinite().all()
    return found
