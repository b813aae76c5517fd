"""`bootstrap`: run a node that helps peers find and reach each other, but does not train."""

import sys
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.context import daemon_status, find_swarm, pass_home
from p2ptrain.cli.options import trust_option
from p2ptrain.cli.output import say
from p2ptrain.cli.start import start_detached
from p2ptrain.daemon.home import Home
from p2ptrain.protocol.types import short

if TYPE_CHECKING:
    from p2ptrain.daemon.swarms import SwarmFolder


@click.command(
    epilog="\b\nExamples:\n  p2ptrain bootstrap p2pt1aaaa… --port 7070 -d\n  p2ptrain bootstrap\n\n"
    "With an invite from `p2ptrain invite --role issuer`, this node can also admit new members."
)
@click.argument("invite", nargs=-1)
@click.option("--swarm", metavar="NAME", help="Swarm to serve, without INVITE.  [default: last joined]")
@click.option("--listen", metavar="ADDRESS", help="Local IP address to listen on.  [default: all]")
@click.option(
    "--port",
    type=click.IntRange(80, 65535),
    help="TCP port: 80, 443, or 1024 and above.  [default: chosen once, then kept]",
)
@click.option("--address", metavar="ADDRESS", help="Public address, if it cannot be detected.")
@click.option("-d", "--detach", is_flag=True, help="Run in the background.")
@trust_option
@pass_home
def bootstrap(
    home: Home,
    invite: tuple[str, ...],
    swarm: str | None,
    listen: str | None,
    port: int | None,
    address: str | None,
    detach: bool,
    trusted: tuple[str, ...],
) -> None:
    """Admit, introduce and relay for a swarm, without training.

    Run this on a computer that is always on. It needs neither the swarm's task nor a GPU. With INVITE, it
    joins the swarm first.
    """
    if invite and swarm is not None:
        raise click.UsageError("INVITE already identifies the swarm; leave out --swarm.")
    home.prepare()
    running = daemon_status(home)
    if running is not None:
        hint = "" if running.node.state == "serving" else "; run `p2ptrain stop` first"
        say(f"already running (pid {running.pid}, {running.node.state}){hint}")
        return
    folder = _find_or_join(home, " ".join(invite), swarm, trusted)
    say(_describe_role(folder))
    network = {"listen": listen, "port": port, "address": address}
    if detach:
        flags = [f"--{name}={value}" for name, value in network.items() if value]
        start_detached(home, ["bootstrap", "--swarm", folder.swarm.hex()[:16], *flags])
        return
    from p2ptrain.cli.foreground import run_bootstrap_node

    run_bootstrap_node(home, folder, {name: value for name, value in network.items() if value is not None})


def _find_or_join(home: Home, invite: str, swarm: str | None, trusted: tuple[str, ...]) -> "SwarmFolder":
    """Return the swarm to serve, redeeming the invite only if this node is not a member yet.

    A service passes the same invite at every start, whether or not an issuer is online.
    """
    from p2ptrain.cli.join import redeem_invite, save_membership
    from p2ptrain.daemon.swarms import Swarms, own_identity
    from p2ptrain.net.members.invite import decode_invite
    from p2ptrain.net.trust.certificates import wall_clock

    identity = own_identity(home)
    if not invite:
        return find_swarm(home, swarm)
    parsed = decode_invite(invite)
    for folder in Swarms(home.swarms).all():
        matches = folder.path.name == parsed.swarm.hex()[:16]
        if matches and folder.membership().member.expires > wall_clock():
            return folder
    return save_membership(home, redeem_invite(parsed, identity), parsed, trusted, ask=sys.stdin.isatty())


def _describe_role(folder: "SwarmFolder") -> str:
    from p2ptrain.net.members.swarm_state import read_state
    from p2ptrain.net.trust.certificates import Role

    membership = folder.membership()
    member, delegates = membership.member, read_state(membership.root_key, folder.state()).delegates
    if member.role is Role.ISSUER or member.peer in delegates:
        return f"this computer admits, introduces and relays for `{folder.manifest().name}`"
    return (
        f"this computer introduces and relays for `{folder.manifest().name}`; to let it admit members, "
        f"run `p2ptrain swarm delegate {short(member.peer)}` on the computer that created the swarm"
    )
