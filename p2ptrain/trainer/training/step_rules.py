"""Ways to take steps: by the gradient of the task's loss, and as `core.effects.Guide` says.

What training some layers at a time remembers: the optimiser's state of each layer, and heads.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import torch
from torch import Size, Tensor, nn, optim

from p2ptrain.protocol.effects import Guide
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import Ranges, Ref
from p2ptrain.trainer.layers import Chain, Standin, plainly
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.training.optimizer import Number
from p2ptrain.trainer.weights import vector as pieces

if TYPE_CHECKING:
    from p2ptrain.trainer.training.trainer import Trainer

T = TypeVar("T")

HEADS_MAX = 16
"""Heads remembered: of more groups than one swarm tries. The one used longest ago is forgotten."""

SIDE = 3
"""Pictures are averaged to so many places a side before a head judges them (guess)."""

PREFIX = "blocks/"
"""Begins the names of all that is saved from here."""

_OPTIMIZER, _HEAD = f"{PREFIX}optimizer/", f"{PREFIX}head/"

Span = tuple[int, int]
"""Layers from the first to before the second."""


class Head:
    """Judges what leaves a layer in the middle of a net, as its last layer would; no part of the weights."""

    def __init__(self, module: nn.Module, optimizer: optim.Optimizer, rates: list[float | None]) -> None:
        self.module, self.optimizer, self._rates = module, optimizer, rates

    def step(self, rate: float, clip: float) -> None:
        """Take a step. rate: multiplies the learning rate; clip: longest gradient, 0: any."""
        if clip:
            nn.utils.clip_grad_norm_(self.module.parameters(), clip)
        optimizers.take_step(self.optimizer, self._rates, rate)


class Blocks:
    """The optimiser by layer, and the heads of groups of layers.

    Args:
        chain: finds the layers when they are needed first.
        build: makes the task's optimiser with a fresh state, whose stretches end at these places.
        device: of the net.
        reseed: begins a stream of chance for a head, which the span decides on.
    """

    def __init__(
        self,
        chain: Callable[[], Chain],
        build: Callable[[set[int]], optim.Optimizer],
        device: torch.device,
        reseed: Callable[[Span], None],
    ) -> None:
        self._chain, self._build, self._device, self._reseed = chain, build, device, reseed
        self._optimizer: optim.Optimizer | None = None
        self._rates: list[float | None] = []
        self._heads: dict[Span, Head] = {}

    def step(self, trained: Ranges, rate: float) -> None:
        """Have the optimiser change these numbers, of whole layers; the others and their state stay."""
        optimizer = self._ready()
        resting = [
            (parameter, parameter.grad)
            for group in optimizer.param_groups
            for parameter in group["params"]
            if not pieces.part(trained, (at := int(parameter.storage_offset())), at + 1)
        ]
        for parameter, _ in resting:
            parameter.grad = None
        optimizers.take_step(optimizer, self._rates, rate)
        for parameter, gradient in resting:
            parameter.grad = gradient

    def head(self, span: Span) -> Head | None:
        """Return the head of these layers; None for those whose result is the net's own.

        Raises:
            WeightsError: nothing is known that could judge them.
        """
        shapes = self._chain().shapes
        if span[1] == len(self._chain()):
            return None
        if not shapes:
            raise WeightsError("layers of this net cannot have losses of their own: its shapes are unknown")
        if span not in self._heads:
            self._reseed(span)
            module = _head(shapes[span[1] - 1], shapes[-1]).to(self._device)
            like = self._ready()
            rates = self._rates[:1]
            self._heads[span] = Head(module, optimizers.alike(like, module, rates[0]), rates)
        head = self._heads[span] = self._heads.pop(span)
        while len(self._heads) > HEADS_MAX:
            del self._heads[next(iter(self._heads))]
        return head

    def forget_momentum(self) -> None:
        """Begin with fresh optimisers; heads stay."""
        self._optimizer = None
        for head in self._heads.values():
            head.optimizer = optimizers.alike(self._ready(), head.module, self._rates[0])

    def forget(self) -> None:
        """Begin with nothing."""
        self._optimizer, self._heads = None, {}

    def state(self) -> tuple[dict[str, Tensor], dict[str, Number]]:
        """Return copies of all that the next steps depend on."""
        tensors: dict[str, Tensor] = {}
        numbers: dict[str, Number] = {}
        for prefix, optimizer in self._optimizers():
            remembered, plain = optimizers.state(optimizer)
            tensors |= {prefix + name: tensor for name, tensor in remembered.items()}
            numbers |= {prefix + name: number for name, number in plain.items()}
        for span, head in self._heads.items():
            state = head.module.state_dict()
            tensors |= {f"{_prefix(span)}weights/{name}": tensor.clone() for name, tensor in state.items()}
        return tensors, numbers

    def restore(self, tensors: Mapping[str, Tensor], numbers: Mapping[str, Number]) -> None:
        """Take over what `state` returned, among other things."""
        self.forget()
        names = [*tensors, *numbers]
        spans = dict.fromkeys(_span(name) for name in names if name.startswith(_HEAD))
        if spans or any(name.startswith(_OPTIMIZER) for name in names):
            self._ready()
        for span in spans:
            if (head := self.head(span)) is not None:
                head.module.load_state_dict(below(f"{_prefix(span)}weights/", tensors))
        for prefix, optimizer in self._optimizers():
            optimizers.restore(optimizer, below(prefix, tensors), below(prefix, numbers))

    def _ready(self) -> optim.Optimizer:
        if self._optimizer is None:
            layers = self._chain().counted
            self._optimizer = self._build(
                {place for layer in layers for one in layer.ranges for place in one}
            )
            self._rates = optimizers.rates(self._optimizer)
        return self._optimizer

    def _optimizers(self) -> list[tuple[str, optim.Optimizer]]:
        """Return all optimisers by the beginning of the names of what they remember."""
        own = [] if self._optimizer is None else [(_OPTIMIZER, self._optimizer)]
        return own + [(f"{_prefix(span)}optimizer/", head.optimizer) for span, head in self._heads.items()]


def below(prefix: str, values: Mapping[str, T]) -> dict[str, T]:
    """Return what has names with this beginning, by the rest of the names."""
    return {name.removeprefix(prefix): value for name, value in values.items() if name.startswith(prefix)}


class _Mean(nn.Module):
    """The mean over the places of a sequence."""

    def forward(self, numbers: Tensor) -> Tensor:
        return numbers.mean(1)


def _head(entering: Size, leaving: Size) -> nn.Module:
    """Make a head: pool and linear for pictures, linear for lists and for each place of a sequence."""
    classes = leaving[-1]
    match len(entering), len(leaving):
        case (2, 2) | (3, 3):
            return nn.Linear(entering[-1], classes)
        case (4, 2):
            places = nn.AdaptiveAvgPool2d(SIDE)
            return nn.Sequential(places, nn.Flatten(), nn.Linear(entering[1] * SIDE**2, classes))
        case (3, 2):
            return nn.Sequential(_Mean(), nn.Linear(entering[-1], classes))
        case _:
            raise WeightsError(
                f"layers that give {tuple(entering)} cannot have a loss of their own in a net that gives "
                f"{tuple(leaving)}"
            )


def _prefix(span: Span) -> str:
    return f"{_HEAD}{span[0]}-{span[1]}/"


def _span(name: str) -> Span:
    first, _, last = name.removeprefix(_HEAD).partition("/")[0].partition("-")
    return int(first), int(last)


class Guidance(NamedTuple):
    """A guide whose weights were found: vectors on the device that nobody changes."""

    layers: tuple[int, int] | None = None
    local: bool = False
    towards: Tensor | None = None
    pull: float = 0.0
    shift: Tensor | None = None


class Way:
    """The usual way."""

    def __init__(self, trainer: "Trainer") -> None:
        self._trainer = trainer

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Make the net ready for finding a gradient, and leave it as it was."""
        yield

    def begin(self) -> None:
        """Forget the gradient of the last step, where it lies outside of the vector's."""

    def find_gradient(self, batch: Any) -> Tensor:
        """Add the gradient of a whole prepared batch; return its mean loss, shape ()."""
        return self._trainer.find_gradient(batch)

    def add_gradient(self, batch: Any, weight: float) -> Tensor:
        """Add the gradient of a prepared batch, which counts so much; return its loss as it counts."""
        return self._trainer.add_gradient(batch, weight)

    def bend(self) -> None:
        """Change the gradient that was found."""

    def step(self, rate: float) -> None:
        """Have an optimiser change the weights; `rate` multiplies its learning rate."""
        self._trainer.use_optimizer(rate)

    def end(self) -> None:
        """Change the weights after the optimiser did."""


