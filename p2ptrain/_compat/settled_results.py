"""Reads the record of a run that 0.5.0 has finished. It does not say for which goal the run has ended."""

from p2ptrain.coordination._result import Settled
from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.inputs import TrainerReady


def settled_before(ctx: Context, ready: TrainerReady, goal: bytes, stop_reason: str) -> Settled | None:
    """Return what stands for such a record, unless there is more to train.

    `stop_reason` says why the run has stopped early; it is empty if it has not.
    """
    if not (stop_reason or 0 < ctx.manifest.steps <= ready.step or ctx.count.is_reached):
        return None
    return Settled(goal, ready.step, stop_reason or "all steps done", is_early=bool(stop_reason))
