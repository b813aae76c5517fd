"""Formatting of sizes, times, settings and shares, shared by all front ends."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from unicodedata import east_asian_width

import msgspec

from p2ptrain.control.api import Milestone, Setting, Status
from p2ptrain.membership.credit.table import CreditRow, CreditTotals, OwnCredit
from p2ptrain.node.lifecycle import NodeView
from p2ptrain.protocol.types import clean

CELL_CHARS_MAX = 2000


def evenly_spaced[T](rows: Sequence[T], count: int) -> tuple[T, ...]:
    """Return the `count` rows to show if there are more, including the first and the last."""
    if len(rows) <= count:
        return tuple(rows)
    return tuple(rows[round(at * (len(rows) - 1) / (count - 1))] for at in range(count))


def display_width(text: str) -> int:
    """Return the width in terminal cells. East Asian characters and emoji take two."""
    return sum(2 if east_asian_width(char) in "WF" else 1 for char in text)


def table(rows: list[list[str]], right: str = "") -> str:
    """Format rows as a table. `right` has an `r` at the position of each right-aligned column."""
    rows = [[clean(cell, CELL_CHARS_MAX) for cell in row] for row in rows]
    widths = [max(map(display_width, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = []
        for index, (cell, width) in enumerate(zip(row, widths, strict=True)):
            space = " " * (width - display_width(cell))
            cells.append(space + cell if right[index : index + 1] == "r" else cell + space)
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


def human_bytes(count: float) -> str:
    for unit in ("B", "kB", "MB", "GB"):
        if round(count) < 1000:
            return f"{count:.0f} {unit}" if unit == "B" or count >= 100 else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def human_seconds(seconds: float) -> str:
    """Format a duration in its largest unit, followed by the next unit unless that is zero."""
    whole = int(seconds)
    parts = [(whole // 86400, "d"), (whole // 3600 % 24, "h"), (whole // 60 % 60, "m"), (whole % 60, "s")]
    first = next((place for place, (value, _) in enumerate(parts) if value), len(parts))
    return " ".join(f"{value} {unit}" for value, unit in parts[first : first + 2] if value) or "0 s"


def lasting(seconds: float) -> str:
    """Format a duration, keeping the fractions of a short one."""
    return f"{seconds:.2g} s" if seconds < 10 else human_seconds(seconds)


def round_trip(seconds: float | None, unknown: str = "—") -> str:
    return unknown if seconds is None else f"{1000 * seconds:.0f} ms"


def clock(at: datetime, now: datetime) -> str:
    """Format a local time, adding the day if it is 24 hours or more away."""
    if at - now < timedelta(days=1):
        return f"{at:%H:%M}"
    return f"{at:%H:%M on %A}" if at - now < timedelta(days=6) else f"{at:%H:%M on %Y-%m-%d}"


def seconds_until(text: str, now: datetime) -> float:
    """Return the seconds from `now` (naive local time) to a time of day such as `22:00`.

    Raises:
        ValueError: the time is invalid.
    """
    wanted = datetime.strptime(text.strip(), "%H:%M")
    then = now.replace(hour=wanted.hour, minute=wanted.minute, second=0, microsecond=0)
    then = then if then > now else then + timedelta(days=1)
    return then.timestamp() - now.timestamp()  # timestamps account for daylight saving time


def percent(share: float | None, digits: int = 2) -> str:
    """Format a fraction as a percentage; None and NaN become a dash."""
    return "—" if share is None or share != share else f"{100 * share:.{digits}f} %"


def percentages(parts: Sequence[float], digits: int = 0) -> list[float]:
    """Return each part's share in per cent, rounded by largest remainder so that they add up to 100."""
    total, units = sum(parts), 100 * 10**digits
    if total <= 0:
        return [0.0] * len(parts)
    exact = [units * part / total for part in parts]
    whole = [int(one) for one in exact]
    for at in sorted(range(len(parts)), key=lambda at: whole[at] - exact[at])[: units - sum(whole)]:
        whole[at] += 1
    return [one / 10**digits for one in whole]


