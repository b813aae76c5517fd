"""Reads the hollow card's counters, and counts what operators would cost on a real one."""

import ctypes
import sys
from collections import Counter
from contextlib import contextmanager
from unittest import mock

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

IS_PLUGGED_IN = sys.platform == "linux" and hasattr(ctypes.CDLL(None), "hollow_kernels")

PRODUCTS = {"mm", "bmm", "addmm", "addmm_", "baddbmm", "add_product"}
SPARSE = {"gather", "scatter_", "embedding", "index_add_"}
"""These touch only a small part of their first argument."""


def counter(name):
    """`kernels`, `waits`, the bytes `used`, or those `taken` by other programs. Its `value` can be set."""
    return ctypes.c_long.in_dll(ctypes.CDLL(None), f"hollow_{name}")


def kernels_of(work):
    before = counter("kernels").value
    work()
    return counter("kernels").value - before


def _on_card(*values):
    return [one for one in tree_leaves(values) if isinstance(one, torch.Tensor) and one.is_cuda]


def _bytes_of(tensors):
    return sum(min(one.nbytes, one.untyped_storage().nbytes()) for one in tensors)


class Costs(TorchDispatchMode):
    """The operations of matrix products and attention, and the bytes that all other kernels move."""

    def __init__(self):
        super().__init__()
        self.flops = 0
        self.bytes = Counter()
        self.names = set()

    @classmethod
    def ignore_compile_internals(cls):
        return True  # or compiled code would run uncompiled

    def seconds(self, card):
        """At a card's peak rates, without its cache."""
        return self.flops / card.flops + self.bytes.total() / card.bytes_per_s

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        out = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__
        given = _on_card(args)
        self.names.add(name)
        if name in PRODUCTS and given:
            self.flops += 2 * given[-2].numel() * given[-1].shape[-1]
        elif "scaled_dot" in name:  # half of the square is masked
            self.flops += (5 if "backward" in name else 2) * args[0].numel() * args[0].shape[2]
        elif name in SPARSE:
            self.bytes[name] += 3 * _bytes_of(given[-1:] if name.endswith("_") else _on_card(out))
        elif not (func.is_view or name in ("_unsafe_view", "_reinterpret_tensor") or "empty" in name):
            self.bytes[name] += _bytes_of(given + _on_card(out))
        return out


@contextmanager
def counting():
    """Yield `Costs` that also see Triton's kernels. Each reads or writes all of its arguments once."""
    from torch._inductor.runtime.triton_heuristics import CachingAutotuner

    run = CachingAutotuner.run

    def counted(kernel, *args, **kwargs):
        twice = [one for name, one in zip(kernel.fn.arg_names, args, strict=False) if "in_out" in name]
        costs.bytes[kernel.fn.__name__] += _bytes_of(_on_card(args, twice))
        return run(kernel, *args, **kwargs)

    with mock.patch.object(CachingAutotuner, "run", counted), Costs() as costs:
        yield costs
