"""`bootstrap`: run a node that helps peers find and reach each other, but does not train."""

import click

from p2ptrain.cli.context import daemon_status, find_swarm, pass_home
from p2ptrain.cli.options import trust_option
from p2ptrain.cli.output import say
from p2ptrain.cli.start import start_detached
from p2ptrain.daemon.config import load_config
from p2ptrain.daemon.home import Home
from p2ptrain.daemon.swarms import SwarmFolder, own_identity
from p2ptrain.net.trust.certificates import Role
from p2ptrain.protocol.types import short


@click.command(
    epilog="\b\nExamples:\n  p2ptrain bootstrap p2pt1aaaa… --port 7070 -d\n  p2ptrain bootstrap --page\n\n"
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
@click.option("--page", is_flag=True, help="Serve the swarm's web page to anyone, over plain HTTP.")
@click.option("--page-port", type=click.IntRange(1, 65535), help="TCP port of the page.  [default: 8080]")
@click.option("--page-listen", metavar="ADDRESS", help="Local IP address of the page.  [default: --listen]")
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
    page: bool,
    page_port: int | None,
    page_listen: str | None,
    detach: bool,
    trusted: tuple[str, ...],
) -> None:
    """Admit, introduce and relay for a swarm, without training.

    Run this on a computer that is always on. It needs neither the swarm's task nor a GPU. With INVITE, it
    joins the swarm first. `p2ptrain service install` keeps it running with the same options.
    """
    if invite and swarm is not None:
        raise click.UsageError("INVITE already identifies the swarm; leave out --swarm.")
    if (page_port or page_listen) and not page:
        raise click.UsageError("--page-port and --page-listen need --page.")
    home.prepare()
    running = daemon_status(home)
    if running is not None:
        hint = "" if running.node.state == "serving" and not page else "; run `p2ptrain stop` first"
        say(f"already running (pid {running.pid}, {running.node.state}){hint}")
        return
    own_identity(home)
    if invite:
        from p2ptrain.cli.join import join_once

        folder = join_once(home, " ".join(invite), trusted)
    else:
        folder = find_swarm(home, swarm)
    say(_describe_role(folder))
    network = _given(listen=listen, port=port, address=address)
    place = _given(listen=page_listen, port=page_port)
    if page:
        say(_describe_page(home, folder, page_port))
    if detach:
        flags = [f"--{name}={value}" for name, value in network.items()] + (["--page"] if page else [])
        flags += [f"--page-{name}={value}" for name, value in place.items()]
        start_detached(home, ["bootstrap", "--swarm", folder.path.name, *flags])
        return
    from p2ptrain.cli.foreground import BootstrapOptions, run_bootstrap_node

    run_bootstrap_node(
        home, BootstrapOptions(folder.path.name, network, {"serve": True, **place} if page else {})
    )


def _given(**options: object) -> dict[str, object]:
    return {name: value for name, value in options.items() if value is not None}


def _describe_page(home: Home, folder: SwarmFolder, port: int | None) -> str:
    port = port or load_config(home.config).page.port
    profile = folder.swarm_state().profile
    hint = f"; for links to it, the founder runs `p2ptrain publish --page http://ADDRESS:{port}`"
    return f"its page is on port {port}{'' if profile and profile.pages else hint}"


def _describe_role(folder: SwarmFolder) -> str:
    member, delegates = folder.membership().member, folder.swarm_state().delegates
    if member.role is Role.ISSUER or member.peer in delegates:
        return f"this computer admits, introduces and relays for `{folder.manifest().name}`"
    return (
        f"this computer introduces and relays for `{folder.manifest().name}`, and forwards join requests; "
        "to let it admit members, "
        f"run `p2ptrain swarm delegate {short(member.peer)}` on the computer that created the swarm"
    )
