"""The heads and optimisers with which `layerwise` trains a block by a loss of its own."""

from collections.abc import Callable, Mapping

import torch
from torch import Size, Tensor, nn, optim

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import Ranges
from p2ptrain.trainer.layers import LayerChain
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.training.optimizer import Number, TrainingState
from p2ptrain.trainer.training.pooling import with_safe_pooling
from p2ptrain.trainer.weights import vector as vector_ops

HEADS_MAX = 16
"""Size of the LRU cache of heads, which is more layer groups than a swarm tries."""

SIDE = 3
"""Feature maps are pooled to this side length before a head (guess)."""

PREFIX = "blocks/"
"""The checkpoint key prefix of `LayerwiseState`."""

_OPTIMIZER, _HEAD = f"{PREFIX}optimizer/", f"{PREFIX}head/"

Span = tuple[int, int]
"""A half-open range of layers."""


class AuxiliaryHead:
    """An auxiliary output layer that gives hidden layers a local loss. It is not part of the weights."""

    def __init__(self, module: nn.Module, optimizer: optim.Optimizer, rates: list[float | None]) -> None:
        self.module, self.optimizer, self._rates = module, optimizer, rates

    def step(self, rate: float, clip: float) -> None:
        """Take a step. `rate` scales the learning rate; `clip` limits the gradient norm unless it is 0."""
        if clip:
            nn.utils.clip_grad_norm_(self.module.parameters(), clip)
        optimizers.take_step(self.optimizer, self._rates, rate)


class LayerwiseState:
    """The per-layer optimiser and the auxiliary heads used when training only some layers.

    Args:
        chain: returns the layers, which are traced lazily.
        build: builds the task's optimiser, with its slices split at the given offsets.
        reseed: seeds the initialisation of a span's head.
    """

    def __init__(
        self,
        chain: Callable[[], LayerChain],
        build: Callable[[set[int]], optim.Optimizer],
        device: torch.device,
        reseed: Callable[[Span], None],
    ) -> None:
        self._chain, self._build, self._device, self._reseed = chain, build, device, reseed
        self._optimizer: optim.Optimizer | None = None
        self._rates: list[float | None] = []
        self._heads: dict[Span, AuxiliaryHead] = {}

    def step(self, trained: Ranges, rate: float) -> None:
        """Update the whole layers in `trained`. Other layers and their optimiser state are untouched."""
        optimizer = self._ready()
        inactive = [
            (parameter, parameter.grad)
            for group in optimizer.param_groups
            for parameter in group["params"]
            if not vector_ops.clip_ranges(trained, (at := int(parameter.storage_offset())), at + 1)
        ]
        for parameter, _ in inactive:
            parameter.grad = None
        optimizers.take_step(optimizer, self._rates, rate)
        for parameter, gradient in inactive:
            parameter.grad = gradient

    def head(self, span: Span) -> AuxiliaryHead | None:
        """Return a span's head, or None if it ends the model. Raises WeightsError if none can be built."""
        shapes = self._chain().shapes
        if span[1] == len(self._chain()):
            return None
        if not shapes:
            raise WeightsError("this model's layers cannot have local losses: their shapes are unknown")
        if span not in self._heads:
            self._reseed(span)
            module = _head(shapes[span[1] - 1], shapes[-1]).to(self._device)
            like = self._ready()
            rates = self._rates[:1]
            self._heads[span] = AuxiliaryHead(module, optimizers.build_like(like, module, rates[0]), rates)
        head = self._heads[span] = self._heads.pop(span)
        while len(self._heads) > HEADS_MAX:
            del self._heads[next(iter(self._heads))]
        return head

    def reset_optimizer(self) -> None:
        """Reset the optimisers but keep the heads."""
        self._optimizer = None
        for head in self._heads.values():
            head.optimizer = optimizers.build_like(self._ready(), head.module, self._rates[0])

    def forget(self) -> None:
        self._optimizer, self._heads = None, {}

    def state(self) -> TrainingState:
        tensors: dict[str, Tensor] = {}
        scalars: dict[str, Number] = {}
        for prefix, optimizer in self._optimizers():
            saved, plain = optimizers.state(optimizer)
            tensors |= {prefix + name: tensor for name, tensor in saved.items()}
            scalars |= {prefix + name: number for name, number in plain.items()}
        for span, head in self._heads.items():
            state = head.module.state_dict()
            tensors |= {f"{_prefix(span)}weights/{name}": tensor.clone() for name, tensor in state.items()}
        return tensors, scalars

    def restore(self, tensors: Mapping[str, Tensor], scalars: Mapping[str, Number]) -> None:
        """Load what `state` returned, ignoring other keys."""
        self.forget()
        names = [*tensors, *scalars]
        spans = dict.fromkeys(_span(name) for name in names if name.startswith(_HEAD))
        if spans or any(name.startswith(_OPTIMIZER) for name in names):
            self._ready()
        for span in spans:
            if (head := self.head(span)) is not None:
                head.module.load_state_dict(strip_prefix(f"{_prefix(span)}weights/", tensors))
        for prefix, optimizer in self._optimizers():
            optimizers.restore(optimizer, strip_prefix(prefix, tensors), strip_prefix(prefix, scalars))

    def _ready(self) -> optim.Optimizer:
        if self._optimizer is None:
            layers = self._chain().counted
            self._optimizer = self._build(
                {offset for layer in layers for one in layer.ranges for offset in one}
            )
            self._rates = optimizers.rates(self._optimizer)
        return self._optimizer

    def _optimizers(self) -> list[tuple[str, optim.Optimizer]]:
        """Return every optimiser with its checkpoint key prefix."""
        own = [] if self._optimizer is None else [(_OPTIMIZER, self._optimizer)]
        return own + [(f"{_prefix(span)}optimizer/", head.optimizer) for span, head in self._heads.items()]


def strip_prefix[T](prefix: str, values: Mapping[str, T]) -> dict[str, T]:
    """Return the entries whose keys have this prefix, with the prefix removed."""
    return {name.removeprefix(prefix): values[name] for name in values if name.startswith(prefix)}


class _Mean(nn.Module):
    """Averages over a sequence's positions."""

    def forward(self, x: Tensor) -> Tensor:
        return x.mean(1)


def _head(input_shape: Size, output_shape: Size) -> nn.Module:
    """Build a linear head, with pooling if the model's output has fewer dimensions than the input."""
    classes = output_shape[-1]
    match len(input_shape), len(output_shape):
        case (2, 2) | (3, 3):
            return nn.Linear(input_shape[-1], classes)
        case (4, 2):
            pool = with_safe_pooling(nn.AdaptiveAvgPool2d(SIDE))
            return nn.Sequential(pool, nn.Flatten(), nn.Linear(input_shape[1] * SIDE**2, classes))
        case (3, 2):
            return nn.Sequential(_Mean(), nn.Linear(input_shape[-1], classes))
        case _:
            raise WeightsError(
                f"no local loss can map the shape {tuple(input_shape)} to {tuple(output_shape)}"
            )


def _prefix(span: Span) -> str:
    return f"{_HEAD}{span[0]}-{span[1]}/"


def _span(name: str) -> Span:
    first, _, last = name.removeprefix(_HEAD).partition("/")[0].partition("-")
    return int(first), int(last)
