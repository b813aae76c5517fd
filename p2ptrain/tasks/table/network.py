"""A table's network. An export's `predict.py` runs this code too.

A plain network is too smooth for columns such as a latitude, where trees cut sharply. So each number also
comes in as sines and cosines of learnt frequencies (Gorishniy 2022, arXiv 2203.05556). Their weights begin at
zero and under a group lasso, so a column that does not need them has none.
"""

from collections import OrderedDict
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

FREQUENCY_SPREAD = 8.0
"""Of the first frequencies, in radians for each spread of a column."""

LASSO = 0.15
"""The weight of the group lasso, in units of `penalty`."""


class WaveLayer(nn.Linear):
    """A linear layer that also reads waves of the inputs at the places `numbers`."""

    def __init__(self, inputs: int, outputs: int, numbers: Sequence[int], waves: int) -> None:
        super().__init__(inputs, outputs)
        self.numbers: Tensor
        self.register_buffer("numbers", torch.tensor(numbers), persistent=False)
        self.frequencies = nn.Parameter(FREQUENCY_SPREAD * torch.randn(len(numbers), waves))
        self.wave_weight = nn.Parameter(torch.zeros(2 * waves * len(numbers), outputs))

    def forward(self, input: Tensor) -> Tensor:
        angles = input.index_select(1, self.numbers)[:, :, None] * self.frequencies
        waves = torch.cat([angles.sin(), angles.cos()], 2).flatten(1)
        return torch.addmm(super().forward(input), waves, self.wave_weight)


class Network(nn.Sequential):
    """Two hidden layers. `penalty` scales the cost of the weights in `cost`."""

    penalty = 0.0

    def cost(self) -> Tensor | float:
        """Return the weight decay and the lasso. An optimiser's decay would shrink the frequencies too."""
        if not self.penalty:
            return 0.0
        weights = [one for name, one in self.named_parameters() if not name.endswith("frequencies")]
        cost = self.penalty**2 / 2 * torch.stack([one.square().sum() for one in weights]).sum()
        if isinstance(first := self[0], WaveLayer):
            cost = cost + LASSO * self.penalty * torch.linalg.vector_norm(first.wave_weight, dim=1).sum()
        return cost


def build(
    inputs: int, numbers: Sequence[int], waves: int, width: int, outputs: int, dropout: float = 0.0
) -> Network:
    first = WaveLayer(inputs, width, numbers, waves) if waves and numbers else nn.Linear(inputs, width)
    layers: dict[str, nn.Module] = {
        "first": first,
        "first_relu": nn.ReLU(),
        "first_dropout": nn.Dropout(dropout),
    }
    layers |= {
        "second": nn.Linear(width, width),
        "second_relu": nn.ReLU(),
        "second_dropout": nn.Dropout(dropout),
    }
    return Network(OrderedDict(layers | {"last": nn.Linear(width, outputs)}))


def from_weights(weights: Mapping[str, Tensor], numbers: Sequence[int]) -> Network:
    """Return the network that has these weights, ready to predict."""
    width, inputs = weights["first.weight"].shape
    waves = weights["first.frequencies"].shape[1] if "first.frequencies" in weights else 0
    with torch.random.fork_rng([]):
        net = build(inputs, numbers, waves, width, len(weights["last.bias"]))
    net.load_state_dict(weights)
    return net.eval().requires_grad_(False)