def in_hours(seconds: float | None) -> str:
    """Round a duration to what an estimate can tell."""
    seconds = seconds or 0.0
    if seconds >= 2 * 3600:
        return f"{seconds / 3600:,.0f} h" if seconds >= 10 * 3600 else f"{seconds / 3600:.1f} h"
    return f"{seconds / 60:.0f} min" if seconds >= 600 else human_seconds(seconds)


def number(value: float | None) -> str:
    """Format a number to four significant digits; None and NaN become a dash."""
    return "—" if value is None or value != value else f"{value:.4g}"


def setting_value(setting: Setting) -> str:
    """Return a value without TOML's quotes and escapes, unless that would make it unprintable."""
    with suppress(msgspec.DecodeError):
        value = msgspec.toml.decode(f"value = {setting.value}")["value"]
        if isinstance(value, str) and value.isprintable():
            return value
    return setting.value


def state(status: Status) -> str:
    """Return the state as users see it. To the node, an evaluator is training."""
    if status.is_stalled:
        return "waiting"
    return (
        "evaluating"
        if (status.node.state, status.role.name) == ("training", "evaluator")
        else status.node.state
    )


def milestone(one: Milestone) -> str:
    return f'{one.text}: "{one.quote}"' if one.quote else one.text


UNCONFIRMED = "unconfirmed: confirming a time takes three other members that train"


def credit(own: OwnCredit | None, facts_max: int = 3) -> str:
    """Describe what peers have credited this node with; empty if there is nothing to say."""
    if own is None or not own.enabled or own.moved_to:
        return ""
    if own.row is None or not is_witnessed(own.row.total):
        return "peers have taken in your work; figures follow" if own.taken_in else ""
    total = own.row.total
    facts = [f"{checked(total)} checked"] if total.checked else []
    facts += (
        [f"{human_seconds(total.training_s)} of training"]
        if total.training_s and not is_helper(own.row)
        else []
    )
    facts += [f"{human_bytes(total.served_bytes)} served"] if total.served_bytes else []
    facts += [f"{human_seconds(total.online_s)} online"] if total.online_s else []
    return ", ".join(facts[:facts_max]) + ("" if own.row.confirmed else "; not yet confirmed")


def is_witnessed(figures: CreditTotals) -> bool:
    """Return whether a peer has vouched for anything. The examples are the member's own count."""
    return figures != CreditTotals(examples=figures.examples)


def checked(figures: CreditTotals) -> str:
    """Format the work that passed spot checks, as in `2.5 million tokens`."""
    return _work(figures.checked, figures.checked_tokens)


def in_model(figures: CreditTotals) -> str:
    return _work(figures.in_model, figures.in_model_tokens)


def _work(examples: int, tokens: int) -> str:
    if tokens:
        return f"{rounded(tokens)} tokens"
    return f"{rounded(examples)} examples" if examples else "0"


def training_time(row: CreditRow) -> str:
    """Format a member's training time. One that trained with the server alone has only that as a witness."""
    if row.total.in_model and row.unconfirmed_s > row.total.training_s:
        return f"{human_seconds(row.total.training_s + row.unconfirmed_s)}, unconfirmed"
    return human_seconds(row.total.training_s)


def rounded(count: int) -> str:
    """Format a count, from a million to three significant digits."""
    value = float(f"{count:.3g}")
    for size, word in ((1e12, "trillion"), (1e9, "billion"), (1e6, "million")):
        if value >= size:
            return f"{value / size:g} {word}"
    return f"{count:,}"


def is_helper(row: CreditRow) -> bool:
    """Return whether a member has only ever helped without training, as a server does."""
    return row.card == "none" and not row.total.examples  # the rounds that it leads count as training time


def exchanges(node: NodeView) -> str:
    """Describe the exchange interval and the upload budget."""
    together = node.together
    budget = f"budget {human_bytes(together.budget)} sent a day" if together.budget else "no budget applies"
    if together.interval_s is None or node.state != "training":
        return budget if together.budget else ""
    why = ", which slows them: raise `limits.budget`" if together.is_rationed else ""
    return f"every {lasting(together.interval_s)}; {budget}{why}"
