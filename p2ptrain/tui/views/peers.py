"""Views of peers: the leaderboard, the peer table and the route tree."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from rich.cells import set_cell_size
from rich.text import Text

from p2ptrain.display import roster, run_status
from p2ptrain.display.formatting import human_bytes, human_seconds, number, percent, round_trip
from p2ptrain.display.progress import OLD_S, perplexity, progress_of, quality
from p2ptrain.display.run_status import SEARCHES
from p2ptrain.node.lifecycle import NodeView, PeerView
from p2ptrain.protocol.types import clean
from p2ptrain.tui.connection import ViewModel
from p2ptrain.tui.theme import BAD, DIM, GOOD, OTHER, WARN
from p2ptrain.tui.views.common import LINE_CHARS_MAX, count, labelled, lines, paragraph, safe_text, with_names
from p2ptrain.tui.views.computer import quota
from p2ptrain.tui.views.run import LOOKS

QUIET_S = 60.0
"""A peer is shown as quiet after this long without a report."""

ORDER = (
    "you", "failing", "training", "relayed", "finished", "done", "waiting", "starting", "paused", "helping",
    "server", "standby", "quiet", "unknown", "away", "refused",
)  # fmt: skip
"""Peer states in sort order."""

GAP = "  "
NAME_WIDTH = 18
SHOWN_MAX = 50
"""Members shown per branch of the route tree. The peer table lists them all."""


class PeerRow(NamedTuple):
    """One member, or this node itself (`you`)."""

    peer: str
    name: str
    you: bool
    symbol: str
    label: str
    style: str
    accuracy: float | None
    loss: float | None
    step: int | None
    path: str
    rtt_s: float | None
    up: float
    down: float
    age_s: float | None
    error: str
    trains: bool = True
    last_move: str = ""
    device: str = ""
    speed: float | None = None
    version: str = ""
    note: str = ""
    has_adopted: bool = False

    @property
    def order(self) -> tuple[int, str]:
        return ORDER.index(self.label), self.name


def rows(model: ViewModel) -> list[PeerRow]:
    """Return a row for this node, followed by one for each peer."""
    node = model.status.node
    own = PeerRow(
        model.status.peer, model.status.name, True, "●", "you", GOOD, node.accuracy, node.loss, node.step,
        "", None, model.rates[-1].up, model.rates[-1].down, None, "", node.state != "serving",
    )  # fmt: skip
    own = _with_move(own, node, model)
    own = own if own.trains else own._replace(step=None)
    peers = {peer.peer: peer for peer in node.peers}
    for peer in sorted(model.members.keys() - {own.peer, *peers}):  # the node has forgotten those that left
        one = model.members[peer]
        peers[peer] = PeerView(peer, peer[:8], one.name, False, "", trains=one.state != "serving")
    found = [own, *(_with_move(_row(peer, model), peer, model) for peer in peers.values())]
    return [_with_roster(row, model) for row in found]


def _with_move(row: PeerRow, member: NodeView | PeerView, model: ViewModel) -> PeerRow:
    move = run_status.move(member, model.status.swarm.strategy, model.names)
    return row._replace(last_move=move, has_adopted=member.last_move.startswith("adopted"))


def _with_roster(row: PeerRow, model: ViewModel) -> PeerRow:
    member = model.members.get(row.peer)
    account = model.status.account
    if member is None or account is None:
        return row
    state = roster.state_of(member)
    if row.label not in ("you", "refused"):
        symbol, style = LOOKS[state.word]
        row = row._replace(symbol=symbol, label=state.word, style=style)
    visit = f"left {roster.last_visit(member, model.time)}" if member.seen and not member.is_online else ""
    losing = f"keeps {roster.kept(member)}" if roster.loss_of_work(member) else ""
    return row._replace(
        device=member.device,
        speed=member.examples_per_s * (account.example_tokens or 1) or None,
        version=member.version,
        note="; ".join(filter(None, (visit, state.reason, losing)))
        or row.error
        or row.path.partition(" ")[0],
    )


def leaderboard(model: ViewModel, width: int, height: int) -> Text:
    """Rank the members that train, lowest loss first. This node is always shown if it is one."""
    known = sorted((row for row in rows(model) if row.trains), key=_quality)
    if all(row.you for row in known):
        return lines(Text("no peers yet", DIM), Text("i invite others", GOOD), width=width)
    shown = known if len(known) <= height else known[: max(1, height - 1)]
    own = next((row for row in known if row.you), None)
    if own is not None and own not in shown:
        shown[-1] = own
    if model.status.swarm.strategy in SEARCHES:
        is_over = model.status.node.state == "finished"  # the line above the tabs then says who won
        written = [_search_row(row, leads=row is known[0] and not is_over) for row in shown]
    else:
        written = [_leaderboard_row(row, width, is_text=progress_of(model.status).is_text) for row in shown]
    if len(shown) < len(known):
        written.append(Text(f"and {len(known) - len(shown)} more; press 2", DIM))
    return lines(*written, width=width)


def details(row: PeerRow, model: ViewModel) -> list[Text]:
    traffic = model.traffic.get(row.peer)
    exchanged = "—"
    if traffic is not None:
        exchanged = f"↑ {human_bytes(traffic.bytes_sent)}   ↓ {human_bytes(traffic.bytes_received)}"
    found = [
        labelled("name", safe_text(row.name, "bold")),
        labelled("id", safe_text(row.peer)),
        labelled("state", Text(f"{row.symbol} {row.label}", row.style)),
        labelled("path", safe_text(row.path or "—")),
        labelled("traffic", exchanged),
        labelled("result", quality(row.loss, row.accuracy, is_text=progress_of(model.status).is_text)),
    ]
    if (member := model.members.get(row.peer)) and (account := model.status.account):
        speed = f"{roster.speed(member, account.example_tokens)} {roster.unit(account.example_tokens)}/s"
        facts = member.device, speed if member.examples_per_s else "", f"version {member.version}"
        seen = "others see this too" if row.you else f"last visit {roster.last_visit(member, model.time)}"
        found[2:3] = [
            labelled("state", safe_text(roster.described(member), row.style).append(f"; {seen}", DIM)),
            labelled("computer", safe_text(", ".join(filter(None, facts)))),
        ]
        if member.kept_percent is not None:
            kept = f"{roster.kept(member)} is in the model", roster.loss_of_work(member)
            found.append(labelled("work", safe_text(": ".join(filter(None, kept)))))
    if row.last_move:
        found.append(labelled("weights", safe_text(row.last_move)))
    if row.error and not (member and row.error == roster.state_of(member).reason):
        found.append(labelled("error", safe_text(row.error, WARN)))
    return found


def age(seconds: float | None) -> str:
    """Format an age in its largest unit only."""
    return "—" if seconds is None else " ".join(human_seconds(seconds).split(" ")[:2])


def _quality(row: PeerRow) -> tuple[bool, float, bool]:
    """Sort by loss, with the author of weights before those who adopted them. Peers with none come last."""
    return row.loss is None, row.loss or 0.0, row.has_adopted


def _row(peer: PeerView, model: ViewModel) -> PeerRow:
    traffic = model.traffic.get(peer.peer)
    path = clean(with_names(traffic.path, model), LINE_CHARS_MAX) if traffic else ""
    symbol, label, style = _state(peer, path)
    return PeerRow(
        peer.peer, peer.name or peer.short, False, symbol, label, style, peer.accuracy, peer.loss, peer.step,
        path, traffic.rtt_s if traffic else None, traffic.up if traffic else 0.0,
        traffic.down if traffic else 0.0, peer.age_s, peer.trouble, peer.trains,
    )  # fmt: skip


def _state(peer: PeerView, path: str) -> tuple[str, str, str]:
    if peer.strikes:
        return "✖", "refused", BAD
    if not peer.connected:
        return "○", "away", DIM
    if peer.finished:
        return "✔", "done", GOOD
    if not peer.trains:
        return "◆", "helping", OTHER
    if peer.paused:
        return "‖", "standby", DIM
    if peer.age_s is not None and peer.age_s > QUIET_S:
        return "▲", "quiet", WARN
    return ("◆", "relayed", OTHER) if path.startswith("relay") else ("●", "training", GOOD)


def _leaderboard_row(row: PeerRow, width: int, *, is_text: bool) -> Text:
    text = Text().append(f"{row.symbol} ", row.style).append_text(_name(row, 16))
    if row.loss is None:
        return text.append(row.label, DIM)
    is_old = row.age_s is not None and row.age_s >= OLD_S
    text.append("loss ", DIM).append(f"{number(row.loss):<7}", DIM if is_old else "")
    second = f"perplexity {perplexity(row.loss)}" if is_text else f"accuracy {percent(row.accuracy, 1)}"
    route = row.path.partition(" ")[0] or row.label
    for piece in (f"{age(row.age_s)} ago" if is_old else second, route):
        if not piece.endswith("—") and width - text.cell_len > len(piece):
            text.append(f" {piece} ", DIM)
    text.rstrip()
    return text


def _search_row(row: PeerRow, *, leads: bool) -> Text:
    text = Text().append(f"{row.symbol} ", row.style).append_text(_name(row, 14))
    if row.loss is None:
        return text.append(row.label, DIM)
    text.append("loss ", DIM).append(f"{number(row.loss):<6} ")
    return text.append("leads", f"bold {GOOD}") if leads else text.append_text(safe_text(row.last_move, DIM))


def _name(row: PeerRow, width: int) -> Text:
    text = safe_text(row.name, "bold" if row.you else "")
    text.truncate(width - 1, overflow="ellipsis")
    text.pad_right(width - text.cell_len)
    return text


class PeerColumn(NamedTuple):
    """A column of the peer table.

    rank: columns with a higher rank are dropped first when space runs out.
    format: returns a cell's text and style.
    order: the sort key.
    """

    name: str
    width: int
    rank: int
    format: Callable[[PeerRow], tuple[str, str]]
    order: Callable[[PeerRow], Any]
    right: bool = True

    def cell(self, value: str) -> str:
        return value.rjust(self.width) if self.right else set_cell_size(value, self.width)


def _state_cell(row: PeerRow) -> tuple[str, str]:
    return f"{row.symbol} {row.label}", row.style


def _name_cell(row: PeerRow) -> tuple[str, str]:
    return clean(row.name), f"bold {GOOD}" if row.you else ""


def _path(row: PeerRow) -> tuple[str, str]:
    route, _, end = row.path.partition(" ")
    relay = end.removeprefix("through ") if route == "relay" else ""
    return (f"{route} {relay}", DIM) if route else (clean(row.error), WARN)


def _numeric(
    name: str, width: int, rank: int, field: str, format: Callable[[float], str], *, descending: bool = False
) -> PeerColumn:
    """Return the column for a numeric field of `PeerRow`. Unknown values are dimmed and come last."""

    def cell(row: PeerRow) -> tuple[str, str]:
        text = "—" if (value := getattr(row, field)) is None else format(value)
        return text, DIM if text == "—" else ""

    def order(row: PeerRow) -> tuple[bool, float]:
        value = getattr(row, field)
        return value is None, (value or 0.0) * (-1 if descending else 1)

    return PeerColumn(name, width, rank, cell, order)


def _rate(value: float) -> str:
    return human_bytes(value) if value >= 1 else "—"


def _words(name: str, width: int, rank: int) -> PeerColumn:
    def text(row: PeerRow) -> str:
        return clean(getattr(row, name), 200)

    return PeerColumn(name, width, rank, lambda row: (text(row), ""), text, right=False)


COLUMNS = (
    PeerColumn("state", 10, 0, _state_cell, lambda row: row.order, right=False),
    PeerColumn("peer", 16, 0, _name_cell, lambda row: row.name.lower(), right=False),
    PeerColumn("id", 8, 3, lambda row: (row.peer[:8], DIM), lambda row: row.peer, right=False),
    _numeric("loss", 7, 4, "loss", number),
    _numeric("accuracy", 8, 7, "accuracy", partial(percent, digits=1), descending=True),
    _words("device", 9, 1),
    _numeric("speed", 7, 2, "speed", lambda rate: f"{float(f'{rate:.2g}'):,.10g}", descending=True),
    _words("version", 10, 3),
    _numeric("step", 8, 7, "step", count, descending=True),
    _numeric("RTT", 7, 5, "rtt_s", round_trip),
    _numeric("↑ /s", 8, 8, "up", _rate, descending=True),
    _numeric("↓ /s", 8, 8, "down", _rate, descending=True),
    _numeric("heard", 6, 9, "age_s", age),
    PeerColumn("path", 12, 6, _path, lambda row: row.path, right=False),
    _words("note", 24, 0),
)


def useful_columns(model: ViewModel) -> tuple[PeerColumn, ...]:
    """Leave out a language model's accuracy, and what a recording without a roster lacks."""
    unused = ["accuracy"] if progress_of(model.status).is_text else []
    unused += ["↑ /s", "↓ /s", "heard", "path"] if model.members else ["device", "speed", "version", "note"]
    return tuple(column for column in COLUMNS if column.name not in unused)


