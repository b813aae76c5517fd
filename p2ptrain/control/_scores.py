"""Says whose data a score is from."""

from p2ptrain.control.progress import quality
from p2ptrain.node.lifecycle import NodeView


def overall(node: NodeView, *, is_text: bool) -> str:
    """Describe the common model's score on all members' data; empty until two have measured it."""
    score = node.overall
    if score is None or score.members < 2:
        return ""
    whose = "both" if score.members == 2 else f"all {score.members}"
    if score.missing:
        whose = f"{score.members} of {score.members + score.missing}"
    earlier = f"; {score.earlier} measured an earlier model" if score.earlier else ""
    return (
        f"{quality(score.loss, score.accuracy, is_text=is_text)} on {whose} members' held-out data{earlier}"
    )


def tested_on(node: NodeView) -> str:
    """Say whose data a run's result was tested on."""
    if node.is_personal:
        return "test data like this node's"
    return "your own test data" if node.has_own_data else "test data"
