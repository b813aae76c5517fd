"""Keeps members with different data in step, so that the run does not end on one member's data."""

import math

from p2ptrain.coordination.averaging_rule import apart_max
from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.traits import Summaries

ALIKE = 0.8
"""Reports lag, so a member with this share of another's steps left counts as level with it."""

SLOWER = 3
"""A member that is ahead takes its steps this much more slowly than would make both end together."""

SHARE_MIN = 0.1
"""Steps are claims, and a liar must not slow the others by more than this."""

UNEVEN = 4
"""A member with under a quarter of another's steps left cannot keep its data in the model."""


def steps_between_exchanges(ctx: Context, step: int, wanted: int) -> int:
    """Return how many of the `wanted` steps a member at `step` may take before its next exchange.

    One that has fewer steps left than a partner takes fewer each time, until they are level again.
    """
    manifest = ctx.manifest
    working = list(filter(ctx.is_working, ctx.partners()))
    if not working:
        return wanted
    if not (manifest.plan or ctx.pacing.budget.is_tight()):  # or traffic has set the interval
        wanted = min(wanted, apart_max(manifest.steps, manifest.traits.exchanges_min))
    most_left = manifest.steps - min(map(ctx.step_of, working))
    left = manifest.steps - step
    if not manifest.steps or left >= min(ALIKE * most_left, most_left - wanted):
        return wanted
    return math.ceil(wanted * max(left / most_left / SLOWER, SHARE_MIN))


def late_warning(ctx: Context, step: int) -> str:
    """Say if some member has come too late for one model of all data, and what helps; usually empty."""
    manifest = ctx.manifest
    here = [peer for peer in ctx.scores.others if ctx.is_working(peer) or ctx.has_finished(peer)]
    reported = [ctx.step_of(peer) for peer in here if ctx.reports.of(peer)]
    if not reported or manifest.is_attached or manifest.summaries.replace_strategy:
        return ""
    least, most = min(step, *reported), max(step, *reported)
    if manifest.tokens:
        is_late = ctx.count.is_reached and not least
        goal = f"tokens={2 * manifest.tokens}"
    else:
        most_left = manifest.steps - least
        is_behind = most_left > max(manifest.steps / UNEVEN, UNEVEN * (manifest.steps - most))
        has_ended_alone = any(
            one.loss is None and ctx.has_finished(peer) for peer, one in ctx.scores.saved.table.items()
        )
        is_late = bool(manifest.steps) and (is_behind or has_ended_alone)
        goal = f"steps={2 * manifest.steps}"
    if not is_late or (manifest.summaries is Summaries.SPARE and ctx.membership.has_server):
        return ""
    return (
        "a member came late, so this run does not give one model of everybody's files; "
        f"to train on together, the founder runs `p2ptrain swarm set {goal}`"
    )
