"""`bootstrap`: run a node that helps peers find and reach each other, but does not train."""

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import SIZE, trust_option
from p2ptrain.cli.common.output import say
from p2ptrain.cli.common.starting.background import start_detached
from p2ptrain.cli.common.starting.pair_server import is_waiting, pair_server
from p2ptrain.daemon.public.unpaired import WAITING, paired_swarm, unpaired_options
from p2ptrain.home import settings
from p2ptrain.home.config import load_config
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder, Swarms, own_identity
from p2ptrain.net.admission.server_pairing import PairingCode
from p2ptrain.net.trust.certificates import Role
from p2ptrain.operations.home import daemon_status, find_swarm
from p2ptrain.protocol.errors import ConfigError, UnreachableError
from p2ptrain.protocol.types import short
from p2ptrain.protocol.validation import Size

PAIR_HINT = "run `p2ptrain bootstrap --pair -d` here, and then at home the command that it prints"


@click.command(
    epilog="\b\nExamples:\n  p2ptrain bootstrap --pair -d\n  p2ptrain bootstrap p2pt1aaaa… --port 7070 -d\n"
    "  p2ptrain bootstrap --page\n\n"
    "With an invite from `p2ptrain invite --role issuer`, this node can also admit new members."
)
@click.argument("invite", nargs=-1)
@click.option(
    "--pair",
    is_flag=False,
    flag_value="",
    metavar="[CODE]",
    help="Wait for the founder's `p2ptrain publish --server`, then also serve the page.",
)
@click.option("--swarm", metavar="NAME", help="Swarm to serve, without INVITE.  [default: last joined]")
@click.option("--listen", metavar="ADDRESS", help="Local IP address to listen on.  [default: all]")
@click.option(
    "--port",
    type=click.IntRange(80, 65535),
    help="TCP port: 80, 443, or 1024 and above.  [default: 7070 with --pair; else chosen once]",
)
@click.option("--address", metavar="ADDRESS", help="Public address, if it cannot be detected.")
@click.option("--page", is_flag=True, help="Serve the swarm's web page to anyone, over plain HTTP.")
@click.option("--page-port", type=click.IntRange(1, 65535), help="TCP port of the page.  [default: 8080]")
@click.option("--page-listen", metavar="ADDRESS", help="Local IP address of the page.  [default: --listen]")
@click.option("--per-month", type=SIZE, help="Traffic that it may use, both ways; sets limits.per_month.")
@click.option("-d", "--detach", is_flag=True, help="Run in the background.")
@trust_option
@pass_home
def bootstrap(
    home: Home,
    invite: tuple[str, ...],
    pair: str | None,
    swarm: str | None,
    listen: str | None,
    port: int | None,
    address: str | None,
    page: bool,
    page_port: int | None,
    page_listen: str | None,
    detach: bool,
    trusted: tuple[str, ...],
    per_month: int | None = None,
) -> None:
    """Admit, introduce and relay for a swarm, without training.

    Run this on a computer that is always on. It needs neither the swarm's task nor a GPU. With --pair, the
    founder's computer dials this one, which works from behind any router. With INVITE, this computer dials a
    member. `p2ptrain service install` keeps it running with the same options.
    """
    if sum((bool(invite), swarm is not None, pair is not None)) > 1:
        raise click.UsageError("INVITE, --pair and --swarm each identify the swarm; give only one.")
    if (page_port or page_listen) and not page and pair is None:
        raise click.UsageError("--page-port and --page-listen need --page.")
    code = PairingCode.parse(pair) if pair else None
    home.prepare()
    folder = None if pair is None else _already_paired(home, code)
    if running := daemon_status(home):
        is_wanted = not page if pair is None else folder and folder.swarm.hex() == running.swarm.id
        is_wanted = is_wanted and per_month in (None, load_config(home.config).limits.per_month)
        hint = "" if running.node.state == "serving" and is_wanted else "; run `p2ptrain stop` first"
        say(f"already running (pid {running.pid}, {running.node.state}){hint}")
        return
    own_identity(home)
    if per_month is not None:
        settings.write(home.config, "limits.per_month", str(Size(per_month)))
    network = _given(listen=listen, port=port, address=address)
    place = _given(listen=page_listen, port=page_port)
    if pair is not None and folder is None:
        pair_server(home, code, network, place, trusted, detach=detach)
        return
    if is_waiting(home):
        raise ConfigError(WAITING, "run `p2ptrain stop` first")
    folder, page = folder or _choose_swarm(home, " ".join(invite), swarm, trusted), page or pair is not None
    say(_describe_role(folder))
    if page and pair is None:
        say(_describe_page(home, folder, page_port))
    if detach:
        flags = [f"--{name}={value}" for name, value in network.items()] + (["--page"] if page else [])
        flags += [f"--page-{name}={value}" for name, value in place.items()]
        start_detached(home, ["bootstrap", "--swarm", folder.path.name, *flags])
        return
    from p2ptrain.cli.common.starting.foreground import BootstrapOptions, run_bootstrap_node

    run_bootstrap_node(
        home, BootstrapOptions(folder.path.name, network, {"serve": True, **place} if page else {})
    )


def _already_paired(home: Home, code: PairingCode | None) -> SwarmFolder | None:
    """Return the swarm to serve, since users repeat the same line after a reboot."""
    if code is not None:
        return paired_swarm(home, code.identity.peer)
    folder = None if unpaired_options(home) else paired_swarm(home, None)
    if folder is not None:
        say(f"already paired for `{folder.title}`; for another swarm, use its founder's command with a code")
    return folder


def _choose_swarm(home: Home, invite: str, name: str | None, trusted: tuple[str, ...]) -> SwarmFolder:
    if invite:
        from p2ptrain.cli.common.joining import join_once

        try:
            return join_once(home, invite, trusted)
        except UnreachableError as error:
            hint = f"if the founder is behind a router, let it dial this computer instead: {PAIR_HINT}"
            raise UnreachableError(error.message, hint) from None
    if name is None and not Swarms(home.swarms).all():
        raise ConfigError("this computer is not in a swarm", f"{PAIR_HINT}; or join by invite")
    return find_swarm(home, name)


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
