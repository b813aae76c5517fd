"""The base class of the transformers and Lightning callbacks."""

import warnings
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import nn

from p2ptrain.attached.attaching import attach
from p2ptrain.attached.follower import Follower
from p2ptrain.attached.member import Attached
from p2ptrain.attached.ranks import count_ranks
from p2ptrain.protocol.errors import ConfigError, ControlError
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.loop.user_loop import logger
from p2ptrain.trainer.seeds import Randomness, derive_seed, undisturbed
from p2ptrain.trainer.weights.evaluate import evaluating

BATCHES_MIN, EXAMPLES_MIN = 4, 32
"""Minimum validation sample. The standard error is estimated from the spread between batches."""

WAIT_S: Seconds = 600.0


class SwarmCallback:
    """Makes a framework's training run a member of a swarm.

    Args:
        swarm: the swarm's name. It is created if it does not exist and there is no invite.
        wait_for: number of peers to wait for before the first step, for at most ten minutes.
        resume: if the script starts at step 0, go on from p2ptrain's own checkpoint.
        options: passed to `p2ptrain.attach`, such as `invite`, `home` or `strategy`.

    Attributes:
        attached: the handle, while the run lasts.
        agreed: whether the run ended with the same weights as other members, by hash.
        disagreement: why not.
    """

    def __init__(self, swarm: str = "", *, wait_for: int = 0, resume: bool = False, **options: Any) -> None:
        self._options, self._wait_for, self._resume = {"swarm": swarm, **options}, wait_for, resume
        self.attached: Attached | None = None
        self.agreed, self.disagreement = False, ""

    def _join(
        self,
        net: nn.Module,
        step: int,
        steps: int,
        loader: Any,
        loss_of: Callable[[Any], Any],
        around: Callable[[], AbstractContextManager[None]] = nullcontext,
        **detected: Any,
    ) -> Attached:
        """Attach at `step` of `steps`, validating on batches of `loader`. Options override `detected`."""
        if self._options.keys().isdisjoint({"evaluate", "held_out"}):
            if loader is None:
                raise ConfigError(
                    "the trainer has no evaluation data to validate peers' weights on",
                    "add some, or pass `held_out=` to the callback",
                )

            def losses(batches: list[Any]) -> list[Any]:
                with around():
                    return [loss_of(one) for one in batches]

            with undisturbed(Randomness(next(net.parameters()).device)), evaluating(net):
                batches = _sample_batches(loader)
                if not batches or losses(batches[:1])[0] is None:
                    raise ConfigError("the evaluation data gives no loss", "add labels, or pass `evaluate=`")
            detected["evaluate"] = lambda _: torch.stack(
                [one.float().mean().cpu() for one in losses(batches)]
            )
        self._close()
        self.agreed, detected["step"] = False, step or (None if self._resume else 0)
        defaults = {"steps": steps} | self._options.get("defaults", {})
        attached = self.attached = attach(net, **detected | self._options | {"defaults": defaults})
        self._is_first, self._ahead = not isinstance(attached, Follower), attached.steps - step
        self._ends_run = bool(self._ahead) or steps != attached.planned
        if attached.done and steps > attached.planned:
            self._close()
            raise attached.finished_error()
        if attached.planned and steps != attached.planned:
            self._say(f"the script plans {steps:,} steps and the swarm {attached.planned:,}; the fewer count")
        if attached.slot == 0 and not attached.done:
            self._say("`p2ptrain invite` creates an invite; friends set it as P2PTRAIN_INVITE")
        if self._wait_for and not attached.done and not attached.wait_for(self._wait_for, WAIT_S):
            self._say("the other members have not joined; training starts without them")
        if attached.slot or self._ahead:
            torch.manual_seed(derive_seed("data", torch.initial_seed(), attached.slot, attached.steps))
        return attached

    def _say(self, text: str) -> None:
        if self._is_first:
            logger.warning("p2ptrain: %s", text)

    def _catch_up(self, schedules: Iterable[Any], step: int) -> None:
        """Advance the schedulers from the framework's step to the step this member resumes from."""
        assert self.attached is not None
        with warnings.catch_warnings(action="ignore"):  # torch expects an optimiser step between them
            for schedule in schedules:
                for _ in range(0 if self.attached.done else self.attached.steps - step):
                    schedule.step()

    def _step(self, step: int, samples: int) -> bool:
        """Follow the framework to its step. Return whether it must be stopped, as the swarm has ended."""
        attached = self.attached
        assert attached is not None
        while not attached.done and attached.steps < step + self._ahead:
            attached.step(samples * count_ranks())
            samples = 0
        if attached.done:  # before the last evaluation and checkpoint
            attached.settle()
        return attached.done and self._ends_run

    def _metrics(self) -> dict[str, float]:
        if self.attached is None:
            return {}
        try:
            status = self.attached.status()
        except ControlError:
            return {}
        if not any(peer.trains for peer in status.node.peers):
            return {}
        return {
            "swarm/members": 1.0 + sum(peer.connected and peer.trains for peer in status.node.peers),
            "swarm/sent_mb": status.bytes_sent / 1e6,
            "swarm/received_mb": status.bytes_received / 1e6,
        }

    def _finish(self) -> None:
        assert self.attached is not None
        self.agreed, self.disagreement = self.attached.finish(), self.attached.disagreement
        self._close()

    def _report_saved(self, where: object) -> None:
        whose = "the agreed result" if self.agreed else "this member's result"
        self._say(f"saved {whose} in {where}")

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
