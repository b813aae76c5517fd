"""Says whether a validation loss has risen, and holds the limits for probation and rollback.

A loss that has merely failed to fall proves nothing: late in a run, hours change it by less than its noise.
"""

from typing import NamedTuple

from p2ptrain.coordination.decline import CLEARLY, is_ruined, raised
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.schedule import decay

SPOILT = CLEARLY
"""Weights are given up at this share above good ones, unless training heals them."""

BEARABLE = SPOILT * 3 / 4
"""A snapshot up to here is good enough to go back to. The way to a lower loss can cost hours."""

DOUBTFUL = SPOILT / 2
"""From here a member tests its own steps, before the shared weights have followed them."""

UNCONFIRMED = SPOILT / 8
"""Provisional work is given up from here. Two GPUs differ by less on the same weights (guess)."""

NOTICEABLE = SPOILT / 16
"""Anything less counts as a steady loss."""

WARM_UP_SHARE = 0.1
"""A trained model's loss rises as the learning rate warms up, which takes at most this share of a run."""


class Measured(NamedTuple):
    """The validation loss of some weights, and their progress in examples."""

    loss: float
    progress: int


def has_risen(manifest: Manifest, found: Measured, good: Measured, share: float = SPOILT) -> bool:
    """Return whether a loss is not finite, or above a good one by this share.

    That is for a language model on the swarm's own data, whose loss falls smoothly. Any other loss must be
    ruined, and so must one at a higher learning rate than the good weights had.
    """
    is_smooth = manifest.tokens and manifest.has_comparable_losses
    if is_smooth and not has_rate_risen(manifest, good.progress, found.progress):
        return not found.loss <= raised(good.loss, share)
    return is_ruined(found.loss, good.loss)


def has_common_loss_risen(manifest: Manifest, found: Measured, good: Measured) -> bool:
    """Return whether a loss is spoilt that has risen for every member. Different data do not excuse that."""
    if manifest.tokens and not has_rate_risen(manifest, good.progress, found.progress):
        return not found.loss <= raised(good.loss, SPOILT)
    return is_ruined(found.loss, good.loss)


def has_rate_risen(manifest: Manifest, earlier_progress: int, later_progress: int) -> bool:
    """Return whether the schedule has warmed up since: for a trained model, or in a lengthened run."""
    if not manifest.tokens:
        return False
    earlier = earlier_progress * manifest.example_tokens
    later = later_progress * manifest.example_tokens
    began_trained = manifest.task_config.get("start") or manifest.task_config.get("model")
    if began_trained and earlier < WARM_UP_SHARE * manifest.tokens:
        return True
    turns = [tokens for tokens, _ in manifest.corners if earlier < tokens < later]
    most_decayed = max(decay(manifest.corners, manifest.tokens, tokens) for tokens in (earlier, *turns))
    return earlier < later and decay(manifest.corners, manifest.tokens, later) < most_decayed
