"""A model's parameters and buffers as one flat vector, and operations on ranges of it."""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from math import prod

import torch
from msgspec import Struct
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.types import Ranges
from p2ptrain.trainer.weights import disk

DIGITS_MAX = 12
"""Enough digits for any vector, and few enough to parse safely."""

TEXT_BYTES_MAX = limits.RANGES_MAX * (2 * DIGITS_MAX + 2)

_RANGE = re.compile(rb"([0-9]{1,%d})-([0-9]{1,%d})" % (DIGITS_MAX, DIGITS_MAX))


class TensorSpec(Struct, frozen=True):
    """One of a model's tensors and its offset in the vector."""

    name: str
    shape: tuple[int, ...]
    offset: int

    @property
    def count(self) -> int:
        return prod(self.shape)

    def view(self, flat: Tensor) -> Tensor:
        return flat[self.offset : self.offset + self.count].view(self.shape)


class VectorSpec(Struct, frozen=True):
    """The layout of `count` float32 values: `trainable` parameters first, then frozen ones, then buffers."""

    entries: tuple[TensorSpec, ...]
    trainable: int
    count: int


class Vector:
    """Turns a model's parameters and persistent float buffers into views of one flat tensor.

    Integer buffers are local counters. They stay outside and are never averaged.

    Args:
        gradients: whether to flatten the gradients too.
        with_frozen: whether to include frozen parameters, and so to exchange and save them.
        allocate: returns the flat tensor for a count, if it is not to be on the model's device.

    Attributes:
        flat: float32 of shape (spec.count,), on the model's device.
        gradient: shape (spec.trainable,); autograd accumulates into it. Empty without `gradients`.
        counters: the persistent buffers that are not float32.
        frozen: the excluded parameters, of any dtype.
        writes: how often a `ScriptVector` has changed its model.
    """

    dtypes: tuple[torch.dtype, ...] = (torch.float32,)
    writes = 0

    def __init__(
        self,
        net: nn.Module,
        *,
        gradients: bool = True,
        with_frozen: bool = False,
        allocate: Callable[[int], Tensor] | None = None,
    ) -> None:
        self.frozen = {
            name: one for name, one in net.named_parameters() if not (one.requires_grad or with_frozen)
        }
        floats, self.counters = _named_state(net, self.frozen, self.dtypes)
        self.spec = _lay_out(floats)
        device = next(iter(floats.values())).device
        self.flat = allocate(self.spec.count) if allocate else torch.empty(self.spec.count, device=device)
        # The fragments written since the last step, as (count, number), and what they added to `_version`.
        self.patched: dict[tuple[int, int], int] = {}
        self._bind(net, floats)
        # Only now that the model has let go of its own tensors, or a GPU would hold three copies.
        self.gradient = torch.zeros(self.spec.trainable if gradients else 0, device=device)
        for entry in self.spec.entries:
            if entry.offset < len(self.gradient):
                floats[entry.name].grad = entry.view(self.gradient)

    def _bind(self, net: nn.Module, floats: dict[str, Tensor]) -> None:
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
        self._buffers = [
            (module, name, homes[id(buffer)])
            for module in net.modules()
            for name, buffer in module._buffers.items()
            if id(buffer) in homes
        ]
        self.settle()

    @cached_property
    def is_mostly_frozen(self) -> bool:
        """Whether only adapters or a head are trained."""
        return sum(one.numel() for one in self.frozen.values()) > self.spec.trainable

    def views(self, flat: Tensor) -> Iterator[tuple[TensorSpec, Tensor]]:
        """Split a vector of this spec into the model's tensors."""
        return ((entry, entry.view(flat)) for entry in self.spec.entries)

    def release(self) -> None:
        """Detach the model from the vector by giving it copies of its tensors."""
        self.settle()
        for parameter, _, _ in self._parameters:
            parameter.data = parameter.data.clone()
        for module, name, home in self._buffers:
            module._buffers[name] = home.clone()
        self._parameters, self._buffers = [], []

    def load(self, values: Tensor) -> None:
        """Load values of shape (spec.count,) from any device."""
        self.settle()
        disk.copy(self.flat, values)

    def state(self, device: torch.device | None = None, *, copies: bool = True) -> dict[str, Tensor]:
        """Return the weights and counters, on `device` if given."""
        self.settle()
        tensors = {"weights": self.flat} | {f"counter/{name}": one for name, one in self.counters.items()}
        return {name: one.to(device or one.device, copy=copies) for name, one in tensors.items()}

    def restore(self, tensors: Mapping[str, Tensor]) -> None:
        """Load what `state` returned, ignoring other keys."""
        self.load(tensors["weights"])
        for name, counter in self.counters.items():
            counter.copy_(tensors[f"counter/{name}"])

    def settle(self) -> bool:
        """Copy in any tensors that the model has replaced, and return whether there were any.

        This happens with `weight.data = …`, `self.count = self.count + 1`, or an LSTM that flattens its
        weights on a GPU. Call this between running the model and using the vector.
        """
        replaced = False
        for parameter, view, address in self._parameters:
            if parameter.data_ptr() != address:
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


