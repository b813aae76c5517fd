"""How Adam and batch norm change beside members with other data."""

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.manifest import Manifest

STATISTICS_STEPS = 100
"""A new model's batch norm follows its batches for so long, even if members' data differ."""


def steps_in_proportion(manifest: Manifest) -> bool:
    """Return whether members that have partners set `Train.is_proportional`."""
    settings = manifest.task_config
    is_wanted = bool(settings.get("proportional")) or not settings.get("lr")
    return manifest.task == "table" and manifest.learns_from_all and is_wanted


def freezes_statistics(ctx: Context, step: int, discarded: int) -> bool:
    """Return whether members have different data, and the statistics of batch norm have settled.

    The member is at `step`, and `discarded` of its steps are not in the weights. A deep network from scratch
    learns worse with frozen statistics (measured), so other tasks than `pictures` average theirs.
    """
    if ctx.manifest.solves_head:  # the head fits only the features that those statistics give
        return True
    if not (ctx.has_partners_with_other_data and ctx.manifest.task == "pictures"):
        return False
    settings = ctx.manifest.task_config
    is_trained = bool(settings.get("model") or settings.get("start"))
    furthest = max(step, *map(ctx.step_of, ctx.scores.others))
    return is_trained or furthest - discarded >= STATISTICS_STEPS
