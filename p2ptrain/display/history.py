"""Describes a download of the shared weights, and work that was lost, for every front end."""

from p2ptrain.control.api import Status
from p2ptrain.display.formatting import human_bytes, human_seconds, rounded

BAR_WIDTH = 20


def download(status: Status) -> str:
    """Return a line such as `[########------------] 76 MB of 191 MB, about 55 s left`, or an empty one."""
    transfer = status.node.download
    if transfer is None:
        return ""
    bar = ("#" * (BAR_WIDTH * transfer.done_bytes // max(1, transfer.size_bytes))).ljust(BAR_WIDTH, "-")
    text = f"[{bar}] {human_bytes(transfer.done_bytes)} of {human_bytes(transfer.size_bytes)}"
    return f"{text}, about {human_seconds(transfer.left_s + 1)} left" if transfer.left_s else text


def lost(status: Status) -> str:
    """Return the work that has not reached the model, or an empty string."""
    steps = status.node.lost_steps
    if not steps:
        return ""
    step_tokens = status.progress.step_tokens if status.progress else 0
    return f"{rounded(steps * step_tokens)} tokens" if step_tokens else f"{rounded(steps)} steps"