class Guided(Way):
    """All numbers are trained, with a pull towards other weights, or a shift after each step."""

    def __init__(self, trainer: "Trainer", guidance: Guidance) -> None:
        super().__init__(trainer)
        self._guidance = guidance
        self._trained: Ranges = ((0, trainer.vector.spec.trainable),)

    def bend(self) -> None:
        towards, pull, vector = self._guidance.towards, self._guidance.pull, self._trainer.vector
        if towards is None or not pull:
            return
        for begin, end in self._trained:
            away = vector.flat[begin:end] - towards[begin:end]
            vector.gradient[begin:end].add_(away, alpha=pull)

    def end(self) -> None:
        shift, flat = self._guidance.shift, self._trainer.vector.flat
        if shift is not None:
            for begin, end in self._trained:
                flat[begin:end].add_(shift[begin:end])


class Partial(Guided):
    """Some layers are trained. Gradients of the others' weights are not even computed.

    Statistics of the others' batch norms move in each forward pass, and are put back.

    Raises:
        WeightsError: there are no such layers, or they cannot have a loss of their own.
    """

    def __init__(self, trainer: "Trainer", guidance: Guidance, span: tuple[int, int]) -> None:
        super().__init__(trainer, guidance)
        first, last = self._span = span
        chain, spec = trainer.chain, trainer.vector.spec
        if not 0 <= first < last <= len(chain):
            raise WeightsError(
                f"there are no layers {first} to {last}: the net has {len(chain)}", chain.notice
            )
        ranges = chain.ranges(first, last)
        self._trained = pieces.part(ranges, 0, spec.trainable)
        offsets = {entry.name: entry.offset for entry in spec.entries}
        self._frozen = [
            parameter
            for name, parameter in trainer.net.named_parameters()
            if parameter.requires_grad and not pieces.part(ranges, offsets[name], offsets[name] + 1)
        ]
        buffers = dict(trainer.net.named_buffers())
        self._still: Ranges = tuple(
            (one.offset, one.offset + one.count)
            for one in spec.entries
            if one.name in buffers and one.count and not pieces.part(ranges, one.offset, one.offset + 1)
        )
        self._head = trainer.blocks.head(span) if guidance.local else None
        self._net = Standin(trainer.net, self._compute) if guidance.local else trainer.net

    @contextmanager
    def entered(self) -> Iterator[None]:
        vector = self._trainer.vector
        kept = pieces.take(vector.flat, self._still).clone()
        for parameter in self._frozen:
            parameter.requires_grad_(False)
        try:
            with plainly(self._trainer.net):  # it was compiled for all weights
                yield
        finally:
            for parameter in self._frozen:
                parameter.requires_grad_(True)
            vector.settle()
            pieces.put(vector.flat, self._still, kept)

    def begin(self) -> None:
        if self._head is not None:
            self._head.optimizer.zero_grad()

    def find_gradient(self, batch: Any) -> Tensor:
        return self._trainer.add_gradient(batch, 1.0, self._net)

    def add_gradient(self, batch: Any, weight: float) -> Tensor:
        return self._trainer.add_gradient(batch, weight, self._net)

    def step(self, rate: float) -> None:
        self._trainer.blocks.step(self._trained, rate)
        if self._head is not None:
            self._head.step(rate, self._trainer.clip)

    def _compute(self, numbers: Tensor) -> Tensor:
        """Judge what leaves the last of the layers; torch remembers nothing of those below, which rest."""
        numbers = self._trainer.chain.run(numbers, 0, self._span[1])
        return numbers if self._head is None else self._head.module(numbers)


def found(guide: Guide, find: Callable[[Ref], Tensor]) -> Guidance:
    """Find the weights of a guide.

    Raises:
        WeightsError: some are gone.
    """
    towards = find(guide.towards) if guide.towards is not None and guide.pull else None
    shift = None if guide.shift is None else find(guide.shift)
    return Guidance(guide.layers, guide.local, towards, guide.pull, shift)


def way_of(trainer: "Trainer", guidance: Guidance | None) -> Way:
    """Return the way to take steps.

    Raises:
        WeightsError: it cannot be taken here.
    """
    if guidance is None:
        return Way(trainer)
    if not trainer.group.is_alone:
        raise WeightsError(
            "several devices together take only steps by the task's own loss",
            "name one device as `device` under [training]",
        )
    if guidance.layers is None:
        return Guided(trainer, guidance)
    return Partial(trainer, guidance, guidance.layers)
