"""Says which weights are the result, and whose data a score is from."""

from collections.abc import Mapping

import msgspec

from p2ptrain.control.api import Point, ResultView, Status
from p2ptrain.control.overview import SwarmScore
from p2ptrain.coordination.chat_steps import Unseen
from p2ptrain.coordination.different_data.scores import Overall
from p2ptrain.display.formatting import number, percent
from p2ptrain.display.progress import ago, progress_of, quality
from p2ptrain.node.lifecycle import NodeView
from p2ptrain.protocol.scorecard import LEARNT
from p2ptrain.protocol.types import clean, plural


def overall(node: NodeView, *, is_text: bool) -> str:
    """Describe the common model's score on all members' data; empty until two have measured it."""
    return _on_all(node.overall, is_text=is_text, of_chats=node.chats is not None)


def on_chats(loss: float | None, answers: float | None) -> str:
    """Describe a score in a swarm that combines adapters. Long answers are never right word for word."""
    return f"loss {number(loss)}" + (f", {percent(answers, 0)} of answers right" if answers else "")


def own(status: Status, token_bytes: float = 0.0) -> str:
    """Describe this member's latest score, and what it was measured on."""
    node, is_text = status.node, progress_of(status).is_text
    whose = "your held-out data" if (node.has_own_data and node.peers) or node.overall else "held out"
    whose = "your chats" if is_on_trained(status) else whose
    if node.chats is not None:
        return f"{whose}: {on_chats(node.loss, node.accuracy)}"
    return f"{whose}: {quality(node.loss, node.accuracy, is_text=is_text, token_bytes=token_bytes)}"


def swarms(status: Status) -> SwarmScore | None:
    """Return the score that a member's screens lead with. None if they have its own, or its result's."""
    node, view = status.node, status.overview
    has_own = node.test_loss is not None or (node.has_own_data and node.loss is not None and bool(node.peers))
    return None if view is None or has_own or node.chats is not None else view.score


def is_on_trained(status: Status) -> bool:
    """Return whether the scores are on a small file of chats, which is learnt whole."""
    chats = status.node.chats
    return any(one.startswith(LEARNT) for one in status.caveats) or bool(chats and chats.is_memorised)


def unseen(score: Unseen | None) -> str:
    if score is None:
        return ""
    held = plural(score.chats, "held-out chat")
    return (
        f"early in the run, before it had trained on them, {percent(score.answers, 0)} were right in {held}"
    )


def solved(members: int, examples: str, *, is_text: bool) -> str:
    """Name the model that comes from so many members' summaries."""
    what = "the adapter from the chats" if is_text else f"the head solved from the {examples}"
    return f"{what} of {plural(members, 'member')}"


def _on_all(score: Overall | None, *, is_text: bool, of_chats: bool = False) -> str:
    if score is None or score.members < 2:
        return ""
    whose = "both" if score.members == 2 else f"all {score.members}"
    if score.missing:
        whose = f"{score.members} of {score.members + score.missing}"
    if of_chats:
        return f"{on_chats(score.loss, score.accuracy)} on {whose} members' chats"
    earlier = f"; {score.earlier} measured an earlier model" if score.earlier else ""
    return (
        f"{quality(score.loss, score.accuracy, is_text=is_text)} on {whose} members' held-out data{earlier}"
    )


def result(view: ResultView, examples: str, *, is_text: bool, best_by: str = "") -> str:
    """Say which weights are the result, and what was measured on them."""
    if view.weights == "fetched":
        which = f"the swarm's {'result' if view.is_final else 'newer weights'} from {clean(view.source)}"
    elif view.solved_from and is_text:
        return solved(view.solved_from, examples, is_text=True)
    elif view.solved_from:
        which = solved(view.solved_from, examples, is_text=False)
        which += ", on the fine-tuned model" if view.work else ""
    else:
        step = f" of step {view.step:,}" if view.step is not None and view.weights == "best" else ""
        is_by_metric = best_by and view.is_final and view.weights == "best"
        by = f" by {clean(best_by.removeprefix('-'))}" if is_by_metric else ""
        which = f"the {view.weights} weights{by}{step}"
    if view.loss is None:
        return which
    if on_all := _on_all(view.overall, is_text=is_text):
        return f"{which}, with {on_all}"
    if view.overall is not None:
        own = quality(view.loss, view.accuracy, is_text=is_text)
        return f"{which}, with {own} on your held-out data; no other member has scored them"
    later = "" if view.later_loss is None else f"; the last have {number(view.later_loss)}"
    return f"{which}, with validation loss {number(view.loss)}{later}"


def kept(status: Status, now: float) -> str:
    """Describe the result if it is not simply the last weights; otherwise return an empty string."""
    view = status.result
    if view is None or view.weights == "last":
        return ""
    age = ago(view.time, now)
    words = result(
        view, status.swarm.examples, is_text=progress_of(status).is_text, best_by=status.swarm.best_by
    )
    return words + (f" ({age})" if age else "")


def can_sample_result(status: Status) -> bool:
    """Return whether a trainer is running, and its weights are the result."""
    return status.trainer_pid is not None and (status.result is None or status.result.weights == "last")


def tested_on(status: Status) -> str:
    """Say whose data a run's result was tested on."""
    node = status.node
    if any(one.startswith(LEARNT) for one in status.caveats):
        return "the chats that it has trained on"
    if node.is_personal:
        return "test data like this node's"
    return "your own test data" if node.has_own_data else "test data"


def metrics_in(point: Point) -> dict[str, float]:
    """Return the task's own metrics in a point of the history."""
    return msgspec.json.decode(point.metrics or "{}", type=dict[str, float])


def own_metrics(metrics: Mapping[str, float]) -> str:
    """Name a task's own metrics, as in `dice 0.8612, iou 0.7743`."""
    return ", ".join(f"{clean(name)} {value:.4g}" for name, value in metrics.items())
