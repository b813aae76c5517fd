"""What the node is doing, and why: the two lines that stand above every screen.

What this computer gives: devices, line, disk, and what its owner's rules say.
"""

from typing import NamedTuple

from rich.text import Text

from p2ptrain.control import formatting
from p2ptrain.control.api import DeviceView, LineView, RuleView, Status
from p2ptrain.control.formatting import human_bytes, human_seconds, number, percent
from p2ptrain_tui.model import Story
from p2ptrain_tui.theme import BAD, DIM, GOOD, GROUND, OTHER, WARN
from p2ptrain_tui.views.charts import bar, small_curve
from p2ptrain_tui.views.text import count, cut, end, fit, labelled, lines, named, said

BAR_WIDTH = 16
HOT_C = 85.0

VERDICTS = {"allows": ("✔", GOOD), "lowers": ("▲", WARN), "pauses": ("‖", WARN), "unknown": ("·", DIM)}


def computer(story: Story, width: int, height: int) -> Text:
    """Draw what training takes from this computer."""
    status, now = story.status, story.rates[-1]
    room = max(4, min(BAR_WIDTH, width - 31))
    rows = [said(warning, WARN) for warning in status.warnings]
    rows += [row for device in status.devices for row in _device(device, room)]
    speeds = [rate.samples for rate in story.rates]
    rows.append(labelled("samples", _flow(speeds, room, GOOD, f"{count(now.samples)} /s")))
    rows += _line(story, room)
    if status.disk is not None:
        rows.append(labelled("disk", human_bytes(status.disk.used)))
    gave = f"{count(status.node.samples)} samples"
    rows.append(labelled("you gave", gave))
    return lines(*rows[:height], width=width)


def rules(story: Story, width: int, height: int) -> Text:
    """Say what the owner's rules allow now, and what comes next, without those that cannot be told here."""
    known = [rule for rule in story.status.manners.rules if rule.verdict != "unknown"]
    return _rules(story, known, width, height)


def all_rules(story: Story, width: int, height: int) -> Text:
    """Say the same, also of rules for which this computer does not tell what they need."""
    return _rules(story, list(story.status.manners.rules), width, height)


def _rules(story: Story, shown: list[RuleView], width: int, height: int) -> Text:
    manners = story.status.manners
    rows = [_rule(rule) for rule in shown] or [Text("no limits are set: 6 settings", DIM)]
    if manners.next:
        rows.insert(0, said(manners.next))
    return lines(*rows[:height], width=width)


def quota(line: LineView, width: int) -> Text:
    """Draw today's bytes against what a day may bring."""
    if line.today_max is None:
        return Text(human_bytes(line.today))
    share = line.today / line.today_max if line.today_max else 1.0
    tone = BAD if share >= 1 else WARN if share > 0.8 else GOOD
    return bar(share, width, tone).append(f" {human_bytes(line.today)} of {human_bytes(line.today_max)}")


def _device(device: DeviceView, room: int) -> list[Text]:
    name = said(device.name or device.place, "bold")
    for value, unit, limit in ((device.temperature_c, "°C", HOT_C), (device.power_w, "W", None)):
        if value is not None:
            hot = limit is not None and value >= limit
            name.append(f"   {value:.0f} {unit}", BAD if hot else DIM)
    rows = [name]
    share = device.busy if device.own is None else device.own
    if share is not None:
        cap = f" of {100 * device.duty:.0f} %" if device.duty < 1 else ""
        busy = bar(share, room, GOOD, device.duty).append(f" {100 * share:.0f} %{cap}")
        rows.append(labelled("busy", busy))
    total = device.memory_max or device.memory_total
    if device.memory_used is not None and total:
        used = bar(device.memory_used / total, room, GOOD)
        rows.append(
            labelled("memory", used.append(f" {human_bytes(device.memory_used)} of {human_bytes(total)}"))
        )
    return rows


