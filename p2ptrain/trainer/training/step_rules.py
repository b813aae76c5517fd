"""Step rules (see `effects.Guide`): a proximal pull, a shift, or training only some layers."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from torch import Tensor, nn

from p2ptrain.protocol.effects import Guide
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import Ranges, Ref
from p2ptrain.trainer.layers import LayerChain, ModelProxy, uncompiled
from p2ptrain.trainer.training.auxiliary_heads import LayerwiseState
from p2ptrain.trainer.weights import vector as vector_ops
from p2ptrain.trainer.weights.vector import Vector


class Guidance(NamedTuple):
    """A `Guide` with its references resolved to read-only vectors on the device."""

    layers: tuple[int, int] | None = None
    local: bool = False
    towards: Tensor | None = None
    pull: float = 0.0
    shift: Tensor | None = None


class StepRule:
    """Trains all parameters, with an optional pull towards other weights and shift after each step.

    Attributes:
        net: what the task's loss is called with, or None for the unmodified model.
    """

    net: nn.Module | None = None

    def __init__(self, vector: Vector, guidance: Guidance | None = None) -> None:
        self._vector, self._guidance = vector, guidance or Guidance()
        self._trained: Ranges = ((0, vector.spec.trainable),)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Prepare the model for computing a gradient, and restore it afterwards."""
        yield

    def zero_grad(self) -> None:
        """Clear any gradients that are kept outside the vector."""

    def add_pull(self) -> None:
        """Add the proximal term to the gradient."""
        towards, pull, vector = self._guidance.towards, self._guidance.pull, self._vector
        if towards is None or not pull:
            return
        for begin, end in self._trained:
            away = vector.flat[begin:end] - towards[begin:end]
            vector.gradient[begin:end].add_(away, alpha=pull)

    def add_shift(self) -> None:
        """Shift the weights after the optimiser's step."""
        if (shift := self._guidance.shift) is not None:
            for begin, end in self._trained:
                self._vector.flat[begin:end].add_(shift[begin:end])


class LayerRule(StepRule):
    """Trains only `guidance.layers`. Other layers get no gradients and keep their batch norm statistics.

    Raises:
        WeightsError: the layers do not exist or cannot have a local loss.
    """

    def __init__(
        self,
        vector: Vector,
        guidance: Guidance,
        net: nn.Module,
        chain: LayerChain,
        blocks: LayerwiseState,
        clip: float,
    ) -> None:
        super().__init__(vector, guidance)
        assert guidance.layers is not None
        self._model, self._chain, self._blocks, self._clip = net, chain, blocks, clip
        first, last = self._span = guidance.layers
        spec = vector.spec
        if not 0 <= first < last <= len(chain):
            raise WeightsError(
                f"there are no layers {first} to {last}: the model has {len(chain)}", chain.notice
            )
        ranges = chain.ranges(first, last)
        self._trained = vector_ops.clip_ranges(ranges, 0, spec.trainable)
        outside = {
            one.name: (one.offset, one.offset + one.count)
            for one in spec.entries
            if not vector_ops.clip_ranges(ranges, one.offset, one.offset + 1)
        }
        self._frozen = [one for name, one in net.named_parameters() if one.requires_grad and name in outside]
        self._frozen_buffers = tuple(outside[name] for name, _ in net.named_buffers() if name in outside)
        self._head = blocks.head(self._span) if guidance.local else None
        self.net = ModelProxy(net, self._compute) if guidance.local else net

    @contextmanager
    def applied(self) -> Iterator[None]:
        vector = self._vector
        kept = vector_ops.take_ranges(vector.flat, self._frozen_buffers).clone()
        for parameter in self._frozen:
            parameter.requires_grad_(False)
        try:
            with uncompiled(self._model):  # it was compiled for all weights
                yield
        finally:
            for parameter in self._frozen:
                parameter.requires_grad_(True)
            vector.settle()
            vector_ops.put_ranges(vector.flat, self._frozen_buffers, kept)
            vector.spread()

    def zero_grad(self) -> None:
        if self._head is not None:
            self._head.optimizer.zero_grad()

    def step(self, rate: float) -> None:
        self._blocks.step(self._trained, rate)
        if self._head is not None:
            self._head.step(rate, self._clip)

    def _compute(self, x: Tensor) -> Tensor:
        """Run up to the span's end, then its head. Autograd records nothing for the frozen layers below."""
        x = self._chain.run(x, 0, self._span[1])
        return x if self._head is None else self._head.module(x)


def resolve_guide(guide: Guide, find: Callable[[Ref], Tensor]) -> Guidance:
    """Resolve a guide's references. Raises WeightsError if any weights are gone."""
    towards = find(guide.towards) if guide.towards is not None and guide.pull else None
    shift = None if guide.shift is None else find(guide.shift)
    return Guidance(guide.layers, guide.local, towards, guide.pull, shift)
