"""Gives each member other batches of the same data, and notices when they have the same ones after all."""

import hashlib
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset

from p2ptrain.trainer.loop.user_loop import logger
from p2ptrain.trainer.process.statements import BATCHES
from p2ptrain.trainer.seeds import derive_seed, start_of
from p2ptrain.trainer.weights.vector import Vector, raw_bytes

SHARDS_MANY = 16
"""A stream of this many files is read in another order. One of fewer is read from another place."""

SKIPPED_MAX = 100_000
"""Skipping takes as long as reading, so members start at most this many examples apart."""


def shard(loader: Any, slot: int, batches: int) -> None:
    """Change a `DataLoader`, or accelerate's, for this slot. `batches` is what a member reads, if known."""
    loader = getattr(loader, "base_dataloader", loader)
    if not slot or not isinstance(loader, DataLoader):
        return
    data: Any = loader.dataset
    if isinstance(data, IterableDataset):
        examples = batches * (loader.batch_size or 1) or SKIPPED_MAX + 1
        if getattr(data, "num_shards", 0) >= SHARDS_MANY and hasattr(data, "shuffle"):
            data = data.shuffle(seed=derive_seed("data", slot) % 2**32, buffer_size=1)
        elif not isinstance(data, _Stream):
            data = _Stream(data, slot, examples, loader.num_workers)
        vars(loader)["dataset"] = data
    else:
        owner: Any = loader
        while getattr(owner, "batch_sampler", None) is not None:
            owner = owner.batch_sampler
        if not isinstance(getattr(owner, "sampler", None), _Order | None):
            vars(owner)["sampler"] = _Order(owner.sampler, slot)
    loader._iterator = None  # persistent workers would keep the old order


class _Wrapper:
    def __init__(self, inner: Any, slot: int) -> None:
        self._inner, self._slot = inner, slot

    def __len__(self) -> int:
        return len(self._inner)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._inner, name)


class _Order(_Wrapper):
    """A sampler's order from another starting point, as in the built-in tasks. Neighbours stay together."""

    def __iter__(self) -> Iterator[Any]:
        order = iter(self._inner)
        skipped = (
            list(islice(order, start_of(self._slot, len(self)))) if hasattr(self._inner, "__len__") else []
        )
        yield from chain(order, skipped)


class _Stream(_Wrapper, IterableDataset[Any]):
    """A stream from behind what the members before this one read, and then its beginning."""

    def __init__(self, inner: Any, slot: int, examples: int, workers: int) -> None:
        super().__init__(inner, slot)
        self._is_capped, self._start = (
            examples > SKIPPED_MAX,
            slot * min(examples, SKIPPED_MAX) // (workers or 1),
        )

    def __iter__(self) -> Iterator[Any]:
        rest = iter(self._inner)
        if (length := sum(1 for _ in islice(rest, self._start + 1))) <= self._start:
            length = start_of(self._slot, length)
            self._start, self._is_capped, rest = length - 1, False, islice(self._inner, length, None)
        if self._is_capped:
            self._is_capped = False
            logger.warning(
                "p2ptrain: members read this stream only %d examples apart, and then repeat each other's "
                "batches; split it into %d files or more",
                *(SKIPPED_MAX, SHARDS_MANY),
            )
        yield from rest
        yield from islice(self._inner, length)


_watches: WeakKeyDictionary[nn.Module, BatchWatch] = WeakKeyDictionary()


def _on_forward(module: nn.Module, inputs: tuple[Any, ...]) -> None:
    """A plain function, because a script may copy or pickle its model with the hooks."""
    if not torch.compiler.is_compiling() and torch.is_grad_enabled() and module in _watches:
        _watches[module].add(inputs)


class BatchWatch:
    """Hashes the inputs of the first steps. A compiled model hides them, so its weights count."""

    def __init__(self, net: nn.Module, vector: Vector) -> None:
        self._vector, self._seen, self._digests = vector, list[bytes](), list[int]()
        layers = [
            one for one in net.modules() if not isinstance(one, torch.jit.ScriptModule) and one._parameters
        ]
        layers = [one for at, one in enumerate(layers) if at < BATCHES or isinstance(one, nn.Embedding)]
        _watches.update(dict.fromkeys(layers, self))
        self._layers, self._hooks = layers, [one.register_forward_pre_hook(_on_forward) for one in layers]

    def add(self, inputs: tuple[Any, ...]) -> None:
        """Later layers' floats differ between computers, but tokens do not."""
        for one in (one for one in inputs if type(one) is Tensor and one.layout == torch.strided):
            is_plain = not (one.is_nested or torch._C._functorch.is_functorch_wrapped_tensor(one))
            if is_plain and one.numel() and not (self._seen and one.is_floating_point()):
                self._seen.append(hashlib.sha256(raw_bytes(one)).digest())

    def on_step(self) -> tuple[int, ...]:
        """Return the digests after the last watched step, unless they tell nothing."""
        if len(self._digests) == BATCHES:
            return ()
        if not self._seen:
            self._vector.settle()
            self.add((self._vector.flat[:: len(self._vector.flat) // 4096 + 1],))
        self._digests.append(int.from_bytes(hashlib.sha256(b"".join(self._seen)).digest()[:6]))
        self._seen.clear()
        if len(self._digests) < BATCHES:
            return ()
        self.close()
        return tuple(self._digests) if len(set(self._digests)) > 1 else ()

    def close(self) -> None:
        for layer, hook in zip(self._layers, self._hooks, strict=True):
            _watches.pop(layer, None)
            hook.remove()
