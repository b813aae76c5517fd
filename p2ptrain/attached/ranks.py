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
from p2ptrain.trainer.weights import extras, plain

MEET_S = 30.0
PATIENCE = timedelta(days=30)
"""The other ranks wait while rank 0 waits for the swarm. If it dies, its sockets close."""

_meetings = count()


def count_ranks() -> int:
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1


class Ranks:
    """Raises ConfigError unless every rank creates one. `changed` returns the extras to pass on."""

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
        self.changed: Callable[[], plain.Plain] = dict
        self._trained = {id(one) for one in net.parameters() if one.requires_grad}

    def broadcast(self, message: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return rank 0's message. With `weights`, what training changes follows; with "all", everything."""
        if message and message.get("weights"):  # buffers may have other shapes on the other ranks
            named = self._net.named_buffers(remove_duplicate=False)
            buffers = {key: one for name, whole in named for key, one in plain.packed(name, whole).items()}
            message = message | {"extras": plain.copied(buffers | self.changed())}
        box: list[Any] = [message]
        dist.broadcast_object_list(box, 0, self._group)
        if which := box[0].get("weights"):
            if not self.is_first:
                extras.put(self._net, plain.unpacked(box[0]["extras"]))
            for one in self._net.parameters():
                if which == "all" or one.requires_grad or id(one) in self._trained:
                    dist.broadcast((whole := one.data.contiguous()).view(-1).view(torch.uint8), 0)
                    one.data.copy_(whole) if not one.is_contiguous() else None
        return dict(box[0])

    def together(self, evaluate: Callable[[nn.Module], Any]) -> Callable[[nn.Module], Any]:
        """A framework's evaluation may gather from all ranks, so all must run it."""

        def announced(net: nn.Module) -> Any:
            self.broadcast({"weights": True, "evaluates": True})
            return evaluate(net)

        return announced
