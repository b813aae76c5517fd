"""What training with others brings and costs, in the words of every front end.

Amounts and moments as people read and write them, alike in every front end.
"""

from datetime import datetime, timedelta

from p2ptrain.node.view import NodeView
from p2ptrain.strategy.pacing import TogetherView


def human_bytes(count: float) -> str:
    """Write a number of bytes as people do."""
    for unit in ("B", "kB", "MB", "GB"):
        if round(count) < 1000:
            return f"{count:.0f} {unit}" if unit == "B" or count >= 100 else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def human_seconds(seconds: float) -> str:
    """Write a duration as people do: its largest unit, and the next one unless that is zero."""
    whole = int(seconds)
    parts = [(whole // 86400, "d"), (whole // 3600 % 24, "h"), (whole // 60 % 60, "m"), (whole % 60, "s")]
    first = next((place for place, (value, _) in enumerate(parts) if value), len(parts))
    return " ".join(f"{value} {unit}" for value, unit in parts[first : first + 2] if value) or "0 s"


def lasting(seconds: float) -> str:
    """Write how long something took; short times not as nothing."""
    return f"{seconds:.2g} s" if seconds < 10 else human_seconds(seconds)


def clock(at: datetime, now: datetime) -> str:
    """Write a moment as the clock on the wall shows it, with the day where that is not clear; both local."""
    if at - now < timedelta(days=1):
        return f"{at:%H:%M}"
    return f"{at:%H:%M on %A}" if at - now < timedelta(days=6) else f"{at:%H:%M on %Y-%m-%d}"


def seconds_until(text: str, now: datetime) -> float:
    """Return how long it takes until the clock shows `22:00`; `now`: local, without time zone.

    Raises:
        ValueError: there is no such time.
    """
    wanted = datetime.strptime(text.strip(), "%H:%M")
    then = now.replace(hour=wanted.hour, minute=wanted.minute, second=0, microsecond=0)
    then = then if then > now else then + timedelta(days=1)
    return then.timestamp() - now.timestamp()  # in some nights clocks are put forward or back


def percent(share: float | None) -> str:
    """Write a share as percent, or a dash."""
    return "—" if share is None or share != share else f"{100 * share:.2f} %"


def number(value: float | None) -> str:
    """Write a number briefly, or a dash."""
    return "—" if value is None or value != value else f"{value:.4g}"


def times_as_fast(computers: int, speedup: float) -> str:
    """`3 computers: 2.4 times as fast as this one alone`."""
    return f"{computers} computers: {speedup:.1f} times as fast as this one alone"


def speed(node: NodeView) -> str:
    """Say how much faster the swarm is, or was at its end; empty while that is not measured."""
    together = node.together
    has_company = any(peer.connected and peer.trains and not peer.finished for peer in node.peers)
    if together.speedup is None or not (
        node.state == "finished" or (node.state == "training" and has_company)
    ):
        return ""
    return times_as_fast(together.computers, together.speedup)


def limit(together: TogetherView) -> str:
    """Say why more computers would not help; mostly empty."""
    if together.speedup is None or together.critical is None or together.critical >= together.computers / 2:
        return ""
    whose = "one computer's batch" if together.critical < 1 else "the joint batch"
    return f"more computers add little: {whose} is already larger than this task needs"


def exchanges(node: NodeView) -> str:
    """Say how often weights are exchanged, and within which budget."""
    together = node.together
    budget = f"budget {human_bytes(together.budget)} sent a day" if together.budget else "no budget applies"
    if together.interval_s is None or node.state != "training":
        return budget if together.budget else ""
    why = ", which slows them: raise `limits.budget`" if together.is_rationed else ""
    return f"every {lasting(together.interval_s)}; {budget}{why}"
