"""What the callbacks for transformers and for Lightning have in common."""

import logging
import time
import warnings
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn

from p2ptrain.attaching import attach
from p2ptrain.own_loop import Attached
from p2ptrain.protocol.errors import ConfigError, ControlError
from p2ptrain.protocol.types import Seconds

logger = logging.getLogger("p2ptrain.attach")

BATCHES_MIN, EXAMPLES_MIN = 4, 32
"""Of the evaluation set, for judging other members' weights: the error shows in how batches differ."""

WAIT_S: Seconds = 600.0


class Membership:
    """A framework's training run as a member of a swarm.

    Args:
        swarm: its name; one is made if there is none, and no invite either.
        wait_for: other members to wait for before the first step, for at most ten minutes.
        options: of `p2ptrain.attach`, such as `invite`, `home` or `strategy`.

    Attributes:
        attached: the handle, while the run lasts.
        agreed: whether the run ended with a result that other members share.
    """

    def __init__(self, swarm: str = "", *, wait_for: int = 0, **options: Any) -> None:
        self._options, self._wait_for = {"swarm": swarm, **options}, wait_for
        self.attached: Attached | None = None
        self.agreed, self._began = False, 0.0

    def _join(
        self, net: nn.Module, processes: int, loader: Any, loss_of: Callable[[Any], Any], **found: Any
    ) -> Attached:
        """Attach, with some batches of the evaluation `loader`; the owner's options win over `found`."""
        if processes > 1:
            raise ConfigError(
                "a member trains in one process", "run the script once a GPU, each with a `home`"
            )
        if self._options.keys().isdisjoint({"evaluate", "held_out"}):
            if loader is None:
                raise ConfigError(
                    "the trainer has no evaluation data, on which other members' weights could be judged",
                    "give it some, or give the callback `held_out=`",
                )
            batches = _spread(loader)
            found["evaluate"] = lambda _: torch.stack([loss_of(one).float().mean().cpu() for one in batches])
        self._close()
        attached = self.attached = attach(net, **(found | self._options))
        if attached.slot == 0 and not attached.done:
            logger.warning("p2ptrain: `p2ptrain invite` makes an invite; friends set it as P2PTRAIN_INVITE")
        if self._wait_for and not attached.done and not attached.wait_for(self._wait_for, WAIT_S):
            logger.warning("p2ptrain: the other members have not come; training begins without them")
        self._began = time.monotonic()
        return attached

    def _catch_up(self, schedules: Iterable[Any], step: int) -> None:
        """Bring schedules from the framework's step to the one that this member goes on from."""
        assert self.attached is not None
        with warnings.catch_warnings(action="ignore"):  # torch expects an optimiser step between them
            for schedule in schedules:
                for _ in range(0 if self.attached.done else self.attached.steps - step):
                    schedule.step()

    def _step(self, samples: int) -> bool:
        """Count a step; say whether the swarm's planned steps are taken."""
        assert self.attached is not None
        if not self.attached.done:
            self.attached.step(samples)
        return self.attached.done

    def _metrics(self) -> dict[str, float]:
        if self.attached is None:
            return {}
        try:
            status = self.attached.status()
        except ControlError:
            return {}
        return {
            "swarm/members": 1.0 + sum(peer.connected and peer.trains for peer in status.node.peers),
            "swarm/sent_mb": status.bytes_sent / 1e6,
            "swarm/received_mb": status.bytes_received / 1e6,
        }

    def _finish(self) -> None:
        assert self.attached is not None
        self.agreed = self.attached.finish(max(WAIT_S, time.monotonic() - self._began))
        if not self.attached.done:
            logger.warning("p2ptrain: this run ends before the swarm's; it keeps its latest weights")
        self._close()

    def _close(self) -> None:
        attached, self.attached = self.attached, None
        if attached is not None:
            attached.close()


def _spread(loader: Any) -> list[Any]:
    """Return a few batches, from all over the data where that is possible: it may be sorted by class."""
    is_plain = isinstance(getattr(loader, "sampler", None), torch.utils.data.SequentialSampler)
    size = getattr(loader, "batch_size", None) or getattr(
        getattr(loader, "batch_sampler", None), "batch_size", 0
    )
    if not (is_plain and size):
        return [batch for _, batch in zip(range(2 * BATCHES_MIN), loader, strict=False)]
    order = torch.randperm(len(loader.dataset), generator=torch.Generator().manual_seed(0))
    chosen = torch.split(order[: max(BATCHES_MIN * size, EXAMPLES_MIN)], size)
    return [loader.collate_fn([loader.dataset[at] for at in some.tolist()]) for some in chosen]
