"""`join`: become a member by invite, or by request on the local network."""

import asyncio
import sys
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import click

from p2ptrain import strategies
from p2ptrain.cli import own_data
from p2ptrain.cli.context import pass_home, warn_if_missing
from p2ptrain.cli.options import remembered_data_option, trust_option, yes_option
from p2ptrain.cli.output import LINE_CHARS_MAX, plural, say, table, warn
from p2ptrain.cli.progress import waiting
from p2ptrain.cli.start import start
from p2ptrain.cli.task import catalogue, data_label
from p2ptrain.daemon.home import Home, modules_of, untrusted_module_error
from p2ptrain.daemon.logs import nickname
from p2ptrain.daemon.swarms import OwnData, SwarmFolder, Swarms, new_seed, own_identity
from p2ptrain.net.addresses import Address, is_dialable
from p2ptrain.net.members.admission import Welcome
from p2ptrain.net.members.invite import PREFIX, Invite, decode_invite
from p2ptrain.net.members.join import join as join_by_invite
from p2ptrain.net.trust.certificates import Role, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError, InviteError, UnreachableError
from p2ptrain.protocol.manifest import decode_manifest
from p2ptrain.protocol.signed_envelope import sender_of
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.task import check_known

if TYPE_CHECKING:
    from p2ptrain.net.lan.discovery import OpenSwarm


INVITE_HINT = "ask the swarm's founder to run `p2ptrain invite` and send you the invite"


class NothingNearbyError(UnreachableError):
    """No swarm is visible on the local network."""


@click.command(epilog="\b\nExamples:\n  p2ptrain join p2pt1aaaa… --start\n  p2ptrain join")
@click.argument("invite", nargs=-1)
@yes_option
@click.option("--start", "start_now", is_flag=True, help="Start training right away, in this terminal.")
@click.option("-d", "--detach", is_flag=True, help="Start training right away, in the background.")
@remembered_data_option
@trust_option
@pass_home
def join(
    home: Home,
    invite: tuple[str, ...],
    yes: bool,
    start_now: bool,
    detach: bool,
    data: str | None,
    trusted: tuple[str, ...],
) -> None:
    """Join a swarm with INVITE.

    Without INVITE, this searches the local network, and prompts for an invite if it finds no swarm.
    Nothing received from the network is ever run as code.
    """
    path = own_data.resolve_data_path(data)
    parsed = decode_invite(" ".join(invite)) if invite else None
    ask = not yes and sys.stdin.isatty()
    if parsed is not None and not (yes or ask):
        confirm_without_terminal(parsed)
    identity = own_identity(home)
    try:
        welcome = redeem_invite(parsed, identity) if parsed else join_nearby(home, identity, ask=ask)
    except NothingNearbyError as error:
        if not ask:
            raise
        say(error.message)
        parsed = prompt_for_invite()
        welcome = redeem_invite(parsed, identity)
    path = confirm_membership(welcome, identity, ask=ask and parsed is not None, data=path)
    folder = save_membership(home, welcome, parsed, trusted, ask=ask)
    if path:
        folder.save_own_data(OwnData(path))
    if start_now or detach:
        click.get_current_context().invoke(start, swarm=folder.swarm.hex(), detach=detach)
    else:
        lacks_data = folder.manifest().reads_files and not folder.own_data().path
        say(f"next: `p2ptrain start{' --data FILE_OR_FOLDER' * lacks_data}`")


def prompt_for_invite() -> Invite:
    """Prompt for an invite, which may span several lines. Raise InviteError if it is invalid."""
    text = line = click.prompt("Paste the invite", err=True)
    while line.strip() and PREFIX in text.lower():
        with suppress(InviteError):
            return decode_invite(text)
        line = click.prompt("Paste the rest, or press Enter", default="", show_default=False, err=True)
        text += f"\n{line}"
    return decode_invite(text)


def confirm_without_terminal(invite: Invite) -> None:
    """Read a confirmation from a pipe, before contacting any peer.

    Raises:
        InviteError: the invite has expired.
        ConfigError: stdin is empty.
        click.Abort: the user declined.
    """
    invite.check_expiry(wall_clock())
    warn("Members will see your IP address and training results. Join? [y/N]")
    answer = sys.stdin.readline()
    if not answer:
        raise ConfigError("cannot ask for confirmation without a terminal", "add --yes to join")
    if answer.strip().lower() not in ("y", "yes"):
        raise click.Abort


def redeem_invite(invite: Invite, identity: Identity) -> Welcome:
    """Describe an invite and present it to its issuers, which may run on this computer.

    Raises:
        P2PTrainError: the invite has expired, no issuer replied, or the request was refused.
    """
    invite.check_expiry(wall_clock())
    where = ", ".join(dict.fromkeys(str(Address(entry.host, entry.port)) for entry in invite.entry_points))
    say(f"  contacting   {where}")
    say(f"  valid until  {invite.expires_at:%Y-%m-%d %H:%M} UTC, for {plural(invite.uses, 'computer')}")
    with waiting("asking to join"):
        return asyncio.run(join_by_invite(invite, identity, partial(is_dialable, loopback=True)))


