"""What front ends say about the benefit of training together."""

from p2ptrain.coordination.pacing import TogetherView
from p2ptrain.coordination.robust_mixing import OWN_DATA_WORSE_MAX
from p2ptrain.node.lifecycle import NodeView


def times_as_fast(computers: int, speedup: float) -> str:
    return f"{computers} computers: {speedup:.1f} times as fast as this one alone"


def speed(node: NodeView) -> str:
    """Describe the swarm's speedup or, without one, the measured effect of mixing; empty if unknown."""
    together = node.together
    has_partners = any(
        peer.connected and peer.trains and not (peer.finished or peer.paused) for peer in node.peers
    )
    if not (node.state == "finished" or (node.state == "training" and has_partners)):
        return ""
    if together.speedup is not None:
        return times_as_fast(together.computers, together.speedup)
    change = together.loss_change
    return "" if change is None else _mixing(change, node.loss or 0.0, is_used=together.is_mixing)


def limit(together: TogetherView) -> str:
    """Explain why more computers would not help; usually empty."""
    if together.speedup is None or together.critical is None or together.critical >= together.computers / 2:
        return ""
    batch = "one computer's batch" if together.critical < 1 else "the joint batch"
    return f"more computers add little: {batch} is already larger than this task needs"


def _mixing(change: float, loss: float, *, is_used: bool) -> str:
    amount = f"this computer's held-out loss by {abs(change):.3f}"
    if not is_used:
        return f"not mixing: it would raise {amount}" if change > 0 else ""
    if not round(change, 3):
        return "mixing leaves this computer's held-out loss unchanged"
    if 0 < change <= OWN_DATA_WORSE_MAX * abs(loss):  # usual in runs that end better than alone
        return f"mixing: an exchange raises {amount}, which is too little to judge by"
    return f"mixing {'helps: an exchange lowers' if change < 0 else 'hurts: an exchange raises'} {amount}"