def _line(story: Story, room: int) -> list[Text]:
    line = story.status.line
    up = [rate.up for rate in story.rates]
    down = [rate.down for rate in story.rates]
    return [
        labelled("upload", _flow(up, room, OTHER, _rate(up[-1], line.up_max))),
        labelled("download", _flow(down, room, OTHER, _rate(down[-1], line.down_max))),
    ]


def _flow(values: list[float], room: int, tone: str, word: str) -> Text:
    return small_curve(values, room, tone).append(f" {word}")


def _rate(value: float, most: float | None) -> str:
    cap = f" of {human_bytes(most)}" if most is not None else ""
    return f"{human_bytes(value)}/s{cap}"


def _rule(rule: RuleView) -> Text:
    sign, tone = VERDICTS[rule.verdict]
    return Text(f"{sign} ", tone).append_text(said(rule.seen))


class Sign(NamedTuple):
    """A state for a glance: a character, a word, a colour."""

    sign: str
    word: str
    tone: str


SIGNS = {
    "starting": Sign("◌", "STARTING", WARN),
    "training": Sign("●", "TRAINING", GOOD),
    "paused": Sign("‖", "PAUSED", WARN),
    "recovering": Sign("▲", "RECOVERING", BAD),
    "serving": Sign("●", "SERVING", GOOD),
    "finished": Sign("✔", "FINISHED", GOOD),
    "left": Sign("○", "ENDED", DIM),
}


def headline(story: Story, width: int) -> Text:
    """Say what happens now, in one row: the state, how far, how good, with whom."""
    status, node = story.status, story.status.node
    sign = SIGNS.get(node.state, Sign("●", node.state.upper(), DIM))
    badge = Text(f" {sign.sign} {sign.word} ", f"bold {GROUND} on {sign.tone}")
    met = sum(peer.connected for peer in node.peers)
    pieces = [(0, badge), (3, said(status.swarm.name, "bold"))]
    if node.state != "serving":
        of = f" of {count(node.steps)}" if node.steps else ""
        tested = node.test_loss is not None
        loss, accuracy = (node.test_loss, node.test_accuracy) if tested else (node.loss, node.accuracy)
        on = "test " if tested else ""
        pieces += [
            (2, _named("step", count(node.step) + of)),
            (4, _named(f"{on}loss", number(loss))),
            (1, _named(f"{on}accuracy", percent(accuracy))),
        ]
    pieces += [
        (2, _named("peers", str(met))),
        (5, _named("up", human_seconds(status.uptime_s))),
    ]
    return fit([piece for piece in pieces if not piece[1].plain.endswith("—")], width)


def notice(story: Story, width: int) -> Text:
    """Say why, and which key helps, in one row."""
    why, key = _why(story.status, story.time)
    why = named(why, story)
    hint = Text(f"   {key}", GOOD) if key else Text()
    tone = SIGNS.get(story.status.node.state, SIGNS["training"]).tone
    words = said(why, DIM if tone == GOOD else tone)
    return cut(words, width - hint.cell_len - 1).append_text(hint)


def _why(status: Status, now: float) -> tuple[str, str]:
    """Return a sentence, and the key that repairs what it says."""
    node, manners = status.node, status.manners
    if node.state == "paused":
        until = manners.until or node.until
        more = f" until {end(until, now)}" if until else ""
        return (manners.sentence or node.reason) + more, "p go on"
    if node.state == "recovering":
        return node.reason, "5 logs"
    if status.asking:
        return "somebody on the local network asks to join", "a let them in"
    if node.state in ("training", "serving") and not node.peers:
        return "only you so far; others make it faster", "i invite them"
    if node.state == "training" and not any(peer.connected for peer in node.peers):
        return "none of the other members can be reached: training goes on alone", "d doctor"
    if node.state == "training" and (speed := formatting.speed(node)):
        more = manners.sentence if manners.reason else formatting.limit(node.together)
        return f"{speed}; {more}" if more else speed, ""
    if manners.reason:
        return manners.sentence, ""
    if node.state == "training" and node.activity:
        return f"{node.reason}: {node.activity}", ""
    return node.reason, ""


def _named(name: str, value: str) -> Text:
    return Text.assemble((f"{name} ", DIM), value)
