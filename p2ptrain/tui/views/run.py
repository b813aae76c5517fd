"""Views of the run as a whole: notices with their keys, the swarm's curve, and the roster in brief."""

import textwrap
from functools import lru_cache

from rich.cells import cell_len, chop_cells, set_cell_size
from rich.text import Text

from p2ptrain.control.run import Account, Member
from p2ptrain.display import curve as display_curve
from p2ptrain.display import roster as display_roster
from p2ptrain.display import run_status
from p2ptrain.display.formatting import number
from p2ptrain.display.names import label
from p2ptrain.display.progress import ago, progress_of
from p2ptrain.protocol.types import clean
from p2ptrain.tui.connection import ViewModel
from p2ptrain.tui.theme import BAD, DIM, GOOD, OTHER, SHADE, WARN
from p2ptrain.tui.views.charts import ChartLine, chart
from p2ptrain.tui.views.common import LINE_CHARS_MAX, fit, lines

KEYS = {
    "resume": "p resume",
    "agree": "p see the costs",
    "settings": "6 settings",
    "doctor": "d doctor",
    "admit": "a admit",
    "invite": "i invite",
    "members": "press 2",
    "restore": "R restore",
    "export": "e export",
}
"""By a notice's remedy."""

LOOKS = {
    "failing": ("✖", BAD),
    "training": ("●", GOOD),
    "finished": ("✔", GOOD),
    "waiting": ("◌", WARN),
    "starting": ("◌", WARN),
    "paused": ("‖", DIM),
    "helping": ("◆", OTHER),
    "server": ("◆", OTHER),
    "unknown": ("·", DIM),
    "away": ("○", DIM),
    "removed": ("✖", BAD),
}
"""By the word for a member's state, in the order of the roster."""

NAME_WIDTH = 13


def wrapped(notice: run_status.Notice, style: str, width: int) -> list[Text]:
    """Return all of a notice and its key, in as many rows as that takes."""
    width = max(10, width)
    text = clean(notice.text, LINE_CHARS_MAX).replace(" %", "\0%")  # the sign stays with its figure
    broken = [row.replace("\0", " ") for row in textwrap.wrap(text, width, break_on_hyphens=False)]
    rows = [Text().append(part, style) for row in broken for part in chop_cells(row, width)]
    if key := KEYS.get(notice.remedy):
        if rows and rows[-1].cell_len + len(key) + 3 <= width:
            rows[-1].append(f"   {key}", GOOD)
        else:
            rows.append(Text(key, GOOD))
    return rows


def work(model: ViewModel, width: int, height: int) -> Text:
    sentence = run_status.Notice(run_status.work(model.status, model.time))
    rows = wrapped(sentence, "bold", width)
    if race := model.status.node.race:
        rows += wrapped(run_status.Notice(f"Race: {race}"), GOOD, width)
    return lines(*rows, width=width)


def curve(account: Account, width: int, height: int) -> Text:
    return _drawn(Account(curve=account.curve, rollbacks=account.rollbacks), width, height)


@lru_cache(maxsize=1)
def _drawn(account: Account, width: int, height: int) -> Text:
    stages, marks = display_curve.layout(account)
    return chart([ChartLine(GOOD, points, SHADE) for points in stages], width, height, number, marks)


def curve_title(model: ViewModel, account: Account, width: int) -> Text:
    last = display_curve.latest(account)
    age = ago(last.time, model.time) if last and not progress_of(model.status).is_finished else ""
    pieces = [
        (
            0,
            Text.assemble(
                "the model: ", (display_curve.trend(account) or "not measured in this stage yet", "bold")
            ),
        ),
        (1, Text(f"({age})" if age else "", DIM)),
        (2, Text(f"by {display_roster.unit(account.example_tokens)}", DIM)),
    ]
    return fit([piece for piece in pieces if piece[1].plain], width, "  ")


def roster(model: ViewModel, account: Account, width: int, height: int) -> Text:
    """List the members, those that fail first."""
    order = list(LOOKS)
    members = sorted(
        account.members, key=lambda one: (order.index(display_roster.state_of(one).word), -one.seen)
    )
    shown = members if len(members) <= height else members[: max(1, height - 1)]
    names = [_name(one, model) for one in shown]
    name_width = max(map(cell_len, names), default=0)
    rows = [
        _row(one, set_cell_size(name, name_width), model, account, width)
        for one, name in zip(shown, names, strict=True)
    ]
    if len(shown) < len(members):
        rows.append(Text(f"and {len(members) - len(shown)} more; press 2", DIM))
    return lines(*rows, width=width)


def _name(member: Member, model: ViewModel) -> str:
    name = label(set_cell_size(clean(member.name), NAME_WIDTH).rstrip(), member.peer)
    return "you" if member.peer == model.status.peer else name


def _row(member: Member, name: str, model: ViewModel, account: Account, width: int) -> Text:
    state = display_roster.state_of(member)
    symbol, style = LOOKS[state.word]
    head = Text.assemble((f"{symbol} ", style), name, (f" {state.word}", style))
    if member.is_online:
        head.pad_right(len("training") - len(state.word))
    else:
        head = fit([(0, head), (1, Text(display_roster.last_visit(member, model.time), DIM))], width, " ")
    tokens = account.example_tokens
    speed = f"{display_roster.speed(member, tokens)} {display_roster.unit(tokens)}/s"
    facts = [
        state.reason,
        clean(member.device),
        speed if state.word == "training" and member.examples_per_s else "",
    ]
    return fit([(0, head), *((at, Text(fact, DIM)) for at, fact in enumerate(facts, 1) if fact)], width, "  ")
