"""A net's parameters and buffers as one flat tensor, so that mixing weights is arithmetic on vectors.

Some of the numbers of a flat vector, named by ranges: written, checked, taken out, put back.
"""

import re
from collections.abc import Iterator, Mapping
from functools import cached_property
from math import prod

import torch
from msgspec import Struct
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.types import Ranges

DIGITS_MAX = 12
"""More than any vector has, and few enough to be read without care."""

TEXT_BYTES_MAX = limits.RANGES_MAX * (2 * DIGITS_MAX + 2)

_RANGE = re.compile(rb"([0-9]{1,%d})-([0-9]{1,%d})" % (DIGITS_MAX, DIGITS_MAX))


def write(ranges: Ranges) -> str:
    """Write ranges as headers carry them: `0-5,9-12`."""
    return ",".join(f"{begin}-{end}" for begin, end in ranges)


def read(text: bytes) -> Ranges:
    """Read what a stranger wrote.

    Raises:
        WeightsError: these are no ranges, or too many.
    """
    words = text.split(b",", limits.RANGES_MAX)
    if len(words) > limits.RANGES_MAX:
        raise _too_many()
    found = [_RANGE.fullmatch(word) for word in words]
    ranges = tuple((int(one[1]), int(one[2])) for one in found if one is not None)
    if len(ranges) < len(words):
        raise WeightsError("pieces of weights without good ranges")
    return ranges


def check(ranges: Ranges, count: int) -> None:
    """Demand ranges that are sorted, disjoint, not empty and inside a vector of `count` numbers.

    Raises:
        WeightsError: they are not.
    """
    if len(ranges) > limits.RANGES_MAX:
        raise _too_many()
    last = 0
    for begin, end in ranges:
        if not last <= begin < end <= count:
            raise WeightsError(f"the numbers {begin} to {end} of {count} cannot be named after {last}")
        last = end


def size(ranges: Ranges) -> int:
    """Return how many numbers there are in ranges."""
    return sum(end - begin for begin, end in ranges)


def part(ranges: Ranges, begin: int, end: int) -> Ranges:
    """Return what of these ranges lies between two places."""
    inside = ((max(begin, first), min(end, last)) for first, last in ranges)
    return tuple((first, last) for first, last in inside if first < last)


def take(vector: Tensor, ranges: Ranges) -> Tensor:
    """Return these numbers in order: a view of the vector where they are one range or none."""
    if len(ranges) <= 1:
        begin, end = ranges[0] if ranges else (0, 0)
        return vector[begin:end]
    return torch.cat([vector[begin:end] for begin, end in ranges])


def put(vector: Tensor, ranges: Ranges, numbers: Tensor) -> None:
    """Put numbers into these places of a vector, in order."""
    for place, piece in pair(vector, ranges, numbers):
        place.copy_(piece)


def joined(vector: Tensor, ranges: Ranges, other: Tensor) -> Tensor:
    """Return a vector with these numbers from another one; without ranges all are from there."""
    if not ranges:
        return other
    whole = vector.clone()
    for begin, end in ranges:
        whole[begin:end] = other[begin:end]
    return whole