def columns_for(width: int, columns: tuple[PeerColumn, ...] = COLUMNS) -> tuple[PeerColumn, ...]:
    """Return the columns that fit. A left-aligned last column takes the remaining width."""
    kept = list(columns)
    while (left := width - sum(column.width + len(GAP) for column in kept)) < 0 and len(kept) > 3:
        kept.remove(max(reversed(kept), key=lambda column: column.rank))
    last = kept.pop()
    return (*kept, last if last.right else last._replace(width=last.width + max(0, left)))


def format_header(columns: tuple[PeerColumn, ...]) -> Text:
    return Text(GAP.join(column.cell(column.name) for column in columns), no_wrap=True)


def format_row(row: PeerRow, columns: tuple[PeerColumn, ...]) -> Text:
    text = Text(no_wrap=True)
    for column in columns:
        value, style = column.format(row)
        text.append(column.cell(value), style).append(GAP)
    return text


def filter_and_sort(rows: list[PeerRow], column: str, *, reverse: bool, search: str) -> list[PeerRow]:
    """Return the rows that contain all search terms, sorted by a column."""
    wanted = search.lower().split()
    found = [
        row
        for row in rows
        if all(
            term in f"{row.name} {row.label} {row.path} {row.peer} {row.device}".lower() for term in wanted
        )
    ]
    order = next(one.order for one in COLUMNS if one.name == column)
    return sorted(found, key=order, reverse=reverse)