def _named_state(
    net: nn.Module, frozen: Mapping[str, Tensor], dtypes: tuple[torch.dtype, ...]
) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return the float tensors in vector order, and the counters. Tied tensors use their first name."""
    persistent = net.state_dict(keep_vars=True)
    parameters = sorted(net.named_parameters(), key=lambda named: not named[1].requires_grad)
    buffers = [(name, buffer) for name, buffer in net.named_buffers() if name in persistent]
    of_base = {one.dtype for one in frozen.values()} | ({torch.bfloat16, torch.float16} if frozen else set())
    of_base -= {torch.float32}
    counters = {name: one for name, one in buffers if not _is_fractional(one) or one.dtype in of_base}
    floats = {
        name: one for name, one in [*parameters, *buffers] if name not in frozen and name not in counters
    }
    if not any(parameter.requires_grad for _, parameter in parameters):
        raise ManifestError("the model has no parameters to train")
    for name, tensor in floats.items():
        if is_lazy(tensor):
            raise ManifestError(
                f"`{name}` of the model has no shape yet", "run an example through the model when building it"
            )
        if tensor.dtype not in dtypes:
            raise ManifestError(
                f"`{name}` of the model is {tensor.dtype}",
                "build the model in float32, which peers exchange; only frozen parameters may differ",
            )
    return floats, counters


def _lay_out(floats: dict[str, Tensor]) -> VectorSpec:
    entries: list[TensorSpec] = []
    count = trainable = 0
    for name, tensor in floats.items():
        entries.append(TensorSpec(name, tuple(tensor.shape), count))
        count += tensor.numel()
        trainable += tensor.numel() if tensor.requires_grad else 0
    return VectorSpec(tuple(entries), trainable, count)


def _is_fractional(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def format_ranges(ranges: Ranges) -> str:
    """Format ranges for a header: `0-5,9-12`."""
    return ",".join(f"{begin}-{end}" for begin, end in ranges)


def parse_ranges(text: bytes) -> Ranges:
    """Parse untrusted ranges. Raises WeightsError if they are malformed or too many."""
    words = text.split(b",", limits.RANGES_MAX)
    if len(words) > limits.RANGES_MAX:
        raise _too_many()
    found = [_RANGE.fullmatch(word) for word in words]
    ranges = tuple((int(one[1]), int(one[2])) for one in found if one is not None)
    if len(ranges) < len(words):
        raise WeightsError("partial weights with malformed ranges")
    return ranges


def check_ranges(ranges: Ranges, count: int) -> None:
    """Raise WeightsError unless the ranges are sorted, disjoint, non-empty and within `count`."""
    if len(ranges) > limits.RANGES_MAX:
        raise _too_many()
    last = 0
    for begin, end in ranges:
        if not last <= begin < end <= count:
            raise WeightsError(f"invalid range {begin} to {end} of {count}, after one ending at {last}")
        last = end


def count_values(ranges: Ranges) -> int:
    return sum(end - begin for begin, end in ranges)


def clip_ranges(ranges: Ranges, begin: int, end: int) -> Ranges:
    """Intersect ranges with `begin:end`."""
    inside = ((max(begin, first), min(end, last)) for first, last in ranges)
    return tuple((first, last) for first, last in inside if first < last)


def take_ranges(vector: Tensor, ranges: Ranges) -> Tensor:
    """Concatenate the values in these ranges. At most one range gives a view."""
    if len(ranges) <= 1:
        begin, end = ranges[0] if ranges else (0, 0)
        return vector[begin:end]
    return torch.cat([vector[begin:end] for begin, end in ranges])


def put_ranges(vector: Tensor, ranges: Ranges, values: Tensor) -> None:
    """Write consecutive values into these ranges."""
    at = 0
    for begin, end in ranges:
        vector[begin:end].copy_(values[at : at + end - begin])
        at += end - begin


def overlay_ranges(vector: Tensor, ranges: Ranges, other: Tensor) -> Tensor:
    """Return `vector` with these ranges taken from `other`, or `other` itself if there are no ranges."""
    if not ranges:
        return other
    whole = vector.clone()
    for begin, end in ranges:
        whole[begin:end] = other[begin:end]
    return whole


def raw_bytes(tensor: Tensor) -> memoryview:
    """Return a tensor's bytes in row-major order, copying only if necessary."""
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data


def _too_many() -> WeightsError:
    return WeightsError(f"more than {limits.RANGES_MAX} ranges of weights")
