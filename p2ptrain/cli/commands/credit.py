"""`credit`: show what members have contributed, draw a badge, and move credit to another computer."""

from collections.abc import Callable
from datetime import datetime
from pathlib import Path

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import confirm, json_option, outputs, say, warn, write_json
from p2ptrain.display import overview, roster
from p2ptrain.display.formatting import (
    UNCONFIRMED,
    checked,
    human_bytes,
    human_seconds,
    in_model,
    is_helper,
    is_witnessed,
    table,
    training_time,
)
from p2ptrain.display.names import label
from p2ptrain.display.svg import badge
from p2ptrain.home.credit_files import read_checked, write_checked
from p2ptrain.home.home import Home, lock_home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.membership.credit.collector import ReceiptBook, SavedCredit
from p2ptrain.membership.credit.records import TRANSFERS_MAX, row_of
from p2ptrain.membership.credit.table import CARDS, CreditRow, CreditTotals, OwnCredit
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.operations.home import daemon_status, find_swarm
from p2ptrain.operations.outputs import likeness
from p2ptrain.operations.results.credit import credit_files, read_credit
from p2ptrain.operations.results.overview import read_overview
from p2ptrain.protocol.errors import ConfigError, RemoteProtocolError, writing
from p2ptrain.protocol.types import peer_from_text

Columns = dict[str, Callable[[CreditTotals], str]]

ROWS_SHOWN = 20
WORK: Columns = {"in the model": in_model, "checked": checked}
COLUMNS = ["training", "online", "examples*", "served*"]
TURN_ON = "`p2ptrain config set credit true` turns it on"

swarm_option = click.option("--swarm", metavar="NAME", help="The swarm; by default the one joined last.")


@click.group(
    invoke_without_command=True,
    epilog="\b\nExamples:\n  p2ptrain credit\n  p2ptrain credit --week --card cpu",
)
@swarm_option
@click.option("--week", is_flag=True, help="Rank by this week instead of the total.")
@click.option("--card", type=click.Choice(CARDS), help="List only this GPU class.")
@click.option("--all", "show_all", is_flag=True, help=f"List more than the first {ROWS_SHOWN} members.")
@json_option
@pass_home
def credit(
    home: Home, swarm: str | None, week: bool, card: str | None, show_all: bool, json_file: str | None
) -> None:
    """Show what members have contributed.

    Other members time how long they keep taking in your work, spot-check it if they can, and sign for it.
    To opt out, run `p2ptrain config set credit false`.
    """
    if click.get_current_context().invoked_subcommand:
        return
    folder = _swarm(home, swarm)
    found, status = read_credit(home, folder), daemon_status(home, folder)
    own, everyone = found.own, found.table
    if not found.is_current:
        cause = "no member has answered" if status else "p2ptrain is not running"
        warn(f"{cause}, so these figures are {_age(folder)}, and may be behind the swarm's")
    online = {one.peer for one in roster.members(status) if one.is_online} if status else set()

    def figures(row: CreditRow) -> CreditTotals:
        return row.weeks.get(everyone.week, CreditTotals()) if week else row.total

    def is_own(row: CreditRow) -> bool:
        return own.row is not None and row.id == own.row.id

    rows = [row for row in everyone.rows if card in (None, row.card)]
    rows.sort(key=lambda row: figures(row).merit, reverse=True)
    if json_file is not None:
        write_json(
            {"week": everyone.week, "own": own, "rows": rows, "is_current": found.is_current}, json_file
        )
        return
    work = {name: show for name, show in WORK.items() if any(show(one.total) != "0" for one in everyone.rows)}
    view = read_overview(home, folder)
    facts = [("trains", overview.subject(view)), *overview.rows(view, wall_clock().timestamp())]
    say("".join(f"{name:<7} {text}\n" for name, text in facts))
    _show_own(own, work)
    helpers, rows = [row for row in rows if is_helper(row)], [row for row in rows if not is_helper(row)]
    lines = [
        [
            str(place),
            label(row.name, row.peer)
            + (", you" if is_own(row) else ", online" if row.peer in online else ""),
            row.card,
            *_cells(figures(row), work, "" if week else training_time(row)),
        ]
        for place, row in enumerate(rows, start=1)
        if show_all or place <= ROWS_SHOWN or is_own(row)
    ]
    title = f"members in {everyone.week}" if week else "members in total"
    heading = ["", title, "GPU", *work, *COLUMNS]
    right = "r  " + "r" * (len(work) + len(COLUMNS))
    click.echo("\n" + (table([heading, *lines], right) if rows else "no members to list"))
    if len(lines) < len(rows):
        say(f"{len(rows) - len(lines)} more; --all lists them")
    if helpers:
        shown = [[label(row.name, row.peer), *_cells(figures(row), {})[1::2]] for row in helpers]
        heading = ["helping without training", *COLUMNS[1::2]]
        click.echo("\n" + table([heading, *(shown if show_all else shown[:ROWS_SHOWN])], " rr"))
    if everyone.rows:
        click.echo("\n* unverified: members count their own examples, and any peer can sign for bytes")
    if not all(row.confirmed for row in everyone.rows):
        click.echo(UNCONFIRMED)


