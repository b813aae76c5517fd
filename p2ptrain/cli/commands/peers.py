"""`peers`: list, ban or rename peers. Bans and aliases apply to this node only."""

from datetime import datetime

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import json_option, say, verbose_option, write_json
from p2ptrain.cli.main import DefaultGroup
from p2ptrain.control.api import PeerCommand, PeerTraffic, Status
from p2ptrain.control.run import Member
from p2ptrain.display import brevity
from p2ptrain.display import roster as display_roster
from p2ptrain.display.formatting import human_bytes, human_seconds, number, percent, round_trip, table
from p2ptrain.display.names import label, with_names
from p2ptrain.display.progress import perplexity, progress_of
from p2ptrain.home.home import Home
from p2ptrain.node.lifecycle import PeerView
from p2ptrain.operations.home import connect, find_swarm
from p2ptrain.protocol.errors import NotRunningError

ALWAYS = "", "MEMBER", "STATE"
"""Other columns are left out while they are empty."""

FIGURES = "RTT", "STEP", "LOSS", "PERPLEXITY", "ACCURACY", "↑", "↓", "SEEN"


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
@verbose_option(also=", with each connection")
@pass_home
def list_(home: Home, json_file: str | None) -> None:
    """List the other members, with their states and last visits."""
    status = connect(home).status()
    roster = display_roster.members(status)
    if json_file is not None:
        write_json({"peers": status.node.peers, "traffic": status.traffic}, json_file)
        return
    if not (status.node.peers or roster[1:]):
        say("no peers yet; run `p2ptrain invite` to let others join")
        return
    rows = _rows(status, not brevity.is_on())
    heading = [name for name in rows[0] if name in ALWAYS or any(row[name] not in ("", "—") for row in rows)]
    right = "".join("r" if name in FIGURES or name.endswith("/S") else " " for name in heading)
    click.echo(table([heading, *([row[name] for name in heading] for row in rows)], right=right))
    if "LOSS" in heading:
        whose = "each member's own " if status.node.has_own_data or status.node.overall else ""
        say(f"LOSS is self-reported, on {whose}held-out data")


def _rows(status: Status, verbose: bool) -> list[dict[str, str]]:
    """Return a row for each other member: those that the node knows, and those that only the roster does."""
    members = {one.peer: one for one in display_roster.members(status)[1:]}
    peers = {one.peer: one for one in status.node.peers}
    traffic = {entry.peer: entry for entry in status.traffic}
    names = display_roster.names(status)
    tokens = status.account.example_tokens if status.account else 0
    rows = []
    for id_ in peers | members:
        member, peer, link = members.get(id_) or Member(peer=id_), peers.get(id_), traffic.get(id_)
        kept = display_roster.kept(member), display_roster.loss_of_work(member)
        row = {
            "": "●" if peer and peer.connected else "✖",
            "MEMBER": label(names.get(id_[:8]), id_),
            "STATE": _state(members.get(id_), peer),
            "DEVICE": member.device or "—",
            f"{display_roster.unit(tokens).upper()}/S": display_roster.speed(member, tokens),
            "WORK KEPT": ": ".join(filter(None, kept)),
            "LAST VISIT": display_roster.last_visit(member, datetime.now().timestamp()),
        }
        if verbose:
            row |= {"VERSION": member.version} | _connection(peer, link, names, progress_of(status).is_text)
        rows.append(row | {"ERROR": peer.trouble if peer else ""})
    return rows


def _state(member: Member | None, peer: PeerView | None) -> str:
    if peer and peer.connected and not (member and member.is_online):  # the roster is a moment behind
        return "connected" if peer.trains else "server"
    return display_roster.described(member) if member else "—"


def _connection(
    peer: PeerView | None, link: PeerTraffic | None, names: dict[str, str], is_text: bool
) -> dict[str, str]:
    heading = "PATH", "RTT", "STEP", "LOSS", "PERPLEXITY" if is_text else "ACCURACY", "↑", "↓", "SEEN"
    if peer is None or link is None:
        return dict.fromkeys(heading, "—")
    cells = (
        with_names(link.path, names.get) or "—",
        round_trip(link.rtt_s),
        "—" if peer.step is None else str(peer.step),
        number(peer.loss),
        perplexity(peer.loss) if is_text else percent(peer.accuracy),
        human_bytes(link.bytes_sent),
        human_bytes(link.bytes_received),
        "—" if peer.age_s is None else human_seconds(peer.age_s),
    )
    return dict(zip(heading, cells, strict=True))


@peers.command(epilog="\b\nExample:\n  p2ptrain peers ban k3f7q2xw")
@click.argument("peer")
@pass_home
def ban(home: Home, peer: str) -> None:
    """Ban PEER on this computer. Give its name, or the start of its id.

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
        from p2ptrain.daemon.peers.peer_registry import PeerRegistry, apply_peer_command
        from p2ptrain.net.trust.identity import Identity

        book, node = PeerRegistry(home.peers), Identity.load(home.identity).peer
        _, done = apply_peer_command(find_swarm(home, None), book, node, command, {})
    say(done.message)
