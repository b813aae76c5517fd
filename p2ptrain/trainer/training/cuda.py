"""Loss and gradient of a batch as one CUDA graph: for small nets, launching kernels takes longer than they.

Written by torch's documentation of CUDA graphs; see docs/LOG.md for whether it was tried on a GPU.

Work beside training: another thread uses the device, and training does not wait for it.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from p2ptrain.trainer.training.precision import over_tensors


class Aside:
    """The place beside training. On a GPU it is a stream of its own; elsewhere there is nothing to do."""

    def __init__(self, device: torch.device) -> None:
        self._stream: torch.cuda.Stream | None = None
        if device.type == "cuda":
            self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]

    def now(self) -> torch.cuda.Event | None:
        """Return the moment when all that was asked of the device so far will be done."""
        return None if self._stream is None else torch.cuda.current_stream(self._stream.device).record_event()

    def give(self, tensor: Tensor) -> Tensor:
        """Let training use a tensor that was made beside it: its memory stays taken until both are done."""
        if tensor.device.type == "cuda":
            tensor.record_stream(torch.cuda.default_stream(tensor.device))
        return tensor

    @contextmanager
    def after(self, moment: torch.cuda.Event | None) -> Iterator[None]:
        """Compute with what stands at that moment, in any thread; all is done when this ends."""
        if self._stream is None or moment is None:
            yield
            return
        with torch.cuda.stream(self._stream):
            self._stream.wait_event(moment)
            yield
            self._stream.synchronize()


WARM_UP = 3
"""Runs before capturing, on a stream of their own, as torch wants it."""

FindGradient = Callable[[Any], Tensor]
"""Adds the gradient of a prepared batch to the net's; returns the mean loss, shape ()."""


class CapturedGradient:
    """Does what `find` did with its first batch, with the numbers of any batch of the same shape.

    Raises:
        RuntimeError: it cannot be captured: it waits for the GPU, or looks at numbers there.
    """

    def __init__(self, find: FindGradient, batch: Any) -> None:
        self._find = find
        self._batch = over_tensors(batch, torch.clone)
        self._shapes = _shapes(batch)
        stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            for _ in range(WARM_UP):
                find(self._batch)
            _find_without_waiting(find, self._batch)
        torch.cuda.current_stream().wait_stream(stream)
        self._graph = torch.cuda.CUDAGraph()
        # Meanwhile another thread may bring batches: that is no fault of this one.
        with torch.cuda.graph(self._graph, capture_error_mode="thread_local"):
            self._loss = find(self._batch)

    def __call__(self, batch: Any) -> Tensor:
        """Find the gradient of a batch; another shape than usual takes the slow way."""
        if _shapes(batch) != self._shapes:
            return self._find(batch)
        for ours, theirs in zip(_tensors(self._batch), _tensors(batch), strict=True):
            ours.copy_(theirs)
        self._graph.replay()
        return self._loss.clone()


def _find_without_waiting(find: FindGradient, batch: Any) -> None:
    """Demand that nothing waits for the GPU, as `.item()` does.

    A capture would fail there, and leave torch's random numbers unusable.

    Raises:
        RuntimeError: something does.
    """
    torch.cuda.set_sync_debug_mode("error")
    try:
        find(batch)
    finally:
        torch.cuda.set_sync_debug_mode("default")


def _tensors(batch: Any) -> list[Tensor]:
    found: list[Tensor] = []

    def keep(tensor: Tensor) -> Tensor:
        found.append(tensor)
        return tensor

    over_tensors(batch, keep)
    return found


def _shapes(batch: Any) -> list[tuple[torch.Size, torch.dtype]]:
    return [(tensor.shape, tensor.dtype) for tensor in _tensors(batch)]