@credit.command("badge", epilog="\b\nExample:\n  p2ptrain credit badge me.svg")
@click.argument("file", type=click.Path(path_type=Path), required=False)
@swarm_option
@pass_home
def draw_badge(home: Home, file: Path | None, swarm: str | None) -> None:
    """Write your credit as an SVG badge to FILE or stdout."""
    folder = _swarm(home, swarm)
    row = read_credit(home, folder).own.row
    if row is None:
        raise ConfigError("credit is off, so there is no badge", TURN_ON)
    image = badge(row, folder.manifest().name).encode("ascii", "xmlcharrefreplace")  # for any console
    if file is None:
        click.echo(image.decode(), nl=False)
        return
    outputs().check(file, likeness.badge)
    with outputs().writing(file):
        file.write_bytes(image)
    say(f"wrote {file}; the swarm's page, if it has one, keeps it current at /badge/{row.id}.svg")


@credit.command("transfer", epilog="\b\nExample:\n  p2ptrain credit transfer ID my.credit")
@click.argument("heir", metavar="ID")
@click.argument("file", type=click.Path(path_type=Path))
@swarm_option
@pass_home
def transfer(home: Home, heir: str, file: Path, swarm: str | None) -> None:
    """Let the computer with this ID continue your credit.

    `p2ptrain identity show` prints the ID there. Only that computer can use FILE. Once it has accepted, this
    one collects no more credit.
    """
    hint = "run `p2ptrain identity show` on the new computer"
    try:
        peer = peer_from_text(heir.strip())
    except ValueError:
        raise ConfigError("that is not a full id of 52 letters", hint) from None
    folder = _swarm(home, swarm)
    book, membership = credit_files(folder).book(), folder.membership()
    valid_at = min(wall_clock(), membership.member.expires).timestamp() - 1  # it may have been off for months
    if peer == book.codec.me:
        raise ConfigError("that is this computer's own id", hint)
    if len(book.saved.transfers) == TRANSFERS_MAX:
        raise ConfigError(f"credit can move only {TRANSFERS_MAX} times", "use `p2ptrain identity backup`")
    outputs().check_all([file])
    with outputs().writing(file):
        write_checked(file, book.transfer(peer, membership.chain, valid_at))
    say(f"wrote {file}; next, on the new computer: `p2ptrain credit accept {file.name}`")


@credit.command("accept", epilog="\b\nExample:\n  p2ptrain credit accept my.credit")
@click.argument("file", type=click.Path(path_type=Path))
@swarm_option
@click.option("--yes", is_flag=True, help="Replace this computer's credit without asking.")
@pass_home
def accept(home: Home, file: Path, swarm: str | None, yes: bool) -> None:
    """Continue the credit in FILE on this computer. Stop the daemon first.

    It replaces this computer's credit. The two are not added, or friends could pool theirs.
    """
    folder = _swarm(home, swarm)
    files, hint = credit_files(folder), "`p2ptrain credit transfer` on the old computer writes it"
    try:
        book = ReceiptBook(files.codec, read_checked(file, SavedCredit))
    except (OSError, RemoteProtocolError) as error:
        reason = error.strerror if isinstance(error, OSError) else error.detail
        raise ConfigError(f"{file} cannot be accepted: {reason}", hint) from None
    if not book.saved.transfers:
        raise ConfigError(f"{file} is not a transfer", hint)
    with lock_home(home), writing(folder.path):
        old = files.book()
        if old.saved.transfers == book.saved.transfers:
            raise ConfigError(f"{file} was already accepted", "`p2ptrain credit` shows the result")
        had, gets = (row_of(one.record(b"", 0, ""), confirmed=False).total.training_s for one in (old, book))
        if had:
            confirm(
                f"Replace this computer's {human_seconds(had)} of training with {human_seconds(gets)}?", yes
            )
        book.saved.serial += old.saved.serial
        book.saved.card = old.saved.card
        files.save_book(book)
    say(f"this computer continues from {human_seconds(gets)} of training; next: `p2ptrain start`")


def _age(folder: SwarmFolder) -> str:
    try:
        saved = (folder.path / "credit-records").stat().st_mtime
    except OSError:
        return "only this computer's"
    return f"from {datetime.fromtimestamp(saved):%Y-%m-%d %H:%M} or earlier"


def _swarm(home: Home, name: str | None) -> SwarmFolder:
    """Find the swarm that `--swarm` names, before or after the subcommand."""
    parent = click.get_current_context().parent
    return find_swarm(home, name or (parent.params.get("swarm") if parent else None))


def _show_own(own: OwnCredit, work: Columns) -> None:
    row = own.row
    if own.moved_to:
        click.echo(f"your credit has moved to the computer {own.moved_to[:8]}")
    elif row is None:
        click.echo(f"credit is off, and pages do not show you; {TURN_ON}")
    elif not any(map(is_witnessed, [row.total, *row.weeks.values()])):
        click.echo("no credit yet: it starts when this computer trains with another member")
    else:
        periods = [*row.weeks.items(), ("total", row.total)]
        heading = ["your credit", *work, *COLUMNS]
        lines = [[name, *_cells(one, work)] for name, one in periods]
        click.echo(table([heading, *lines], " " + "r" * (len(work) + len(COLUMNS))))
        if row.unconfirmed_s:
            say(f"another {human_seconds(row.unconfirmed_s)} of training has fewer than three witnesses")


def _cells(figures: CreditTotals, work: Columns, training: str = "") -> list[str]:
    return [
        *(show(figures) for show in work.values()),
        training or human_seconds(figures.training_s),
        human_seconds(figures.online_s),
        f"{figures.examples:,}",
        human_bytes(figures.served_bytes),
    ]
