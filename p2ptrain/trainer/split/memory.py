"""Estimates how much memory each layer needs in a stage, and how much a device has for them."""

from collections.abc import Mapping
from typing import NamedTuple

import psutil
import torch

from p2ptrain.protocol.limits import MIB
from p2ptrain.system import machine
from p2ptrain.trainer.layers import LayerChain
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.room import Room
from p2ptrain.trainer.training.memory import free_bytes
from p2ptrain.trainer.training.micro_batches import EXAMPLES_MIN
from p2ptrain.trainer.weights.vector import TensorSpec, clip_ranges

SLACK_BYTES = 128 * MIB
"""For frames, chunks of files, code that is loaded later and gaps between tensors (measured on a CPU)."""


class LayerMemory(NamedTuple):
    """In bytes.

    state: weights, gradient and the optimiser's state.
    outputs: what the micro-batches in flight keep if activations are computed twice.
    activations: what they keep besides if not.
    working: needed only while this layer runs.
    """

    state: int
    outputs: int
    activations: int
    working: int


def layer_memory(
    chain: LayerChain, copies: Mapping[TensorSpec, int], examples: int, in_flight: int
) -> list[LayerMemory]:
    """`copies` says how often each tensor is in memory. `examples` is the size of a micro-batch."""
    found = []
    for at, layer in enumerate(chain.counted):
        own = [one for one in copies if clip_ranges(layer.ranges, one.offset, one.offset + 1)]
        measured = (4 * chain.shapes[at].numel(), chain.saved_bytes[at]) if chain.shapes else (0, 0)
        output, saved = (one * examples // EXAMPLES_MIN for one in measured)
        waiting = in_flight * (at + 1 < len(chain))  # the last layer gets its gradient at once
        # A loss holds three more tensors like the output, and a gradient exists twice until it is added up.
        working = saved + 4 * output + 4 * max((one.count for one in own), default=0)
        state = sum(4 * one.count * copies[one] for one in own)
        found.append(LayerMemory(state, waiting * output, waiting * saved, working))
    return found


def room_bytes(device: torch.device, setup: Setup, layers: list[LayerMemory]) -> int:
    """Return what is left for a stage's layers, while none is held. It is at least 1."""
    free = Room.of(device, setup).memory_bytes
    if device.type == "cuda":
        torch.cuda.empty_cache()
        free = int(free_bytes(device))
    elif device.type == "cpu":
        free = min(free - psutil.Process().memory_info().rss, machine.memory().available)
    return max(1, free - SLACK_BYTES - max(one.working for one in layers))