class RouteBranch(NamedTuple):
    """A branch of the route tree, and the line style of its members."""

    name: str
    line: str
    style: str


BRANCHES = {
    "direct": RouteBranch("direct", "━━", GOOD),
    "reverse": RouteBranch("they connect to this computer", "━━", GOOD),
    "punched": RouteBranch("through both routers", "╍╍", GOOD),
    "relay": RouteBranch("relayed: slower, but still end-to-end encrypted", "┄┄", OTHER),
    "": RouteBranch("not connected", "  ", DIM),
}


def branches(model: ViewModel) -> dict[str, list[tuple[str, Text]]]:
    """Return the (key, label) leaves of each route in use, sorted by name."""
    found: dict[str, list[PeerRow]] = {route: [] for route in BRANCHES}
    for row in rows(model)[1:]:
        route = row.path.partition(" ")[0]
        found[route if route in found else ""].append(row)
    shown = {}
    for route, members in found.items():
        members.sort(key=lambda row: (row.name, row.peer))
        leaves = [(row.peer, _leaf(row, BRANCHES[route])) for row in members[:SHOWN_MAX]]
        if len(members) > SHOWN_MAX:
            leaves.append(("more", Text(f"and {len(members) - SHOWN_MAX} more; press 2", DIM)))
        if leaves:
            shown[route] = leaves
    return shown


