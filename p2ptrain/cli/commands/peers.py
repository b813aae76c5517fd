"""`peers`: list, ban or rename peers. Bans and aliases apply to this node only."""

from datetime import datetime

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import json_option, say, write_json
from p2ptrain.cli.main import DefaultGroup
from p2ptrain.control.api import Account, PeerCommand, Status
from p2ptrain.display import roster as display_roster
from p2ptrain.display.formatting import human_bytes, human_seconds, number, percent, round_trip, table
from p2ptrain.display.names import with_names
from p2ptrain.display.progress import perplexity, progress_of
from p2ptrain.home.home import Home
from p2ptrain.operations.home import connect, find_swarm
from p2ptrain.protocol.errors import NotRunningError


@click.group(
    cls=DefaultGroup,
    default="list",
    epilog="\b\nExamples:\n  p2ptrain peers\n  p2ptrain peers ban k3f7q2xw\n\n"
    "The default command is `list`; see `p2ptrain peers list --help`.",
)
def peers() -> None:
    """List, ban or rename peers."""


@peers.command("list", epilog="\b\nExamples:\n  p2ptrain peers\n  p2ptrain peers list --json")
@json_option
@pass_home
def list_(home: Home, json_file: str | None) -> None:
    """List the peers' connections, and every member's state and last visit."""
    status = connect(home).status()
    roster = display_roster.members(status)
    if json_file is not None:
        write_json({"peers": status.node.peers, "traffic": status.traffic}, json_file)
        return
    if not (status.node.peers or roster[1:]):
        say("no peers yet; run `p2ptrain invite` to let others join")
        return
    if status.node.peers:
        _print_connections(status)
    if status.account is not None:
        click.echo(("\n" if status.node.peers else "") + table(_roster_rows(status.account), right="    r"))


def _roster_rows(account: Account) -> list[list[str]]:
    unit = display_roster.unit(account.example_tokens).upper()
    rows = [["MEMBER", "NAME", "STATE", "DEVICE", f"{unit}/S", "VERSION", "LAST VISIT"]]
    for one in account.members[1:]:
        speed = display_roster.speed(one, account.example_tokens)
        visit = display_roster.last_visit(one, datetime.now().timestamp())
        rows.append(
            [
                one.peer[:8],
                one.name,
                display_roster.described(one),
                one.device or "—",
                speed,
                one.version,
                visit,
            ]
        )
    if any(one.kept_percent is not None for one in account.members[1:]):
        rows[0].append("WORK KEPT")
        for row, one in zip(rows[1:], account.members[1:], strict=True):
            row.append(": ".join(filter(None, (display_roster.kept(one), display_roster.loss_of_work(one)))))
    return rows


def _print_connections(status: Status) -> None:
    traffic = {entry.peer: entry for entry in status.traffic}
    names = display_roster.names(status)
    is_text = progress_of(status).is_text
    second = "PERPLEXITY" if is_text else "ACCURACY"
    rows = [["", "PEER", "NAME", "PATH", "RTT", "STEP", "LOSS", second, "↑", "↓", "SEEN", "ERROR"]]
    for peer in status.node.peers:
        link = traffic[peer.peer]
        rows.append(
            [
                "●" if peer.connected else "✖",
                peer.short,
                peer.name,
                with_names(link.path, names.get) or "—",
                round_trip(link.rtt_s),
                "server" if not peer.trains else "—" if peer.step is None else str(peer.step),
                number(peer.loss),
                perplexity(peer.loss) if is_text else percent(peer.accuracy),
                human_bytes(link.bytes_sent),
                human_bytes(link.bytes_received),
                "—" if peer.age_s is None else human_seconds(peer.age_s),
                peer.trouble,
            ]
        )
    click.echo(table(rows, right="    rrrrrrr"))
    whose = "each member's own " if status.node.has_own_data or status.node.overall else ""
    say(f"LOSS and {second} are self-reported, on {whose}held-out data")


@peers.command(epilog="\b\nExample:\n  p2ptrain peers ban k3f7q2xw")
@click.argument("peer")
@pass_home
def ban(home: Home, peer: str) -> None:
    """Ban PEER on this computer. A prefix of its id is enough.

    This computer stops talking to it and using its weights, in every swarm. Other members are not affected.
    The founder can remove a member for everyone with `p2ptrain swarm revoke`.
    """
    _apply(home, PeerCommand(peer, ban=True))


@peers.command(epilog="\b\nExample:\n  p2ptrain peers unban k3f7q2xw")
@click.argument("peer")
@pass_home
def unban(home: Home, peer: str) -> None:
    """Lift the ban on PEER."""
    _apply(home, PeerCommand(peer, ban=False))


@peers.command(
    epilog="\b\nExamples:\n  p2ptrain peers alias k3f7q2xw 'the old laptop'\n  p2ptrain peers alias k3f7q2xw"
)
@click.argument("peer")
@click.argument("name", default="")
@pass_home
def alias(home: Home, peer: str, name: str) -> None:
    """Give PEER a NAME that only you see. Leave out NAME to remove the alias."""
    _apply(home, PeerCommand(peer, alias=name))


def _apply(home: Home, command: PeerCommand) -> None:
    """Send a command to the daemon, or apply it on disk if none is running."""
    try:
        done = connect(home).peer(command)
    except NotRunningError:
        from p2ptrain.daemon.peers.peer_book import PeerBook, apply_peer_command
        from p2ptrain.net.trust.identity import Identity

        book, node = PeerBook(home.peers), Identity.load(home.identity).peer
        _, done = apply_peer_command(find_swarm(home, None), book, node, command)
    say(done.message)
