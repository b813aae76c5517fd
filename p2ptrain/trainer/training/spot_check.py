"""The trainer's part in the spot check: does an update descend on its author's examples more than on others?

CREDIT.md explains the check, and `strategies/diloco/rounds/judge.py` decides when it runs and what follows.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import SpotChecked
from p2ptrain.protocol.spot_check import Claim, SpotCheck
from p2ptrain.protocol.types import BlobId, Seconds
from p2ptrain.trainer.data.assigned import Wanted
from p2ptrain.trainer.diloco import means
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.diloco.rule import Values
from p2ptrain.trainer.process import shard_link
from p2ptrain.trainer.seeds import derive_seed
from p2ptrain.trainer.task import first_line
from p2ptrain.trainer.training.trainer import Trainer

VALUES_MAX = 1 << 17
"""Values compared in each slice, which bounds the memory. The scale model's slices have 2,048."""


Read = Callable[[BlobId], bytes]


def begin_spot_check(
    trainer: object, effect: SpotCheck, read: Read, clock: Callable[[], Seconds]
) -> Callable[[], SpotChecked]:
    """Compute the gradients, and return the rest as a job for any thread. Both may raise WeightsError.

    Nothing that later steps depend on is changed.
    """
    if not isinstance(trainer, Trainer) or trainer.assigned is None:
        raise WeightsError("the other members' examples are not known here")
    started, wanted = clock(), _drawn(effect)
    fragments = Fragments(trainer.vector.spec.trainable, effect.fragments)
    with trainer.randomness.borrowed():
        trainer.randomness.reseed(derive_seed("spot check", effect.seed))
        would_block = shard_link.daemon is not None and not trainer.has_batch
        if would_block or (found := trainer.assigned.find(list(wanted.values()))) is None:
            return lambda: SpotChecked(effect.tag, is_waiting=True)
        batches = {at: one for at, one in zip(wanted, found.batches, strict=True) if one is not None}
        # Nobody has trained on this member's next examples. A claim's own shard may be used up in a cycle.
        controls = trainer.coming(effect.controls)
        gradients = [_gradient(trainer, effect, fragments, one) for one in (*batches.values(), *controls)]
    rows, seconds = list(batches), found.seconds + clock() - started

    def job() -> SpotChecked:
        resumed = clock()
        scores = [
            score(_descents(effect, claim, fragments, gradients, read), rows.index(at), effect.controls)
            if at in rows
            else None
            for at, claim in enumerate(effect.claims)
        ]
        return SpotChecked(effect.tag, tuple(scores), seconds + clock() - resumed)

    return job


def _gradient(trainer: Trainer, effect: SpotCheck, fragments: Fragments, batch: Any) -> list[Values]:
    """Return the compared values of each slice, scaled so that no example dominates."""
    try:
        gradient = trainer.gradient_of(batch)
    except (RuntimeError, MemoryError) as error:
        raise WeightsError(f"a single example has no gradient: {first_line(error)}") from None
    parts = []
    for fragment, span in effect.slices:
        values = torch.cat([view.reshape(-1) for view in fragments.views(gradient, fragment)])
        parts.append(_thinned(values[fragments.slice(fragment, span)], effect.seed).cpu().numpy().copy())
    length = sum(float(part @ part) for part in parts) ** 0.5
    return [part / length if 0 < length < np.inf else np.zeros_like(part) for part in parts]


def _descents(
    effect: SpotCheck, claim: Claim, fragments: Fragments, gradients: Sequence[list[Values]], read: Read
) -> npt.NDArray[Any]:
    """Return how fast each example's loss falls along a member's pieces."""
    descents = np.zeros(len(gradients))
    for at, (blob, (fragment, span)) in enumerate(zip(claim.pieces, effect.slices, strict=True)):
        where = fragments.slice(fragment, span)
        update = None if blob is None else means.valid(read(blob), where.stop - where.start)
        if update is not None:
            update = np.ascontiguousarray(_thinned(update, effect.seed))
            descents -= [float(gradient[at] @ update) for gradient in gradients]
    return descents


def score(descents: npt.NDArray[Any], own: int, controls: int) -> float:
    """Return the lead of the example `own` over the last `controls` ones, in standard deviations.

    An update that was not trained on that example cannot tell it from a control, so it scores about 0. Other
    members' examples only help to estimate the spread. If they set the mean too, the negated sum of their
    updates would pass.
    """
    usual, others = descents[-controls:].mean(), np.delete(descents, own)
    spread = np.sqrt(np.square(others - usual).sum() / (len(others) - 1))
    return float((descents[own] - usual) / spread) if 0 < spread < np.inf else 0.0


def _drawn(effect: SpotCheck) -> dict[int, Wanted]:
    """Return an example for each claim, by its index."""
    return {
        at: Wanted(claim.slot, claim.first + derive_seed("claimed", effect.seed, at) % claim.count)
        for at, claim in enumerate(effect.claims)
        if claim.slot is not None
    }


def _thinned(values: Any, seed: int) -> Any:
    stride = -(-len(values) // VALUES_MAX) | 1  # an odd stride crosses a matrix's columns
    return values[seed % stride :: stride]
