"""A model whose weights are on disk, except for those that are being trained."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

from p2ptrain.protocol.types import Ranges
from p2ptrain.trainer.training.precision import map_tensors
from p2ptrain.trainer.weights import disk
from p2ptrain.trainer.weights.vector import TensorSpec, Vector, clip_ranges


class SplitVector(Vector):
    """`flat` is on disk. `gradient` is on the device, and covers only the tensors in `held`.

    Those are ahead of `flat` until `flush`.
    """

    def __init__(self, net: nn.Module, device: torch.device, folder: str) -> None:
        saved = net.state_dict(keep_vars=True)
        for name, one in [*net.named_parameters(), *net.named_buffers()]:
            is_frozen = isinstance(one, nn.Parameter) and not one.requires_grad
            if is_frozen or name not in saved or one.dtype != torch.float32:  # not in the vector
                one.data = one.data.to(device, copy=True)
        super().__init__(net, gradients=False, allocate=partial(disk.zeros, folder))
        named: dict[str, Tensor] = {**dict(net.named_parameters()), **dict(net.named_buffers())}
        self.tensors = {one: named[one.name] for one in self.spec.entries if one.name not in self.wild}
        for name in self.wild:
            named[name].data = named[name].data.to(device)
        self.held: dict[TensorSpec, Tensor] = {}
        self._device = device

    def hold(self, ranges: Ranges) -> None:
        """Bring the tensors in these ranges to the device, in place of the last ones."""
        self.flush()
        for entry, tensor in self.held.items():
            tensor.grad, tensor.data = None, entry.view(self.flat)
        self.held, self._parameters, self.gradient = {}, [], torch.empty(0)
        entries = [one for one in self.tensors if clip_ranges(ranges, one.offset, one.offset + 1)]
        counts = [one.count * (one.offset < self.spec.trainable) for one in entries]
        self.gradient = torch.zeros(sum(counts), device=self._device)
        for entry, gradient in zip(entries, torch.split(self.gradient, counts), strict=True):
            values = disk.copy(torch.empty(entry.shape, device=self._device), entry.view(self.flat))
            tensor = self.held[entry] = self.tensors[entry]
            tensor.data = values
            if isinstance(tensor, nn.Parameter):
                tensor.grad = gradient.view(entry.shape)
                self._parameters.append((tensor, values, values.data_ptr()))

    def flush(self) -> None:
        self.settle()
        for entry, tensor in self.held.items():
            disk.copy(entry.view(self.flat), tensor)

    def load(self, values: Tensor, extras: Mapping[str, Tensor] | None = None) -> None:
        super().load(values, extras)
        for entry, tensor in self.held.items():
            disk.copy(tensor.data, entry.view(values))

    @contextmanager
    def streaming(self, values: Tensor) -> Iterator[None]:
        """Let the whole model run with these weights, without gradients. Each tensor is read when needed."""
        with _Streaming({id(one): entry.view(values) for entry, one in self.tensors.items()}, self._device):
            yield
        disk.release()


@contextmanager
def parameters_on_disk(folder: str) -> Iterator[None]:
    """Build a model one tensor at a time. It draws the same weights as it would in memory."""
    arena = disk.Arena(folder)

    def move(_: nn.Module, __: str, parameter: nn.Parameter) -> None:
        if not (is_lazy(parameter) or parameter.is_meta):
            parameter.data = arena.copy_of(parameter)

    with register_module_parameter_registration_hook(move), _Releasing():
        yield


class _Releasing(TorchFunctionMode):
    def __torch_function__(self, func: Callable[..., Any], _: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor):
            disk.release()
        return result


class _Streaming(TorchFunctionMode):
    """Replaces the model's tensors wherever torch is given one. A loss may use one outside its module."""

    def __init__(self, sources: dict[int, Tensor], device: torch.device) -> None:
        self._sources, self._device = sources, device

    def __torch_function__(self, func: Callable[..., Any], _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") == "__get__" and id(args[0]) in self._sources:
            attribute = func(*args)
            if not isinstance(attribute, Tensor):
                return self._device if isinstance(attribute, torch.device) else attribute
        args, kwargs = map_tensors((args, kwargs or {}), self._read)
        return func(*args, **kwargs)

    def _read(self, tensor: Tensor) -> Tensor:
        if id(tensor) not in self._sources:
            return tensor
        disk.release()
        return self._sources[id(tensor)].to(self._device)
