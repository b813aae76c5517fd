"""`invite`: create, list and revoke invites."""

import shutil
from datetime import timedelta
from ipaddress import ip_address
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.context import daemon_status, find_swarm, notify_daemon, pass_home
from p2ptrain.cli.main import DefaultGroup
from p2ptrain.cli.options import DURATION, swarm_option
from p2ptrain.cli.output import json_option, plural, say, table, write_json
from p2ptrain.daemon.home import Home
from p2ptrain.protocol.types import PeerId, peer_from_text

if TYPE_CHECKING:
    from p2ptrain.daemon.swarms import SwarmFolder


@click.group(
    cls=DefaultGroup,
    default="make",
    epilog="\b\nExamples:\n  p2ptrain invite\n  p2ptrain invite --expires 2d --uses 5 --qr\n"
    "  p2ptrain invite list\n\nThe default command is `make`; see `p2ptrain invite make --help`.",
)
def invite() -> None:
    """Create, list or revoke invites."""


@invite.command(
    epilog="\b\nExamples:\n  p2ptrain invite\n  p2ptrain invite --expires 2d --uses 5\n"
    "  p2ptrain invite make friends --qr"
)
@click.argument("name", required=False)
@click.option("--expires", type=DURATION, default="7d", show_default=True, help="How long it is valid.")
@click.option(
    "--uses",
    type=click.IntRange(1, 65535),
    default=20,
    show_default=True,
    help="How many computers can use it.",
)
@click.option(
    "--role",
    type=click.Choice(["member", "issuer"]),
    default="member",
    show_default=True,
    help="Role of the new members. An issuer can also admit others.",
)
@click.option("--qr", is_flag=True, help="Also show a QR code.")
@json_option
@pass_home
def make(
    home: Home, name: str | None, expires: float, uses: int, role: str, qr: bool, json_file: str | None
) -> None:
    """Create an invite. NAME is the swarm (default: the one joined last)."""
    from p2ptrain.daemon.invites import Invites
    from p2ptrain.daemon.reachability import is_only_here
    from p2ptrain.net.trust.certificates import Role
    from p2ptrain.net.trust.identity import Identity

    if expires <= 0:
        raise click.BadParameter("must be greater than zero", param_hint="--expires")
    folder = find_swarm(home, name)
    addresses, absent = _reachability(home, folder)
    node, lifetime = Identity.load(home.identity).peer, timedelta(seconds=expires)
    created = Invites(folder).make(node, addresses, absent, lifetime, uses, Role(role))
    until = created.expires_at
    if json_file is not None:
        result = {"invite": created.encode(), "expires": f"{until:%Y-%m-%dT%H:%M:%SZ}", "uses": uses}
        write_json({**result, "addresses": list(addresses), "id": created.id}, json_file)
        return
    click.echo(created.encode())
    if qr:
        _show_qr(created.encode())
    say(f"valid for {plural(uses, 'computer')} until {until:%Y-%m-%d %H:%M} UTC")
    say("to use it, run: p2ptrain join INVITE --start")
    if created.role is Role.ISSUER:
        say("or, on an always-on computer that should not train: p2ptrain bootstrap INVITE")
    if is_only_here(addresses):
        say("this invite works only on this computer: no network address is known")
    elif not any(ip_address(entry.host).is_global for entry in created.entry_points):
        say("this invite works only on your local network: no public address is known")
    if daemon_status(home) is None and len({entry.peer for entry in created.entry_points}) == 1:
        say("others can join only while p2ptrain is running here: `p2ptrain start`")


def _reachability(home: Home, folder: "SwarmFolder") -> tuple[tuple[str, ...], list[PeerId]]:
    """Return this node's addresses and the unreachable peers, from the daemon if it is running."""
    from p2ptrain.daemon.config import load_config
    from p2ptrain.daemon.reachability import given_addresses

    status = daemon_status(home, folder)
    if status is not None:
        unreachable = [peer.peer for peer in status.node.peers if peer.trouble and not peer.connected]
        return status.addresses, [peer_from_text(peer) for peer in unreachable]
    config = load_config(home.config).network
    return given_addresses(config, config.port or folder.record().port), []


def _show_qr(text: str) -> None:
    from p2ptrain.control.qr import draw_qr, width

    drawn = draw_qr(text.upper())
    click.echo(drawn, color=True)
    if shutil.get_terminal_size().columns < width(drawn):
        say(f"widen the window to {width(drawn)} columns so that the code can be scanned")


@invite.command("list", epilog="\b\nExample:\n  p2ptrain invite list --json")
@click.argument("name", required=False)
@json_option
@pass_home
def list_(home: Home, name: str | None, json_file: str | None) -> None:
    """List the invites created on this computer. NAME is the swarm (default: the one joined last)."""
    from p2ptrain.daemon.invites import Invites
    from p2ptrain.net.trust.certificates import wall_clock

    invites = Invites(find_swarm(home, name)).listed(wall_clock())
    if json_file is not None:
        write_json({"invites": invites}, json_file)
        return
    if not invites:
        say("no invites yet; create one with `p2ptrain invite`")
        return
    rows = [["ID", "STATE", "USED", "LEFT", "EXPIRES"]]
    for entry in invites:
        expires = entry.expires.replace("T", " ").replace("Z", " UTC")
        rows.append([entry.id, entry.state, f"{entry.used} of {entry.uses}", str(entry.left), expires])
    click.echo(table(rows, right="  rr"))


@invite.command(epilog="\b\nExample:\n  p2ptrain invite revoke k3f7q2xw")
@click.argument("id_", metavar="ID")
@swarm_option
@pass_home
def revoke(home: Home, id_: str, name: str | None) -> None:
    """Revoke an invite by its ID or full text. Members that already used it remain."""
    from p2ptrain.daemon.invites import Invites

    folder = find_swarm(home, name)
    say(f"revoked the invite {Invites(folder).revoke(id_)}")
    notify_daemon(home, folder)
