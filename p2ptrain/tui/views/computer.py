"""Views of this computer: the status lines above every screen, resource use and resource rules."""

from rich.text import Text

from p2ptrain.control.api import DeviceView, LineView, RuleView, Status
from p2ptrain.display import curve, formatting, progress, run_status
from p2ptrain.display import history as display_history
from p2ptrain.display.formatting import human_bytes, human_seconds, number, percent
from p2ptrain.protocol.types import plural
from p2ptrain.tui.connection import ViewModel
from p2ptrain.tui.theme import BACKGROUND, BAD, DIM, GOOD, OTHER, WARN
from p2ptrain.tui.views import run as views_run
from p2ptrain.tui.views.charts import bar, sparkline
from p2ptrain.tui.views.common import count, fit, labelled, lines, safe_text, truncated, with_names

BAR_WIDTH = 16
HOT_C = 85.0
OWN_METRICS_MAX = 3

VERDICTS = {"allows": ("✔", GOOD), "lowers": ("▲", WARN), "pauses": ("‖", WARN), "unknown": ("·", DIM)}
STATES = {
    "starting": ("◌ STARTING", WARN),
    "training": ("● TRAINING", GOOD),
    "evaluating": ("● EVALUATING", GOOD),
    "waiting": ("◌ WAITING", WARN),
    "paused": ("‖ PAUSED", WARN),
    "recovering": ("▲ RECOVERING", BAD),
    "serving": ("● SERVING", GOOD),
    "finished": ("✔ FINISHED", GOOD),
    "left": ("○ STOPPED", DIM),
}


def computer(model: ViewModel, width: int, height: int) -> Text:
    """Show the resources that training uses."""
    status, now = model.status, model.rates[-1]
    bar_width = max(4, min(BAR_WIDTH, width - 31))
    tokens = status.account.example_tokens if status.account else 0
    unit = "tokens" if tokens else "samples"
    trains = status.node.state != "serving"
    own = model.members.get(status.peer)
    # A large model takes too few steps for the speed of the last seconds.
    speed = own.examples_per_s if own and own.state == "training" and own.examples_per_s else now.samples
    rows = [row for device in status.devices for row in _device(device, bar_width)]
    for label, field, style, value in (
        *([(unit, "samples", GOOD, f"{count(speed * (tokens or 1))} /s")] if trains else []),
        ("upload", "up", OTHER, _rate(now.up, status.line.up_max)),
        ("download", "down", OTHER, _rate(now.down, status.line.down_max)),
    ):
        history = [getattr(rate, field) for rate in model.rates]
        rows.append(labelled(label, sparkline(history, bar_width, style).append(f" {value}")))
    if status.disk is not None:
        rows.append(labelled("disk", human_bytes(status.disk.used)))
    if trains:
        rows.append(labelled("trained", f"{formatting.rounded(status.node.samples * (tokens or 1))} {unit}"))
    if lost := display_history.lost(status):
        rows.append(labelled("lost", lost))
    earned = [labelled("credit", credit)] if (credit := formatting.credit(status.credit, facts_max=1)) else []
    earned = [row for row in earned if row.cell_len <= width]  # a cut would hide that it is unconfirmed
    return lines(*rows[: max(1, height - len(earned))], *earned, width=width)


def computer_title(model: ViewModel, width: int) -> Text:
    return truncated(safe_text(": ".join(filter(None, ("this computer", model.status.role.name)))), width)


def greeting(model: ViewModel, width: int, height: int) -> Text:
    """Show the warnings with their remedies, what happened while the user was away, and any advice."""
    notices = [*run_status.warnings(model.status), run_status.Notice(model.status.role.advice)]
    notices = [one._replace(text=f"▲ {with_names(one.text, model)}") for one in notices if one.text]
    rows: list[Text] = []
    for at, one in enumerate(notices):
        more = views_run.wrapped(one, WARN, width)
        left = len(notices) - at
        if len(rows) + len(more) + (left > 1) > height:
            rows.append(Text.assemble((f"▲ {plural(left, 'more warning')}", WARN), ("   ! read all", GOOD)))
            break
        rows += more
    away = views_run.wrapped(run_status.Notice(model.away), GOOD, width)
    return lines(*rows, *(away if len(rows) + len(away) <= height else []), width=width)


def rules(model: ViewModel, width: int, height: int, *, with_unknown: bool = False) -> Text:
    """Show the next scheduled change and each rule's verdict, by default only of rules with a reading."""
    policy = model.status.manners
    shown = [rule for rule in policy.rules if with_unknown or rule.verdict != "unknown"]
    rows = [*map(_rule, shown), *map(Text, _limits(model.status))]
    rows = rows or [Text("none applies now; press 6", DIM)]
    if policy.next:
        rows.insert(0, safe_text(policy.next))
    return lines(*rows[:height], width=width)


def _limits(status: Status) -> list[str]:
    line = status.line
    found = [f"trains {100 * one.duty:.0f} % of the time" for one in status.devices[:1] if 0 < one.duty < 1]
    sizes = {
        "uploads at most {}/s": line.up_max,
        "downloads at most {}/s": line.down_max,
        "at most {} of traffic a day": line.today_max,
        "at most {} on disk": status.disk.used_max if status.disk else None,
    }
    return found + [text.format(human_bytes(size)) for text, size in sizes.items() if size]


