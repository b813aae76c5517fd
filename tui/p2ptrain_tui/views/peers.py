"""How this node reaches the others: a tree with itself at the root.

The table of peers: its columns, how it is sorted and filtered.

Who takes part: rows of the table of peers, and the few that the overview has room for.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from rich.cells import set_cell_size
from rich.text import Text

from p2ptrain.control.api import PeerTraffic
from p2ptrain.control.formatting import human_bytes, human_seconds, number, percent
from p2ptrain.node.view import PeerView
from p2ptrain.protocol.types import clean
from p2ptrain_tui.model import Story
from p2ptrain_tui.theme import BAD, DIM, GOOD, OTHER, WARN
from p2ptrain_tui.views.charts import bar
from p2ptrain_tui.views.computer import quota
from p2ptrain_tui.views.text import count, labelled, lines, paragraph, said

QUIET_S = 60.0
"""No report for so long: a peer is shown as quiet."""


ORDER = ("you", "trains", "relayed", "done", "helps", "quiet", "away", "refused")
"""Words for what a peer does, as they are sorted."""


class Row(NamedTuple):
    """One member, or this node itself (`you`)."""

    peer: str
    name: str
    you: bool
    sign: str
    word: str
    tone: str
    accuracy: float | None
    loss: float | None
    step: int | None
    path: str
    rtt_s: float | None
    up: float
    down: float
    age_s: float | None
    trouble: str

    @property
    def order(self) -> tuple[int, str]:
        """This node first, then who trains, who helps, who is away; each group by name."""
        return ORDER.index(self.word), self.name


def rows(story: Story) -> list[Row]:
    """Return everybody, this node first."""
    node = story.status.node
    own = Row(
        story.status.peer, story.status.name, True, "●", "you", GOOD, node.accuracy, node.loss, node.step,
        "", None, story.rates[-1].up, story.rates[-1].down, None, "",
    )  # fmt: skip
    return [own, *(_row(peer, story.traffic.get(peer.peer)) for peer in node.peers)]


def race(story: Story, width: int, height: int) -> Text:
    """Draw who is how good, the best first; this node is always among them."""
    known = sorted(rows(story), key=_quality)
    if len(known) == 1:
        return lines(Text("only you so far", DIM), Text("i invite others", GOOD), width=width)
    shown = known if len(known) <= height else known[: max(1, height - 1)]
    own = next(row for row in known if row.you)
    if own not in shown:
        shown[-1] = own
    room = max(4, min(32, width - 36))
    written = [_runner(row, room, width) for row in shown]
    if len(shown) < len(known):
        written.append(Text(f"and {len(known) - len(shown)} more: 2 peers", DIM))
    return lines(*written, width=width)


def details(row: Row, story: Story) -> list[Text]:
    """Say everything that is known of one peer."""
    traffic = story.traffic.get(row.peer)
    exchanged = "—"
    if traffic is not None:
        exchanged = f"↑ {human_bytes(traffic.bytes_sent)}   ↓ {human_bytes(traffic.bytes_received)}"
    found = [
        labelled("name", said(row.name, "bold")),
        labelled("id", said(row.peer)),
        labelled("state", Text(f"{row.sign} {row.word}", row.tone)),
        labelled("path", said(row.path or "—")),
        labelled("traffic", exchanged),
        labelled("result", f"accuracy {percent(row.accuracy)}, loss {number(row.loss)}"),
    ]
    if row.trouble:
        found.append(labelled("trouble", said(row.trouble, WARN)))
    return found


def round_trip(seconds: float | None) -> str:
    """Write how long an answer takes."""
    return "—" if seconds is None else f"{1000 * seconds:.0f} ms"


def age(seconds: float | None) -> str:
    """Write how long ago, in one unit."""
    return "—" if seconds is None else " ".join(human_seconds(seconds).split(" ")[:2])


def _quality(row: Row) -> tuple[bool, float, float]:
    """Sort the best first: by accuracy, else by loss; who reports nothing comes last."""
    unknown = row.accuracy is None and row.loss is None
    return unknown, -(row.accuracy or 0.0), row.loss if row.loss is not None else 0.0


def _row(peer: PeerView, traffic: PeerTraffic | None) -> Row:
    path = traffic.path if traffic else ""
    sign, word, tone = _state(peer, path)
    return Row(
        peer.peer, peer.name or peer.short, False, sign, word, tone, peer.accuracy, peer.loss, peer.step,
        path, traffic.rtt_s if traffic else None, traffic.up if traffic else 0.0,
        traffic.down if traffic else 0.0, peer.age_s, peer.trouble,
    )  # fmt: skip


def _state(peer: PeerView, path: str) -> tuple[str, str, str]:
    if peer.strikes:
        return "✖", "refused", BAD
    if not peer.connected:
        return "○", "away", DIM
    if peer.finished:
        return "✔", "done", GOOD
    if not peer.trains:
        return "◆", "helps", OTHER
    if peer.age_s is not None and peer.age_s > QUIET_S:
        return "▲", "quiet", WARN
    return ("◆", "relayed", OTHER) if path.startswith("relay") else ("●", "trains", GOOD)


def _runner(row: Row, room: int, width: int) -> Text:
    text = Text().append(f"{row.sign} ", row.tone).append_text(_name(row, 16))
    if row.accuracy is not None:
        text.append_text(bar(row.accuracy, room, GOOD if row.you else DIM))
        text.append(f" {100 * row.accuracy:5.1f} % ")
    elif row.loss is not None:
        text.append(f"loss {number(row.loss):<8}")
    else:
        text.append(f"{row.word:<8}", DIM)
    way = row.path.partition(" ")[0] or row.word
    return text.append(f" {way}", DIM) if width - text.cell_len > len(way) else text


def _name(row: Row, width: int) -> Text:
    text = said(row.name, "bold" if row.you else "")
    text.truncate(width - 1, overflow="ellipsis")
    text.pad_right(width - text.cell_len)
    return text


GAP = "  "


class Column(NamedTuple):
    """One column.

    rank: where there is little room, low ones stay. write: returns words and their colour.
    order: what rows are sorted by, the least on top.
    """

    name: str
    width: int
    rank: int
    write: Callable[[Row], tuple[str, str]]
    order: Callable[[Row], Any]
    right: bool = True

    def cell(self, words: str) -> str:
        """Return the words as wide as the column."""
        return words.rjust(self.width) if self.right else set_cell_size(words, self.width)


def _roster_state(row: Row) -> tuple[str, str]:
    return f"{row.sign} {row.word}", row.tone


def _roster_name(row: Row) -> tuple[str, str]:
    return clean(row.name), f"bold {GOOD}" if row.you else ""


def _path(row: Row) -> tuple[str, str]:
    way, _, end = row.path.partition(" ")
    relay = end.removeprefix("through ") if way == "relay" else ""
    return (f"{way} {relay}", DIM) if way else (clean(row.trouble), WARN)


def _figure(write: Callable[[Row], str]) -> Callable[[Row], tuple[str, str]]:
    return lambda row: (word := write(row), DIM if word == "—" else "")


def _least(value: float | None) -> tuple[bool, float]:
    return value is None, value or 0.0


def _most(value: float | None) -> tuple[bool, float]:
    return value is None, -(value or 0.0)


def _percent(row: Row) -> str:
    return "—" if row.accuracy is None else f"{100 * row.accuracy:.1f} %"


def _step(row: Row) -> str:
    return "—" if row.step is None else count(row.step)


def _rate(value: float) -> str:
    return human_bytes(value) if value >= 1 else "—"


COLUMNS = (
    Column("state", 10, 0, _roster_state, lambda row: row.order, right=False),
    Column("peer", 16, 0, _roster_name, lambda row: row.name.lower(), right=False),
    Column("accuracy", 8, 0, _figure(_percent), lambda row: _most(row.accuracy)),
    Column("loss", 7, 3, _figure(lambda row: number(row.loss)), lambda row: _least(row.loss)),
    Column("step", 8, 3, _figure(_step), lambda row: _most(row.step)),
    Column("RTT", 7, 1, _figure(lambda row: round_trip(row.rtt_s)), lambda row: _least(row.rtt_s)),
    Column("↑ /s", 8, 4, _figure(lambda row: _rate(row.up)), lambda row: -row.up),
    Column("↓ /s", 8, 4, _figure(lambda row: _rate(row.down)), lambda row: -row.down),
    Column("heard", 6, 5, _figure(lambda row: age(row.age_s)), lambda row: _least(row.age_s)),
    Column("path", 12, 2, _path, lambda row: row.path, right=False),
)


def columns_for(width: int) -> tuple[Column, ...]:
    """Return the columns that have room, in their order; the last one takes what is left."""
    kept = list(COLUMNS)
    while (left := width - sum(column.width + len(GAP) for column in kept)) < 0 and len(kept) > 3:
        kept.remove(max(reversed(kept), key=lambda column: column.rank))
    last = kept.pop()
    return (*kept, last if last.right else last._replace(width=last.width + max(0, left)))


def head(columns: tuple[Column, ...]) -> Text:
    """Write the names of columns."""
    return Text(GAP.join(column.cell(column.name) for column in columns), no_wrap=True)


def written(row: Row, columns: tuple[Column, ...]) -> Text:
    """Write one row."""
    text = Text(no_wrap=True)
    for column in columns:
        words, tone = column.write(row)
        text.append(column.cell(words), tone).append(GAP)
    return text


def arrange(rows: list[Row], column: str, *, reverse: bool, words: str) -> list[Row]:
    """Return the rows in which all the words stand, sorted by a column."""
    wanted = words.lower().split()
    found = [
        row
        for row in rows
        if all(word in f"{row.name} {row.word} {row.path} {row.peer}".lower() for word in wanted)
    ]
    order = next(one.order for one in COLUMNS if one.name == column)
    return sorted(found, key=order, reverse=reverse)


NAME_WIDTH = 18
SHOWN_MAX = 50
"""Members of one branch; the table of peers has them all."""


class Branch(NamedTuple):
    """Members that are reached in one way. line: how it is drawn."""

    name: str
    line: str
    tone: str


BRANCHES = {
    "direct": Branch("directly", "━━", GOOD),
    "reverse": Branch("they dial this computer", "━━", GOOD),
    "punched": Branch("through both routers", "╍╍", GOOD),
    "relay": Branch("relayed: slower, and only ciphertext for the relay", "┄┄", OTHER),
    "": Branch("not connected", "  ", DIM),
}


def branches(story: Story) -> dict[str, list[tuple[str, Text]]]:
    """Return for each way that leads to somebody its members by name: key and words."""
    found: dict[str, list[Row]] = {way: [] for way in BRANCHES}
    for row in rows(story)[1:]:
        way = row.path.partition(" ")[0]
        found[way if way in found else ""].append(row)
    shown = {}
    for way, members in found.items():
        members.sort(key=lambda row: (row.name, row.peer))
        leaves = [(row.peer, _leaf(row, BRANCHES[way])) for row in members[:SHOWN_MAX]]
        if len(members) > SHOWN_MAX:
            leaves.append(("more", Text(f"and {len(members) - SHOWN_MAX} more: 2 peers", DIM)))
        if leaves:
            shown[way] = leaves
    return shown


def reach(story: Story, width: int, height: int) -> Text:
    """Say how others find this node."""
    status = story.status
    told = {"internet": status.outside, "router": status.router, "LAN": status.lan}
    told["addresses"] = "  ".join(status.addresses)
    rows = [row for label, words in told.items() for row in paragraph(label, words or "unknown", width)]
    return lines(*rows[:height], width=width)


def traffic(story: Story, width: int, height: int) -> Text:
    """Draw what went over the line, and what the owner allows."""
    status = story.status
    rows = [
        labelled("today", quota(status.line, max(4, width - 40))),
        labelled("month", human_bytes(status.line.month)),
        labelled("this run", f"↑ {human_bytes(status.bytes_sent)}   ↓ {human_bytes(status.bytes_received)}"),
    ]
    return lines(*rows[:height], width=width)


def _leaf(row: Row, branch: Branch) -> Text:
    name = set_cell_size(clean(row.name), NAME_WIDTH)
    text = Text.assemble((f"{branch.line} ", branch.tone), (name, "bold" if row.up else ""))
    if row.path:
        rates = f"   ↑ {human_bytes(row.up):>7}/s  ↓ {human_bytes(row.down):>7}/s"
        text.append(f"{round_trip(row.rtt_s):>7}", GOOD).append(rates, DIM)

        detail = row.path.partition(" ")[2]
        return text.append_text(said(f"   {detail}", DIM))
    return text.append_text(said(row.trouble, WARN))