def reachability(model: ViewModel, width: int, height: int) -> Text:
    status = model.status
    listed = {"internet": status.outside, "router": status.router, "LAN": status.lan}
    listed["addresses"] = "  ".join(status.addresses)
    rows = [row for label, value in listed.items() for row in paragraph(label, value or "unknown", width)]
    return lines(*rows[:height], width=width)


def traffic(model: ViewModel, width: int, height: int) -> Text:
    status = model.status
    rows = [
        labelled("today", quota(status.line, max(4, width - 40))),
        labelled("month", human_bytes(status.line.month)),
        labelled("this run", f"↑ {human_bytes(status.bytes_sent)}   ↓ {human_bytes(status.bytes_received)}"),
    ]
    return lines(*rows[:height], width=width)


def _leaf(row: PeerRow, branch: RouteBranch) -> Text:
    name = set_cell_size(clean(row.name), NAME_WIDTH)
    text = Text.assemble((f"{branch.line} ", branch.style), (name, "bold" if row.up else ""))
    if row.path:
        rates = f"   ↑ {human_bytes(row.up):>7}/s  ↓ {human_bytes(row.down):>7}/s"
        text.append(f"{round_trip(row.rtt_s):>7}", GOOD).append(rates, DIM)
        detail = row.path.partition(" ")[2]
        return text.append_text(safe_text(f"   {detail}", DIM))
    return text.append_text(safe_text(row.error, WARN))