def quota(line: LineView, width: int) -> Text:
    """Show today's traffic against the daily quota."""
    if line.today_max is None:
        return Text(human_bytes(line.today))
    share = line.today / line.today_max if line.today_max else 1.0
    style = BAD if share >= 1 else WARN if share > 0.8 else GOOD
    return bar(share, width, style).append(f" {human_bytes(line.today)} of {human_bytes(line.today_max)}")


def _device(device: DeviceView, bar_width: int) -> list[Text]:
    name = safe_text(device.name or device.place, "bold")
    for value, unit, limit in ((device.temperature_c, "°C", HOT_C), (device.power_w, "W", None)):
        if value is not None:
            hot = limit is not None and value >= limit
            name.append(f"   {value:.0f} {unit}", BAD if hot else DIM)
    rows = [name]
    share = device.busy if device.own is None else device.own
    if share is not None:
        cap = f" of {100 * device.duty:.0f} %" if device.duty < 1 else ""
        busy = bar(share, bar_width, GOOD, device.duty).append(f" {100 * share:.0f} %{cap}")
        rows.append(labelled("busy", busy))
    total = device.memory_max or device.memory_total
    if device.memory_used is not None and total:
        used = bar(device.memory_used / total, bar_width, GOOD)
        rows.append(
            labelled("memory", used.append(f" {human_bytes(device.memory_used)} of {human_bytes(total)}"))
        )
    return rows


def _rate(value: float, limit: float | None) -> str:
    cap = f" of {human_bytes(limit)}" if limit is not None else ""
    return f"{human_bytes(value)}/s{cap}"


def _rule(rule: RuleView) -> Text:
    symbol, style = VERDICTS[rule.verdict]
    return Text(f"{symbol} ", style).append_text(safe_text(rule.seen))


def headline(model: ViewModel, width: int) -> Text:
    """Show the state, progress, metrics and peer count in one line."""
    status, node = model.status, model.status.node
    label, style = STATES.get(formatting.state(status), (f"● {node.state.upper()}", DIM))
    badge = Text(f" {label} ", f"bold {BACKGROUND} on {style}")
    connected = sum(peer.connected for peer in node.peers)
    pieces = [(0, badge), (3, safe_text(status.swarm.name, "bold"))]
    if node.state != "serving":
        of = f" of {count(node.steps)}" if node.steps else ""
        tested = node.test_loss is not None
        loss, accuracy = (node.test_loss, node.test_accuracy) if tested else (node.loss, node.accuracy)
        is_learnt = node.chats is not None and node.chats.is_memorised
        on, run = "test " if tested and not is_learnt else "", progress.progress_of(status)
        on = f"your {on}" if node.has_own_data and node.peers else on
        measured = progress.measured(run)
        if not on and (latest := curve.latest(status.account)):  # the chart below shows the same
            loss, accuracy, measured = latest.loss, latest.accuracy, latest.time
        style = DIM if progress.is_old(measured, model.time) else ""
        shown = _named(f"{on}loss", number(loss), style)
        if loss is not None and (age := progress.ago(measured, model.time)):
            shown.append(f" ({age})", DIM)
        second = ("perplexity", progress.perplexity(loss)) if run.is_text else ("accuracy", percent(accuracy))
        if node.chats and node.accuracy:
            second = "answers right", percent(node.accuracy, 0)
        pieces += [
            (4, _named("step", count(node.step) + of)),
            (1, shown),
            (2, _named(f"{on}{second[0]}", second[1], style)),
        ]
        if token_bytes := run.test_token_bytes if tested else run.token_bytes:
            pieces.append(
                (3, _named("bits per byte", progress.shown_bits_per_byte(loss, token_bytes), style))
            )
        first = status.swarm.best_by.removeprefix("-")
        own = sorted(node.metrics.items(), key=lambda named: named[0] != first)[:OWN_METRICS_MAX]
        pieces += [(2 + 4 * at, _named(name, number(value), style)) for at, (name, value) in enumerate(own)]
    servers = sum(peer.connected and not peer.trains for peer in node.peers)
    pieces += [
        (2, _named("peers", str(connected - servers))),
        (6, _named("servers", str(servers or "—"))),
        (5, _named("up", human_seconds(status.uptime_s))),
    ]
    return fit([piece for piece in pieces if not piece[1].plain.endswith("—")], width)


def notice(model: ViewModel, width: int) -> Text:
    """Explain the state in full, and suggest a key."""
    why = run_status.situation(model.status, model.time)
    _, style = STATES.get(formatting.state(model.status), STATES["training"])
    if style == GOOD:
        style = WARN if why.remedy == "doctor" else DIM
    return lines(
        *views_run.wrapped(why._replace(text=with_names(why.text, model)), style, width), width=width
    )


def _named(name: str, value: str, style: str = "") -> Text:
    return Text.assemble((f"{name} ", DIM), (value, style))
