"""Lets a CPU without bf16 instructions round as a GPU does, at about the speed of float32."""

from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

PRODUCTS = ("mm", "bmm", "addmm", "baddbmm")


class EmulatedBf16(TorchDispatchMode):
    """Products and attention read bf16, sum in float32 and round their results, as tensor cores do."""

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = func.overloadpacket.__name__, dict(kwargs or {})
        if not ((name in PRODUCTS or "flash_attention" in name) and args[0].dtype == torch.bfloat16):
            return func(*args, **kwargs)
        out = kwargs.pop("out", None)
        args, kwargs = tree_map_only(torch.Tensor, torch.Tensor.float, (args, kwargs))
        result = func.overloadpacket(*args, **kwargs)
        if name in PRODUCTS:
            return result.bfloat16() if out is None else out.copy_(result)
        if "backward" in name:
            return tuple(one.bfloat16() for one in result)
        return result[0].bfloat16(), result[1]
