"""Makes the processes of a DDP job one member. Rank 0 runs the daemon, and the others do as it says."""

import time
from collections.abc import Callable
from datetime import timedelta
from itertools import count
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from p2ptrain.protocol.errors import ConfigError

MEET_S = 30.0
PATIENCE = timedelta(days=30)
"""The other ranks wait while rank 0 waits for the swarm. If it dies, its sockets close."""

_meetings = count()


def count_ranks() -> int:
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1


class Ranks:
    """Raises ConfigError unless every rank creates one."""

    def __init__(self, net: nn.Module) -> None:
        self._net, self.is_first = net, dist.get_rank() == 0
        store, key = dist.distributed_c10d._get_default_store(), f"p2ptrain/{next(_meetings)}"
        deadline, arrived = time.monotonic() + MEET_S, store.add(key, 1)
        while arrived < count_ranks():  # a collective would hang, or pair up with one of DDP's
            if time.monotonic() > deadline:
                raise ConfigError(
                    f"only {arrived} of {count_ranks()} ranks called `attach`, so they would drift apart",
                    "call `attach`, `step` and `finish` on every rank",
                )
            time.sleep(0.01)
            arrived = store.add(key, 0)
        group = dist.new_group(backend="gloo", timeout=PATIENCE)
        assert isinstance(group, dist.ProcessGroup)  # every rank is in it
        self._group = group
        self._trained = {id(one) for one in net.parameters() if one.requires_grad}

    def broadcast(self, message: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return rank 0's message. With `weights`, its trained tensors follow, or with "all" every one."""
        box: list[Any] = [message]
        dist.broadcast_object_list(box, 0, self._group)
        if which := box[0].get("weights"):
            for one in (*self._net.parameters(), *self._net.buffers()):
                is_frozen = isinstance(one, nn.Parameter) and not (
                    one.requires_grad or id(one) in self._trained
                )
                if which == "all" or not is_frozen:
                    dist.broadcast((whole := one.data.contiguous()).view(-1).view(torch.uint8), 0)
                    one.data.copy_(whole) if not one.is_contiguous() else None
        return dict(box[0])

    def together(self, evaluate: Callable[[nn.Module], Any]) -> Callable[[nn.Module], Any]:
        """A framework's evaluation may gather from all ranks, so all must run it."""

        def announced(net: nn.Module) -> Any:
            self.broadcast({"weights": True, "evaluates": True})
            return evaluate(net)

        return announced
