"""Compiles a language model's repeated layers, or recomputes their activations to save memory.

One compiled layer serves all, so compiling takes as long for a deep model as for a shallow one. Only training
steps are affected: evaluation, sampling and tracing see the plain model, and never wait for the compiler.
"""

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cached_property, partial
from importlib.util import find_spec
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from p2ptrain.system.installation import extra_hint
from p2ptrain.trainer.interruption import Interrupted, interruptible
from p2ptrain.trainer.job_object import ending_children_at_exit

TRITON_CAPABILITY = (7, 0)
"""The oldest NVIDIA GPUs for which torch compiles."""

_OPTIONS = {
    "fallback_random": True,  # the same dropout as uncompiled, or the two could not be compared
    "triton.descriptive_names": False,  # they become file names, and Windows limits a path to 260 characters
}


def decoder_layers(net: nn.Module) -> list[nn.Module]:
    """Return the modules whose classes a model names in `_no_split_modules`, as in transformers."""
    if not any(isinstance(module, nn.Embedding) for module in net.modules()):
        return []
    names = getattr(net, "_no_split_modules", None) or ()
    return [module for module in net.modules() if type(module).__name__ in names]


def compiling_obstacle(device: torch.device) -> str:
    """Return why nothing can be compiled for a device, if that is known beforehand."""
    if device.type != "cuda":  # few users of Windows have Microsoft's C++ compiler
        is_missing = sys.platform == "win32" and not shutil.which(os.environ.get("CXX", "cl"))
        return "no C++ compiler was found" * is_missing
    if torch.cuda.get_device_capability(device) < TRITON_CAPABILITY and torch.version.hip is None:
        return "Triton does not support this GPU"
    return "" if find_spec("triton") else f"Triton is missing; {extra_hint('gpu')}"


@contextmanager
def _running_compiler() -> Iterator[None]:
    """Surround work that starts compilers. Neither it nor they may outlast a stop."""
    with ending_children_at_exit(), interruptible():
        yield


class Decoder:
    """How the layers run in a training step. `layers` is empty unless the model is a language model.

    Attributes:
        is_warm: whether the next pass can do without the compiler.
    """

    def __init__(self, net: nn.Module) -> None:
        self.layers = decoder_layers(net)
        self.is_compiled = self.recomputes = self.is_warm = False

    @cached_property
    def _compiled(self) -> list[Callable[..., Any]]:
        return [torch.compile(layer._call_impl, options=dict(_OPTIONS)) for layer in self.layers]

    @contextmanager
    def applied(self, *, compiles: bool = True, recomputes: bool = False) -> Iterator[None]:
        """Surround a forward and backward pass. The one that runs the compiler may raise `Interrupted`."""
        compiles = compiles and self.is_compiled
        recomputes = recomputes or self.recomputes
        layers = self.layers if compiles or recomputes else []
        try:
            with _running_compiler() if compiles and not self.is_warm else nullcontext():
                for at, layer in enumerate(layers):
                    call = self._compiled[at] if compiles else layer._call_impl
                    layer._compiled_call_impl = (
                        partial(checkpoint, call, use_reentrant=False) if recomputes else call
                    )
                yield
            self.is_warm |= compiles
        except Interrupted:
            self.is_compiled = False
            raise
        finally:
            for layer in layers:
                layer._compiled_call_impl = None
