"""The trainer's part in the spot check: does an update descend on its author's examples more than on others?

STANDING.md explains the check, and `strategies/diloco/rounds/judge.py` decides when it runs and what follows.
"""

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import SpotChecked
from p2ptrain.protocol.spot_check import SCORE_MAX, VALUES_MAX, Claim, SpotCheck
from p2ptrain.protocol.types import BlobId, Seconds
from p2ptrain.trainer.data.assigned import Wanted
from p2ptrain.trainer.diloco import means, rule
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.diloco.rule import Values
from p2ptrain.trainer.process import shard_link
from p2ptrain.trainer.seeds import derive_seed
from p2ptrain.trainer.task import first_line
from p2ptrain.trainer.training.trainer import Trainer

Read = Callable[[BlobId], bytes]


class Compared(NamedTuple):
    """The values that a check compares: every `stride`-th of some slices, given by their index."""

    effect: SpotCheck
    fragments: Fragments
    slices: list[int]
    stride: int

    @classmethod
    def of(cls, effect: SpotCheck, values: int) -> Compared:
        """Draw the slices, so that a member cannot know which of its pieces must be true."""
        fragments = Fragments(values, effect.fragments)
        chosen, count = [], 0
        for at in Random(effect.seed).sample(range(len(effect.slices)), len(effect.slices)):
            if count < VALUES_MAX:
                where = fragments.slice(*effect.slices[at])
                chosen.append(at)
                count += where.stop - where.start
        return cls(effect, fragments, chosen, count // VALUES_MAX | 1)  # an odd one crosses all columns

    def of_gradient(self, gradient: Tensor) -> Values:
        parts = []
        for fragment, span in (self.effect.slices[at] for at in self.slices):
            values = torch.cat([view.reshape(-1) for view in self.fragments.views(gradient, fragment)])
            parts.append(self._thinned(values[self.fragments.slice(fragment, span)]))
        return cast("Values", torch.cat(parts).cpu().numpy())

    def of_claim(self, claim: Claim, read: Read) -> Values:
        parts = []
        for at in self.slices:
            where, blob = self.fragments.slice(*self.effect.slices[at]), claim.pieces[at]
            count = where.stop - where.start
            update = None if blob is None else means.valid(read(blob), count)
            parts.append(self._thinned(np.zeros(count, np.float32) if update is None else update))
        return np.concatenate(parts)

    def _thinned(self, values: Any) -> Any:
        return values[self.effect.seed % self.stride :: self.stride]


def spot_check(trainer: object, effect: SpotCheck, read: Read, clock: Callable[[], Seconds]) -> SpotChecked:
    """Score the claims, and change nothing that later steps depend on. May raise WeightsError."""
    if not isinstance(trainer, Trainer) or trainer.assigned is None:
        raise WeightsError("the other members' examples are not known here")
    started, wanted = clock(), _drawn(effect)
    with trainer.randomness.borrowed():
        trainer.randomness.reseed(derive_seed("spot check", effect.seed))
        would_block = shard_link.daemon is not None and not trainer.has_batch
        if would_block or (found := trainer.assigned.find([one for _, one in wanted])) is None:
            return SpotChecked(effect.tag, is_waiting=True)
        claimed = [(at, one) for (at, _), one in zip(wanted, found.batches, strict=True) if one is not None]
        # Nobody has trained on this member's next examples. A claim's own shard may be used up in a cycle.
        batches = [*(one for _, one in claimed), *trainer.coming(effect.controls)]
        descents = _descents(trainer, effect, batches, read) if claimed else None
    owners = np.array([at for at, _ in claimed] + [-1] * effect.controls)
    scores = [
        score(descents[at], owners == at, effect.controls) if descents is not None and at in owners else None
        for at in range(len(effect.claims))
    ]
    return SpotChecked(effect.tag, tuple(scores), found.seconds + clock() - started)


def _descents(
    trainer: Trainer, effect: SpotCheck, batches: list[Any], read: Read
) -> npt.NDArray[np.float32] | None:
    """Return how fast each example's loss falls along each claim's pieces; None if they hold no layer."""
    compared = Compared.of(effect, trainer.vector.spec.trainable)
    updates = np.stack([compared.of_claim(claim, read) for claim in effect.claims])
    descents = np.zeros((len(updates), len(batches)), np.float32)
    has_values = False
    for at, batch in enumerate(batches):
        gradient = compared.of_gradient(_gradient(trainer, batch))
        if 0 < (length := rule.norm(gradient)) < np.inf:  # scaled, so that no example dominates
            descents[:, at] = -np.einsum("ij,j->i", updates, gradient) / length
            has_values = True
    return descents if has_values else None


def _gradient(trainer: Trainer, batch: Any) -> Tensor:
    """Return an example's gradient without the embeddings, which can be forged by counting its tokens."""
    try:
        gradient = trainer.gradient_of(batch)
    except (RuntimeError, MemoryError) as error:
        raise WeightsError(f"a single example has no gradient: {first_line(error)}") from None
    tables = [one.weight for one in trainer.net.modules() if isinstance(one, nn.Embedding)]
    shapes = {one.shape for one in tables}  # an output layer of that shape is a table too
    for entry in trainer.vector.spec.entries:
        if entry.offset < len(gradient) and entry.shape in shapes:
            entry.view(gradient).zero_()
    return gradient


def score(descents: npt.NDArray[Any], is_own: npt.NDArray[np.bool_], controls: int) -> float:
    """Return the mean lead of a claim's own examples over the last `controls` ones, in standard deviations.

    An update that was not trained on an example cannot tell it from a control, so it scores about 0. Other
    members' examples only help to estimate the spread. If they set the mean too, the negated sum of their
    updates would pass.
    """
    usual, others = descents[-controls:].mean(), descents[~is_own]
    spread = np.sqrt(np.square(others - usual, dtype=np.float64).sum() / (len(others) - 1))
    if not 0 < spread < np.inf:
        return 0.0
    return float(np.clip((descents[is_own] - usual) / spread, -SCORE_MAX, SCORE_MAX).mean())


def _drawn(effect: SpotCheck) -> list[tuple[int, Wanted]]:
    """Return different examples of each claim, with its index."""
    rng = Random(derive_seed("claimed", effect.seed))
    return [
        (at, Wanted(claim.slot, claim.first + offset))
        for at, claim in enumerate(effect.claims)
        if claim.slot is not None
        for offset in rng.sample(range(claim.count), min(claim.count, effect.examples))
    ]
