"""A script's model as a vector, without a change that the script could notice."""

from collections.abc import Callable, Mapping
from functools import partial

import torch
from torch import Tensor, nn
from torch.utils.dlpack import from_dlpack

from p2ptrain.trainer.weights.vector import Vector

ALIGNMENT = 64
"""In bytes, as torch allocates. Matrix products may round differently at other addresses."""


class ScriptVector(Vector):
    """Each tensor keeps a storage of its own: libraries that save a model drop tensors that share one.

    That storage is the vector's memory where type and layout allow it. The other tensors are copied in or out
    by `settle`, which must therefore be called both before and after the vector is used.
    """

    dtypes = (torch.float32, torch.bfloat16, torch.float16)
    shares_statistics = False

    def __init__(self, net: nn.Module, *, with_frozen: bool = False) -> None:
        super().__init__(net, gradients=False, with_frozen=with_frozen, is_foreign=True)
        self._share_parameters(net)

    def _bind_parameter(self, parameter: nn.Parameter, view: Tensor) -> None:
        """Leave it its own storage; see `_share_parameters`."""

    def _share_parameters(self, net: nn.Module) -> None:
        self._places = list[tuple[Callable[[], Tensor], Tensor]]()
        modules, parameters = dict(net.named_modules()), dict(net.named_parameters())
        for entry, view in self.views(self.flat):
            if entry.name not in parameters:
                continue
            tensor, (owner, _, name) = parameters[entry.name], entry.name.rpartition(".")
            self._places.append((partial(getattr, modules[owner], name), view))
            is_alike = (tensor.dtype, tensor.device, tensor.stride()) == (
                view.dtype,
                view.device,
                view.stride(),
            )
            can_share = view.device.type in ("cpu", "cuda") and view.data_ptr() % ALIGNMENT == 0
            if type(tensor) is nn.Parameter and is_alike and can_share:
                tensor.data = from_dlpack(view)
        self._version = self.flat._version

    def settle(self) -> bool:
        """Copy to the model if the vector was written since the last call, and otherwise from it."""
        is_written = self.flat._version != self._version
        for find, view in self._places:
            if (tensor := find().data).data_ptr() != view.data_ptr():
                tensor.copy_(view) if is_written else view.copy_(tensor)
        self.spread() if is_written else self._gather()
        self._version, self.writes = self.flat._version, self.writes + is_written
        return False

    def load(self, values: Tensor, extras: Mapping[str, Tensor] | None = None) -> None:
        self.flat.copy_(values)
        if extras is not None:
            self.extras.load(extras)
        self._version = -1
        self.settle()

    def release(self) -> None:
        for find, view in self._places:
            if (tensor := find()).data_ptr() == view.data_ptr():
                tensor.data = tensor.data.clone()
        self._places, self._mirrors = [], []
