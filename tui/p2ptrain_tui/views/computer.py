"""Views of this computer: the status lines above every screen, resource use and resource rules."""

import textwrap

from rich.text import Text

from p2ptrain.control import _history, _scores, claims, formatting, progress
from p2ptrain.control.api import DeviceView, LineView, RuleView, Status
from p2ptrain.control.formatting import human_bytes, human_seconds, number, percent
from p2ptrain_tui.connection import ViewModel
from p2ptrain_tui.theme import BACKGROUND, BAD, DIM, GOOD, OTHER, WARN
from p2ptrain_tui.views import count, end_time, fit, labelled, lines, safe_text, truncated, with_names
from p2ptrain_tui.views.charts import bar, sparkline

BAR_WIDTH = 16
HOT_C = 85.0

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
    rows = [safe_text(warning, WARN) for warning in status.warnings]
    rows += [row for device in status.devices for row in _device(device, bar_width)]
    for label, field, style, value in (
        ("samples", "samples", GOOD, f"{count(now.samples)} /s"),
        ("upload", "up", OTHER, _rate(now.up, status.line.up_max)),
        ("download", "down", OTHER, _rate(now.down, status.line.down_max)),
    ):
        history = [getattr(rate, field) for rate in model.rates]
        rows.append(labelled(label, sparkline(history, bar_width, style).append(f" {value}")))
    if status.disk is not None:
        rows.append(labelled("disk", human_bytes(status.disk.used)))
    rows.append(labelled("trained", f"{count(status.node.samples)} samples"))
    if lost := _history.lost(status):
        rows.append(labelled("lost", lost))
    earned = [labelled("credit", credit)] if (credit := formatting.credit(status.credit, facts_max=1)) else []
    return lines(*rows[: max(1, height - len(earned))], *earned, width=width)


def computer_title(model: ViewModel, width: int) -> Text:
    return truncated(safe_text(": ".join(filter(None, ("this computer", model.status.role.name)))), width)


def greeting(model: ViewModel, width: int, height: int) -> Text:
    """Show the warnings with their remedies, what happened while the user was away, and any advice."""
    warnings = ((one, WARN) for one in model.status.warnings)
    texts = *warnings, (model.away, GOOD), (model.status.role.advice, WARN)
    rows = [safe_text(row, style) for text, style in texts for row in textwrap.wrap(text, max(10, width))]
    return lines(*rows[:height], width=width)


def rules(model: ViewModel, width: int, height: int, *, with_unknown: bool = False) -> Text:
    """Show the next scheduled change and each rule's verdict, by default only of rules with a reading."""
    policy = model.status.manners
    shown = [rule for rule in policy.rules if with_unknown or rule.verdict != "unknown"]
    rows = [_rule(rule) for rule in shown] or [Text("no limits; press 6 for settings", DIM)]
    if policy.next:
        rows.insert(0, safe_text(policy.next))
    return lines(*rows[:height], width=width)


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
        on, run = "test " if tested else "", progress.progress_of(status)
        on = f"your {on}" if node.has_own_data and node.peers else on
        measured = progress.measured(run)
        style = DIM if progress.is_old(measured, model.time) else ""
        shown = _named(f"{on}loss", number(loss), style)
        if loss is not None and (age := progress.ago(measured, model.time)):
            shown.append(f" ({age})", DIM)
        second = ("perplexity", progress.perplexity(loss)) if run.is_text else ("accuracy", percent(accuracy))
        if token_bytes := run.test_token_bytes if tested else run.token_bytes:
            second = "bits per byte", progress.shown_bits_per_byte(loss, token_bytes)
        pieces += [
            (4, _named("step", count(node.step) + of)),
            (1, shown),
            (2, _named(f"{on}{second[0]}", second[1], style)),
        ]
    servers = sum(peer.connected and not peer.trains for peer in node.peers)
    pieces += [
        (2, _named("peers", str(connected - servers))),
        (6, _named("bootstraps", str(servers or "—"))),
        (5, _named("up", human_seconds(status.uptime_s))),
    ]
    return fit([piece for piece in pieces if not piece[1].plain.endswith("—")], width)


def notice(model: ViewModel, width: int) -> Text:
    """Explain the state in one line, and suggest a key."""
    why, key = _explanation(model.status, model.time)
    why = with_names(why, model)
    hint = Text(f"   {key}", GOOD) if key else Text()
    _, style = STATES.get(formatting.state(model.status), STATES["training"])
    text = safe_text(why, DIM if style == GOOD else style)
    return truncated(text, width - hint.cell_len - 1).append_text(hint)


def _explanation(status: Status, now: float) -> tuple[str, str]:
    """Return the explanation and the suggested key."""
    node, policy = status.node, status.manners
    if node.state == "paused":
        until = policy.until or node.until
        more = f" until {end_time(until, now)}" if until else ""
        return (policy.sentence or node.reason) + more, "p resume"
    if node.state == "recovering":
        return node.reason, "5 logs"
    if status.asking:
        return "a computer on the local network wants to join", "a admit"
    if node.download:
        return f"shared weights {_history.download(status)}", ""
    if status.is_stalled:
        return node.reason, "5 logs"
    others = [peer for peer in node.peers if peer.trains or node.state == "serving"]
    if node.state in ("training", "serving") and not others:
        return "no peers yet; others can train with you", "i invite"
    if node.state == "training" and not any(peer.connected for peer in others):
        return "no other member is reachable; training continues alone", "d doctor"
    if status.role.why and status.role.name != "trainer":
        return status.role.why, ""
    if overall := _scores.overall(node, is_text=progress.progress_of(status).is_text):
        return "; ".join(filter(None, (f"overall {overall}", policy.reason and policy.sentence))), ""
    if node.state == "training" and (speed := claims.speed(node)):
        more = policy.sentence if policy.reason else claims.limit(node.together)
        return f"{speed}; {more}" if more else speed, ""
    if policy.reason:
        return policy.sentence, ""
    if node.state == "training" and node.activity:
        return f"{node.reason}: {node.activity}", ""
    return node.reason, ""


def _named(name: str, value: str, style: str = "") -> Text:
    return Text.assemble((f"{name} ", DIM), (value, style))
