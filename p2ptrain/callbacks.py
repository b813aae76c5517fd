"""The base class of the transformers and Lightning callbacks."""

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
"""Minimum validation sample. The standard error is estimated from the spread between batches."""

WAIT_S: Seconds = 600.0


class SwarmCallback:
    """Makes a framework's training run a member of a swarm.

    Args:
        swarm: the swarm's name. It is created if it does not exist and there is no invite.
        wait_for: number of peers to wait for before the first step, for at most ten minutes.
        options: passed to `p2ptrain.attach`, such as `invite`, `home` or `strategy`.

    Attributes:
        attached: the handle, while the run lasts.
        agreed: whether the run ended with a result that other members share.
    """

    def __init__(self, swarm: str = "", *, wait_for: int = 0, **options: Any) -> None:
        self._options, self._wait_for = {"swarm": swarm, **options}, wait_for
        self.attached: Attached | None = None
        self.agreed, self._started = False, 0.0

    def _join(
        self, net: nn.Module, processes: int, loader: Any, loss_of: Callable[[Any], Any], **detected: Any
    ) -> Attached:
        """Attach, validating on a few batches of `loader`. The user's options override `detected`."""
        if processes > 1:
            raise ConfigError(
                "a member trains in one process", "run the script once per GPU, each with its own `home`"
            )
        if self._options.keys().isdisjoint({"evaluate", "held_out"}):
            if loader is None:
                raise ConfigError(
                    "the trainer has no evaluation data to validate peers' weights on",
                    "add some, or pass `held_out=` to the callback",
                )
            batches = _sample_batches(loader)
            detected["evaluate"] = lambda _: torch.stack(
                [loss_of(one).float().mean().cpu() for one in batches]
            )
        self._close()
        attached = self.attached = attach(net, **(detected | self._options))
        if attached.slot == 0 and not attached.done:
            logger.warning("p2ptrain: `p2ptrain invite` creates an invite; friends set it as P2PTRAIN_INVITE")
        if self._wait_for and not attached.done and not attached.wait_for(self._wait_for, WAIT_S):
            logger.warning("p2ptrain: the other members have not joined; training starts without them")
        self._started = time.monotonic()
        return attached

    def _catch_up(self, schedules: Iterable[Any], step: int) -> None:
        """Advance the schedulers from the framework's step to the step this member resumes from."""
        assert self.attached is not None
        with warnings.catch_warnings(action="ignore"):  # torch expects an optimiser step between them
            for schedule in schedules:
                for _ in range(0 if self.attached.done else self.attached.steps - step):
                    schedule.step()

    def _step(self, samples: int) -> bool:
        """Count a step and return whether all planned steps are done."""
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
        self.agreed = self.attached.finish(max(WAIT_S, time.monotonic() - self._started))
        if not self.attached.done:
            logger.warning("p2ptrain: this run ends before the swarm does; it keeps its latest weights")
        self._close()

    def _report_saved(self, where: object) -> None:
        whose = "the agreed result" if self.agreed else "this member's result"
        logger.warning("p2ptrain: saved %s in %s", whose, where)

    def _close(self) -> None:
        attached, self.attached = self.attached, None
        if attached is not None:
            attached.close()


def _sample_batches(loader: Any) -> list[Any]:
    """Return a few batches, sampled at random if possible, since the data may be sorted by class."""
    is_plain = isinstance(getattr(loader, "sampler", None), torch.utils.data.SequentialSampler)
    size = getattr(loader, "batch_size", None) or getattr(
        getattr(loader, "batch_sampler", None), "batch_size", 0
    )
    if not (is_plain and size):
        return [batch for _, batch in zip(range(2 * BATCHES_MIN), loader, strict=False)]
    order = torch.randperm(len(loader.dataset), generator=torch.Generator().manual_seed(0))
    chosen = torch.split(order[: max(BATCHES_MIN * size, EXAMPLES_MIN)], size)
    return [loader.collate_fn([loader.dataset[at] for at in indices.tolist()]) for indices in chosen]
