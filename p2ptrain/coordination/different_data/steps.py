"""How Adam and batch norm change beside members with other data."""

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.manifest import Manifest


def steps_in_proportion(manifest: Manifest) -> bool:
    """Return whether members that have partners set `Train.is_proportional`."""
    return manifest.traits.steps_in_proportion and manifest.learns_from_all


def freezes_statistics(ctx: Context, step: int, discarded: int) -> bool:
    """Return whether members have different data, and the statistics of batch norm have settled.

    The member is at `step`, and `discarded` of its steps are not in the weights. A deep network from scratch
    learns worse with frozen statistics (measured), so most tasks average theirs.
    """
    if ctx.manifest.summaries.give_head:  # the head fits only the features that those statistics give
        return True
    settling = ctx.manifest.traits.statistics_steps
    if settling is None or not ctx.has_partners_with_other_data:
        return False
    furthest = max(step, *map(ctx.step_of, ctx.scores.others))
    return not settling or furthest - discarded >= settling