def confirm_membership(welcome: Welcome, identity: Identity, *, ask: bool, data: str = "") -> str:
    """Explain what joining means and let the user decide. Return the data path, prompting for it if needed.

    Raises:
        ManifestError: the task or the strategy is not installed.
        click.Abort: the user declined.
    """
    manifest = decode_manifest(welcome.manifest)
    task, strategy = clean(manifest.task, LINE_CHARS_MAX), clean(manifest.strategy)
    check_known(manifest.task)
    strategies.check_known(manifest.strategy)
    listed = next((entry for entry in catalogue() if entry.name == manifest.task), None)
    about = f": {listed.title}; data: {data_label(listed.needs)}" if listed else ", a module you must install"
    show = warn if ask else say  # users must see what they agree to, even with `-q`
    show(f"  swarm        {clean(manifest.name)} ({welcome.membership.swarm.hex()[:8]})")
    show(f"  trains       {task}{about}")
    for line in own_data.describe(manifest):
        show(line)
    show(f"  strategy     {strategy}: see `p2ptrain strategy show {strategy}`")
    show("  you give     computing time, within your own limits: see `p2ptrain config list`")
    show(
        f"  others see   your IP address, the name {nickname(identity.peer)}, your training results; "
        "never files or programs"
    )
    warn_if_missing(manifest.task)
    if ask:
        click.confirm("Join?", default=True, abort=True, err=True)
    if ask and manifest.reads_files and not data:
        data = own_data.resolve_data_path(
            click.prompt("File or folder to train on", "", show_default=False, err=True)
        )
    own_data.check_compatible(manifest, data)
    return data


def save_membership(
    home: Home, welcome: Welcome, invite: Invite | None, trusted: Collection[str], *, ask: bool
) -> SwarmFolder:
    """Save a membership, along with an issuer's invite, which the founder must see.

    The user must approve every local module that the swarm runs, through `trusted` or at a prompt.

    Raises:
        ManifestError: a module is not trusted and `ask` is false.
        click.Abort: the user declined.
    """
    for module in modules_of(decode_manifest(welcome.manifest)).values():
        if module not in trusted:
            if not ask:
                raise untrusted_module_error(module, f"--trust {clean(module)}")
            warn(f"  runs here    `{clean(module)}`: whichever module has that name on this computer")
            click.confirm("Do you know this module and want to run it?", default=False, abort=True, err=True)
    folder = Swarms(home.swarms).add(welcome, new_seed())
    if invite is not None and invite.role is Role.ISSUER:
        folder.save_claim(invite)
    folder.save_contacts({sender_of(raw): raw for raw in welcome.contacts})
    manifest = folder.manifest()
    say(f"joined `{manifest.name}`: task {manifest.task}, strategy {manifest.strategy}")
    return folder


def join_nearby(home: Home, identity: Identity, *, ask: bool) -> Welcome:
    """Find a swarm on the local network and ask to join it. Without `ask`, there must be exactly one.

    Raises:
        P2PTrainError: no swarm was found, or the request was refused.
    """
    from p2ptrain.daemon.config import load_config
    from p2ptrain.daemon.lan import interfaces_of
    from p2ptrain.net.lan.discovery import search
    from p2ptrain.net.members.join_request import request_to_join

    interfaces = interfaces_of(load_config(home.config).network)
    if not interfaces:
        raise NothingNearbyError("this computer is not on a local network", INVITE_HINT)
    with waiting("looking for swarms on the local network"):
        found = [swarm for swarm in asyncio.run(search(interfaces)) if swarm.peer != identity.peer]
    if not found:
        raise NothingNearbyError(
            "no swarm is visible on the local network",
            "ask the founder to start p2ptrain and run `p2ptrain swarm visible`, or join by invite",
        )
    chosen = _choose(found, ask)
    say(f"asking to join `{chosen.name}`; members will see your IP address, nickname and training results")
    allow = partial(is_dialable, loopback=False)
    welcome = request_to_join(chosen.peer, chosen.addresses, chosen.swarm, identity, _show_code, allow)
    with waiting("waiting to be admitted; press Ctrl+C to cancel"):
        return asyncio.run(welcome)


def _choose(found: "list[OpenSwarm]", ask: bool) -> "OpenSwarm":
    rows = [
        [str(number), swarm.name, swarm.task, nickname(swarm.peer), swarm.addresses[0].host]
        for number, swarm in enumerate(found, 1)
    ]
    click.echo(table([["", "SWARM", "TASK", "ADMITTED BY", "ADDRESS"], *rows]), err=True)
    if ask:
        number: int = click.prompt("Which swarm", type=click.IntRange(1, len(found)), default=1, err=True)
        return found[number - 1]
    if len(found) > 1:
        raise ConfigError("more than one swarm is visible", "leave out --yes to choose, or join by invite")
    return found[0]


def _show_code(code: str) -> None:
    say(f"\n  your code is  {code}\n")
    say("the other computer must show the same code in: p2ptrain swarm requests")
    say(f"its user then runs: p2ptrain swarm admit {code}")