def pair(vector: Tensor, ranges: Ranges, numbers: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Return each range of a vector as a view, and those of the numbers that are for it."""
    at = 0
    for begin, end in ranges:
        yield vector[begin:end], numbers[at : at + end - begin]
        at += end - begin


def _too_many() -> WeightsError:
    return WeightsError(f"more than {limits.RANGES_MAX} ranges of weights")


class Entry(Struct, frozen=True):
    """One tensor of a net, and where it begins in the vector."""

    name: str
    shape: tuple[int, ...]
    offset: int

    @property
    def count(self) -> int:
        """How many numbers it has."""
        return prod(self.shape)


class Spec(Struct, frozen=True):
    """What a net's vector consists of: trained parameters first, then frozen ones, then buffers.

    trainable: how many of the numbers training changes.
    count: how many there are. All are float32.
    """

    entries: tuple[Entry, ...]
    trainable: int
    count: int


class Vector:
    """The flat tensor, and a net whose parameters and persistent float buffers are views into it.

    Integer buffers are counters of this peer: they stay outside and are never averaged.

    Args:
        net: its tensors move into the vector.
        gradients: whether their gradients move into one vector too.
        with_frozen: whether frozen parameters are in the vector, and so in every exchange and checkpoint.

    Attributes:
        flat: shape (spec.count,), float32, on the net's device.
        gradient: shape (spec.trainable,); autograd adds into it. Empty without `gradients`.
        counters: persistent buffers that are not float32, by name.
        frozen: the parameters that stay outside, of any dtype, by name.
    """

    def __init__(self, net: nn.Module, *, gradients: bool = True, with_frozen: bool = False) -> None:
        self.frozen = {
            name: one for name, one in net.named_parameters() if not (one.requires_grad or with_frozen)
        }
        floats, self.counters = _named_state(net, self.frozen)
        self.spec = _lay_out(floats)
        device = next(iter(floats.values())).device
        self.flat = torch.empty(self.spec.count, device=device)
        self.gradient = torch.zeros(self.spec.trainable if gradients else 0, device=device)
        self._parameters: list[tuple[nn.Parameter, Tensor, int]] = []
        homes = {id(counter): counter for counter in self.counters.values()}
        with torch.no_grad():
            for entry, view in self.views(self.flat):
                tensor = floats[entry.name]
                view.copy_(tensor)
                if not isinstance(tensor, nn.Parameter):
                    homes[id(tensor)] = view
                    continue
                tensor.data = view
                self._parameters.append((tensor, view, view.data_ptr()))
                if tensor.requires_grad and gradients:
                    end = entry.offset + entry.count
                    tensor.grad = self.gradient[entry.offset : end].view(entry.shape)
        self._buffers = [
            (module, name, homes[id(buffer)])
            for module in net.modules()
            for name, buffer in module._buffers.items()
            if id(buffer) in homes
        ]
        self.settle()

    @cached_property
    def is_mostly_frozen(self) -> bool:
        """Whether it holds only adapters, or a head."""
        return sum(one.numel() for one in self.frozen.values()) > self.spec.trainable

    def views(self, flat: Tensor) -> Iterator[tuple[Entry, Tensor]]:
        """Cut a vector of this spec into the net's tensors."""
        for entry in self.spec.entries:
            yield entry, flat[entry.offset : entry.offset + entry.count].view(entry.shape)

    def release(self, net: nn.Module) -> None:
        """Give the net tensors of its own again, with the same numbers; the vector is theirs no more."""
        self.settle()
        for parameter, _, _ in self._parameters:
            parameter.data = parameter.data.clone()
        for module, name, home in self._buffers:
            module._buffers[name] = home.clone()
        self._parameters, self._buffers = [], []

    def load(self, numbers: Tensor) -> None:
        """Make these the net's: shape (spec.count,), on any device."""
        self.settle()
        self.flat.copy_(numbers)

    def state(self, place: torch.device | None = None) -> dict[str, Tensor]:
        """Return copies of all that the net consists of, counters too: there, or where it is."""
        self.settle()
        tensors = {"weights": self.flat} | {f"counter/{name}": one for name, one in self.counters.items()}
        return {name: one.to(place or one.device, copy=True) for name, one in tensors.items()}

    def restore(self, tensors: Mapping[str, Tensor]) -> None:
        """Take over what `state` returned, among other things."""
        self.load(tensors["weights"])
        for name, counter in self.counters.items():
            counter.copy_(tensors[f"counter/{name}"])

    def settle(self) -> bool:
        """Take in what the net replaced by new tensors instead of writing into it; say whether there was any.

        Nets do that whose code says `weight.data = …` or `self.count = self.count + 1`, and on a GPU those
        that have an LSTM's weights put in a row. Whoever had the net compute calls this before the vector is
        used.
        """
        replaced = False
        for parameter, view, place in self._parameters:
            if parameter.data_ptr() != place:
                view.copy_(parameter.data)
                parameter.data = view
                replaced = True
        for module, name, home in self._buffers:
            buffer = module._buffers[name]
            if buffer is not home and buffer is not None:
                with torch.no_grad():
                    home.copy_(buffer)
                module._buffers[name] = home
                replaced = True
        return replaced


def _named_state(net: nn.Module, frozen: Mapping[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return floats in the order of the vector, and counters; a tensor with two names has its first."""
    persistent = net.state_dict(keep_vars=True)
    parameters = sorted(net.named_parameters(), key=lambda named: not named[1].requires_grad)
    buffers = [(name, buffer) for name, buffer in net.named_buffers() if name in persistent]
    of_base = {one.dtype for one in frozen.values()} - {torch.float32}
    counters = {name: one for name, one in buffers if not _is_fractional(one) or one.dtype in of_base}
    floats = {
        name: one for name, one in [*parameters, *buffers] if name not in frozen and name not in counters
    }
    if not any(parameter.requires_grad for _, parameter in parameters):
        raise ManifestError("the model has no parameters to train")
    for name, tensor in floats.items():
        if is_lazy(tensor):
            raise ManifestError(
                f"`{name}` of the model has no shape yet", "put an example through the net where it is built"
            )
        if tensor.dtype != torch.float32:
            raise ManifestError(
                f"`{name}` of the model is {tensor.dtype}",
                "build the model in float32: that is what peers share; only frozen parameters may differ",
            )
    return floats, counters


def _lay_out(floats: dict[str, Tensor]) -> Spec:
    entries: list[Entry] = []
    count = trainable = 0
    for name, tensor in floats.items():
        entries.append(Entry(name, tuple(tensor.shape), count))
        count += tensor.numel()
        trainable += tensor.numel() if tensor.requires_grad else 0
    return Spec(tuple(entries), trainable, count)


def _is_fractional(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()
