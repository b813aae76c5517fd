"""CUDA side streams and CUDA graphs, following torch's documentation."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from p2ptrain.trainer.training.precision import map_tensors, tensors_in

WARM_UP = 3
"""Warm-up runs before capture. Torch requires them on a separate stream."""

FindGradient = Callable[[Any], Tensor]
"""Accumulates a prepared batch's gradient and returns its mean loss as a scalar."""


class SideStream:
    """Lets another thread use the GPU without blocking training. Does nothing on other devices."""

    def __init__(self, device: torch.device) -> None:
        self._stream: torch.cuda.Stream | None = None
        if device.type == "cuda":
            self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]

    def now(self) -> torch.cuda.Event | None:
        """Record an event that completes with the work queued so far."""
        return None if self._stream is None else torch.cuda.current_stream(self._stream.device).record_event()

    def hand_over(self, tensor: Tensor) -> Tensor:
        """Hand a tensor to the training stream, keeping its memory until both streams are done."""
        if tensor.device.type == "cuda":
            tensor.record_stream(torch.cuda.default_stream(tensor.device))
        return tensor

    @contextmanager
    def after(self, event: torch.cuda.Event | None) -> Iterator[None]:
        """Run a block on this stream after `event`, from any thread, and synchronise on exit."""
        if self._stream is None or event is None:
            yield
            return
        with torch.cuda.stream(self._stream):
            self._stream.wait_event(event)
            yield
            self._stream.synchronize()


class CapturedGradient:
    """A gradient computation as one CUDA graph. In small models, launching kernels is the bottleneck.

    Raises:
        RuntimeError: it cannot be captured because it synchronises with the GPU.
    """

    def __init__(self, find: FindGradient, batch: Any) -> None:
        self._find = find
        self._batch = map_tensors(batch, torch.clone)
        self._shapes = _shapes(batch)
        stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            for _ in range(WARM_UP):
                find(self._batch)
            _check_no_sync(find, self._batch)
        torch.cuda.current_stream().wait_stream(stream)
        self._graph = torch.cuda.CUDAGraph()
        # Another thread may be prefetching batches, which must not abort the capture.
        with torch.cuda.graph(self._graph, capture_error_mode="thread_local"):
            self._loss = find(self._batch)

    def __call__(self, batch: Any) -> Tensor:
        """Replay the graph, or run eagerly if the batch has a different shape."""
        if _shapes(batch) != self._shapes:
            return self._find(batch)
        for ours, theirs in zip(tensors_in(self._batch), tensors_in(batch), strict=True):
            ours.copy_(theirs)
        self._graph.replay()
        return self._loss.clone()


def _check_no_sync(find: FindGradient, batch: Any) -> None:
    """Raise RuntimeError on a synchronisation such as `.item()`.

    It would abort a capture and leave torch's random generator unusable.
    """
    torch.cuda.set_sync_debug_mode("error")
    try:
        find(batch)
    finally:
        torch.cuda.set_sync_debug_mode("default")


def _shapes(batch: Any) -> list[tuple[torch.Size, torch.dtype]]:
    return [(tensor.shape, tensor.dtype) for tensor in tensors_in(batch)]
