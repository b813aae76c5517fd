"""A model's parameters and buffers as one flat vector, and operations on ranges of it."""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from math import prod
from typing import NamedTuple

import torch
from msgspec import Struct
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.types import Ranges
from p2ptrain.system.allocator import release_freed_memory
from p2ptrain.trainer.weights import disk, plain
from p2ptrain.trainer.weights.extras import Extras
from p2ptrain.trainer.weights.plain import Plain

EXTRA = "counter/"
"""Begins the names of the extras in a checkpoint."""

TAME_MAX = 1e12
"""A buffer that begins with a larger value is a mask or a marker, and no statistic."""

ROUNDING = 1e-6
"""What a mean of some dozen equal floats can be off by."""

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


class Mirror(NamedTuple):
    """A buffer that keeps its own memory, and is copied to and from its place in the vector.

    It may be resized in place, which would overwrite its neighbours there.

    is_wild: it is one of the extras, and its place holds zeros. So it does while the buffer has grown.
    """

    module: nn.Module
    name: str
    view: Tensor
    is_wild: bool

    @property
    def buffer(self) -> Tensor | None:
        """None while it has another shape than its place."""
        found = self.module._buffers[self.name]
        return found.data if found is not None and found.shape == self.view.shape else None


class Vector:
    """Turns a model's trained parameters and persistent float buffers into one flat tensor.

    Args:
        gradients: whether to flatten the gradients too.
        with_frozen: whether to include frozen parameters, and so to exchange and save them.
        is_foreign: whether the model is a user's, which may change anything. Of a built-in model, only the
            counters of batch norm change outside the vector, and those are saved but not sent.
        allocate: returns the flat tensor for a count, if it is not to be on the model's device.

    Attributes:
        flat: float32 of shape (spec.count,), on the model's device.
        gradient: shape (spec.trainable,); autograd accumulates into it. Empty without `gradients`.
        extras: the rest of the `state_dict`.
        frozen: the excluded parameters, of any dtype.
        wild: the names of the float buffers that begin with infinities or the like, as masks do.
        writes: how often a `ScriptVector` has changed its model.
    """

    dtypes: tuple[torch.dtype, ...] = (torch.float32,)
    shares_statistics = True
    writes = 0
    _first_statistics: Tensor | None = None

    def __init__(
        self,
        net: nn.Module,
        *,
        gradients: bool = True,
        with_frozen: bool = False,
        is_foreign: bool = False,
        allocate: Callable[[int], Tensor] | None = None,
    ) -> None:
        self.frozen = {
            name: one for name, one in net.named_parameters() if not (one.requires_grad or with_frozen)
        }
        floats = _floats(net, self.frozen, self.dtypes)
        self.spec = _lay_out(floats)
        self.wild = [name for name, one in floats.items() if _is_wild(one)]
        self.is_foreign = is_foreign
        device = next(iter(floats.values())).device
        self.flat = allocate(self.spec.count) if allocate else torch.empty(self.spec.count, device=device)
        # The fragments written since the last step, as (count, number), and what they added to `_version`.
        self.patched: dict[tuple[int, int], int] = {}
        self._parameters: list[tuple[nn.Parameter, Tensor, int]] = []
        for entry, view in self.views(self.flat):
            view.zero_() if entry.name in self.wild else view.copy_(floats[entry.name].detach())
            if isinstance(tensor := floats[entry.name], nn.Parameter):
                self._bind_parameter(tensor, view)
            if view.nbytes > limits.MIB:  # or RAM would hold a large model twice
                release_freed_memory()
        self._bind_buffers(net, floats)
        self.begin()
        # Only now that the model has let go of its own tensors, or a GPU would hold three copies.
        self.gradient = torch.zeros(self.spec.trainable if gradients else 0, device=device)
        for entry in self.spec.entries:
            if entry.offset < len(self.gradient):
                floats[entry.name].grad = entry.view(self.gradient)

    def begin(self) -> None:
        """Take the model's present state as the one with which all members begin."""
        if self.is_foreign:
            self.extras.begin(self.flat.nbytes)
            self.note_statistics()

    def note_statistics(self) -> None:
        """Remember the float buffers, for `keep_constants`."""
        self._first_statistics = self.flat[self.spec.trainable :].to("cpu", copy=True)

    def _bind_buffers(self, net: nn.Module, floats: dict[str, Tensor]) -> None:
        entries = {id(floats[entry.name]): entry for entry in self.spec.entries}
        self._buffers: list[tuple[nn.Module, str, Tensor]] = []
        self._others: list[tuple[nn.Module, str, Tensor | None]] = []
        self._mirrors: list[Mirror] = []
        fixed, usual = set[str](), dict[str, tuple[int, ...]]()
        for prefix, module in net.named_modules():
            is_fixed = isinstance(module, _NormBase) or not self.is_foreign
            for short, buffer in list(module._buffers.items()):
                name, entry = f"{prefix}.{short}".removeprefix("."), entries.get(id(buffer))
                is_wild = entry is not None and entry.name in self.wild
                if entry is not None and is_fixed and self.shares_statistics and not is_wild:
                    module._buffers[short] = home = entry.view(self.flat)
                    self._buffers.append((module, short, home))
                elif short not in module._non_persistent_buffers_set:
                    self._others.append((module, short, buffer))
                    if entry is not None:
                        self._mirrors.append(Mirror(module, short, entry.view(self.flat), is_wild))
                if entry is not None and not is_wild:
                    fixed.add(name) if is_fixed else usual.update({name: entry.shape})
        # A quantised parameter keeps its scales elsewhere, and is never trained.
        watched = {name for name, one in self.frozen.items() if self.is_foreign and type(one) is nn.Parameter}
        self.extras = Extras(net, watched, fixed, usual)

    def _bind_parameter(self, parameter: nn.Parameter, view: Tensor) -> None:
        parameter.data = view
        self._parameters.append((parameter, view, view.data_ptr()))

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
        self._parameters, self._buffers, self._mirrors = [], [], []

    def load(self, values: Tensor, extras: Mapping[str, Tensor] | None = None) -> None:
        """Load values of shape (spec.count,) from any device. Without `extras`, the model keeps its own."""
        self.settle()
        disk.copy(self.flat, values)
        if extras is not None:
            self.extras.load(extras)
        self.spread()

    def carried(self) -> Plain | None:
        """Return a copy of the extras that go with the local weights; None if the model's blobs have none."""
        return plain.copied(self.extras.changed()) if self.extras.bytes_max else None

    def state(self, device: torch.device | None = None, *, copies: bool = True) -> dict[str, Tensor]:
        """Return the weights and the extras that have changed, on `device` if given."""
        self.settle()
        tensors = {"weights": self.flat} | {EXTRA + key: one for key, one in self.extras.changed().items()}
        return {name: one.to(device or one.device, copy=copies) for name, one in tensors.items()}

    def restore(self, tensors: Mapping[str, Tensor]) -> None:
        """Load what `state` returned, ignoring other keys."""
        self.load(tensors["weights"], extras_in(tensors))

    def with_wild(self) -> Tensor:
        """Return the vector with the wild buffers in their places. `load` takes them from there."""
        if not self.wild:
            return self.flat
        whole = self.flat.clone()
        for mirror in self._mirrors:
            if mirror.is_wild and (buffer := mirror.buffer) is not None:
                whole[int(mirror.view.storage_offset()) :][: buffer.numel()] = buffer.reshape(-1)
        return whole

    def keep_constants(self, mixed: Tensor, ranges: Ranges) -> None:
        """Undo the rounding in a mean of these ranges where a buffer is constant: it may be an index."""
        trainable = self.spec.trainable
        if self._first_statistics is None or not (fixed := clip_ranges(ranges, trainable, self.spec.count)):
            return
        shifted = tuple((begin - trainable, end - trainable) for begin, end in fixed)
        first = take_ranges(self._first_statistics, shifted).to(mixed.device)
        values = mixed[-len(first) :]
        values.copy_(torch.where(torch.isclose(values, first, rtol=ROUNDING, atol=0), first, values))

    def spread(self) -> None:
        """Bring the vector to the buffers that have their own memory. Call it after writing to `flat`."""
        for mirror in self._mirrors:
            if (buffer := mirror.buffer) is not None and (not mirror.is_wild or mirror.view.any()):
                buffer.copy_(mirror.view)
        for mirror in self._mirrors:
            if mirror.is_wild:
                mirror.view.data.zero_()

    def _gather(self) -> None:
        for mirror in self._mirrors:
            if not mirror.is_wild:
                mirror.view.zero_() if (buffer := mirror.buffer) is None else mirror.view.copy_(buffer)

    def settle(self) -> bool:
        """Copy in what the model has changed outside the vector, and return whether it has replaced tensors.

        That happens with `weight.data = …`, `self.count = self.count + 1`, or an LSTM that flattens its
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
                home.copy_(buffer.detach())
                module._buffers[name] = home
                replaced = True
        if any(module._buffers[name] is not last for module, name, last in self._others):
            self._others = [(module, name, module._buffers[name]) for module, name, _ in self._others]
            replaced = True
        self._gather()
        return replaced


def extras_in(tensors: Mapping[str, Tensor]) -> Plain:
    """Return the extras among the tensors of `Vector.state`."""
    return {name.removeprefix(EXTRA): tensors[name] for name in tensors if name.startswith(EXTRA)}


def _floats(
    net: nn.Module, frozen: Mapping[str, Tensor], dtypes: tuple[torch.dtype, ...]
) -> dict[str, Tensor]:
    """Return the tensors of the vector in their order. Tied tensors use their first name."""
    for name, tensor in [*net.named_parameters(), *net.named_buffers()]:
        if is_lazy(tensor):
            raise ManifestError(
                f"`{name}` of the model has no shape yet", "run an example through the model when building it"
            )
    ordered = sorted(net.named_parameters(), key=lambda named: not named[1].requires_grad)
    floats: dict[str, Tensor] = {name: one for name, one in ordered if name not in frozen}
    if not any(parameter.requires_grad for parameter in floats.values()):
        raise ManifestError("the model has no parameters to train")
    for name, tensor in floats.items():
        if tensor.dtype not in dtypes or tensor.layout != torch.strided:
            kind = tensor.dtype if tensor.layout == torch.strided else "sparse"
            hint = "keep it as float32, and use `torch.view_as_complex` in `forward`"
            usual = (
                "build the model in dense float32, which peers exchange; only frozen parameters may differ"
            )
            raise ManifestError(f"`{name}` of the model is {kind}", hint if tensor.is_complex() else usual)
    persistent = net.state_dict(keep_vars=True)
    shared = (torch.float32,) if frozen else dtypes  # other floats belong to the base
    return floats | {
        name: one
        for name, one in net.named_buffers()
        if name in persistent and one.dtype in shared and one.layout == torch.strided and not one.is_nested
    }


def _is_wild(tensor: Tensor) -> bool:
    if isinstance(tensor, nn.Parameter) or tensor.is_meta or not tensor.numel():
        return False
    return not float(tensor.detach().abs().max()) < min(TAME_MAX, torch.finfo(tensor.dtype).max)


def _lay_out(floats: dict[str, Tensor]) -> VectorSpec:
    entries: list[TensorSpec] = []
    count = trainable = 0
    for name, tensor in floats.items():
        entries.append(TensorSpec(name, tuple(tensor.shape), count))
        count += tensor.numel()
        trainable += tensor.numel() if tensor.requires_grad else 0
    return VectorSpec(tuple(entries), trainable, count)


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
    return plain.bytes_of(tensor.detach().cpu()).numpy().data


def _too_many() -> WeightsError:
    return WeightsError(f"more than {limits.RANGES_MAX} ranges of weights")
