"""Joining on the local network without an invite: join, swarm visible|requests|admit.

Becoming a member by invite, as `join` and `bootstrap` do.
"""

import asyncio
import sys
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import click

from p2ptrain import strategies
from p2ptrain.cli import own_data
from p2ptrain.cli.context import find_swarm, warn_if_missing
from p2ptrain.cli.main import home_option
from p2ptrain.cli.output import LINE_CHARS_MAX, human_seconds, json_option, say, table, warn, write_json
from p2ptrain.cli.progress import waiting
from p2ptrain.cli.task import catalogue
from p2ptrain.daemon.home import Home, modules_of, unnamed
from p2ptrain.daemon.logs import nickname
from p2ptrain.daemon.swarms import SwarmFolder, Swarms, new_seed
from p2ptrain.net.addresses import Address, is_dialable
from p2ptrain.net.members.invite import PREFIX, Invite, decode_invite
from p2ptrain.net.members.join import Welcome, join
from p2ptrain.net.trust.certificates import Role, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError, InviteError, UnreachableError
from p2ptrain.protocol.manifest import decode_manifest
from p2ptrain.protocol.signed_envelope import sender_of
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.task import check_known

if TYPE_CHECKING:
    from p2ptrain.daemon.home import Home
    from p2ptrain.net.lan.records import OpenSwarm
    from p2ptrain.net.members.join import Welcome
    from p2ptrain.net.trust.identity import Identity


def prompt_for_invite() -> Invite:
    """Let a person paste an invite, of one line or several.

    Raises:
        InviteError: it is none.
    """
    text = line = click.prompt("Paste the invite", err=True)
    while line.strip() and PREFIX in text.lower():
        with suppress(InviteError):
            return decode_invite(text)
        line = click.prompt("The rest of it, or Enter", default="", show_default=False, err=True)
        text += f"\n{line}"
    return decode_invite(text)


def confirm_without_terminal(invite: Invite) -> None:
    """Take an answer from a pipe, before anybody learns of this computer.

    Raises:
        InviteError: it has expired.
        ConfigError: there is no answer.
        click.Abort: it is no.
    """
    invite.check_expiry(wall_clock())
    warn("Members will see your IP address and training results. Join? [y/N]")
    answer = sys.stdin.readline()
    if not answer:
        raise ConfigError("there is no terminal to ask in", "add --yes to join without being asked")
    if answer.strip().lower() not in ("y", "yes"):
        raise click.Abort


def ask_to_join(invite: Invite, identity: Identity) -> Welcome:
    """Say what an invite means, and ask the issuers that it names; this computer may be among them.

    Raises:
        P2PTrainError: it expired, nobody answered, or the answer was no.
    """
    invite.check_expiry(wall_clock())
    where = ", ".join(dict.fromkeys(str(Address(door.host, door.port)) for door in invite.doors))
    say(f"  asks         {where}")
    say(f"  valid until  {invite.expires_at:%Y-%m-%d %H:%M} UTC, for {invite.uses} computer(s)")
    with waiting("asking whoever may let this computer in"):
        return asyncio.run(join(invite, identity, partial(is_dialable, loopback=True)))


def agree(welcome: Welcome, identity: Identity, *, ask: bool, data: str = "") -> str:
    """Say what membership means, and let the person decide; nothing is kept before that.

    Returns the path of the data: the one given, or one that was asked for.

    Raises:
        ManifestError: the task or the strategy is not here.
        click.Abort: the answer was no.
    """
    manifest = decode_manifest(welcome.manifest)
    task, strategy = clean(manifest.task, LINE_CHARS_MAX), clean(manifest.strategy)
    check_known(manifest.task)
    strategies.check_known(manifest.strategy)
    listed = next((one for one in catalogue() if one.name == manifest.task), None)
    about = f": {listed.title}; data: {listed.needs}" if listed else ", a module that must be installed here"
    tell = warn if ask else say  # nobody agrees to what `-q` left out
    tell(f"  swarm        {clean(manifest.name)} ({welcome.membership.swarm.hex()[:8]})")
    tell(f"  trains       {task}{about}")
    for line in own_data.described(manifest):
        tell(line)
    tell(f"  together by  {strategy}: `p2ptrain strategy show {strategy}`")
    tell("  you give     time of this computer, by rules of your own: `p2ptrain config list`")
    tell(
        f"  others see   your IP address, the name {nickname(identity.peer)}, your training results; "
        "never files or programs"
    )
    warn_if_missing(manifest.task)
    if ask:
        click.confirm("Join?", default=True, abort=True, err=True)
    if ask and manifest.reads_files and not data:
        data = own_data.existing(click.prompt("File or folder to train on", "", show_default=False, err=True))
    own_data.compare(manifest, data)
    return data


def keep(
    home: Home, welcome: Welcome, invite: Invite | None, trusted: Collection[str], *, ask: bool
) -> SwarmFolder:
    """Write down what an issuer gave, and the invite if the founder must see it.

    The swarm may run the modules that are `trusted` and no others, see `modules_of`; or the person is asked.

    Raises:
        ManifestError: it would run another one, and nobody can be asked.
        click.Abort: the answer was no.
    """
    for module in modules_of(decode_manifest(welcome.manifest)).values():
        if module not in trusted:
            if not ask:
                raise unnamed(module, f"--trust {clean(module)}")
            warn(f"  runs here    `{clean(module)}`: whatever module is called so on this computer")
            click.confirm("Do you know it, and is it meant for this?", default=False, abort=True, err=True)
    folder = Swarms(home.swarms).add(welcome, new_seed())
    if invite is not None and invite.role is Role.ISSUER:
        folder.save_claim(invite)
    folder.save_contacts({sender_of(raw): raw for raw in welcome.contacts})
    manifest = folder.manifest()
    say(f"joined `{manifest.name}`: {manifest.task} by {manifest.strategy}")
    return folder


BY_INVITE = "ask for an invite: `p2ptrain invite` makes one on the computer that made the swarm"


class NothingNearbyError(UnreachableError):
    """No swarm is shown on the local network."""


@click.command(epilog="\b\nExamples:\n  p2ptrain swarm visible\n  p2ptrain swarm visible friends --off")
@click.argument("name", required=False)
@click.option("--off", is_flag=True, help="Show it no more.")
@home_option
@click.pass_obj
def visible(home: str | None, name: str | None, off: bool) -> None:
    """Show the swarm NAME to everyone on the local network, so that they can ask to join.

    Strangers there then read its name and task. Without this only members find each other.
    """
    from p2ptrain.daemon.config import load_config
    from p2ptrain.daemon.home import find_home

    folder = find_swarm(home, name)
    if folder.issuer() is None:
        raise ConfigError(
            f"this computer admits nobody to `{folder.manifest().name}`", "do this on the one that made it"
        )
    place = find_home(home)
    folder.show(not off)
    if not off and not load_config(place.config).network.lan:
        say(f"it stays hidden as long as {place.config} says `lan = false` under [network]")
    if off:
        say(f"`{folder.manifest().name}` is shown no more")
    else:
        say(f"`{folder.manifest().name}` is shown while p2ptrain runs here; others run: p2ptrain join")
        say("who asks appears in `p2ptrain swarm requests`")


@click.command(epilog="\b\nExample:\n  p2ptrain swarm requests")
@json_option
@home_option
@click.pass_obj
def requests(home: str | None, json_file: str | None) -> None:
    """List who asks to join now, with the code that each of them sees."""
    from p2ptrain.control.client import Client
    from p2ptrain.daemon.home import find_home

    answer = Client(find_home(home).control).requests()
    if json_file is not None:
        write_json(answer, json_file)
    elif answer.requests:
        rows = [[one.code, one.name, one.address, human_seconds(one.waiting_s)] for one in answer.requests]
        click.echo(table([["CODE", "NAME", "ADDRESS", "WAITS"], *rows]))
        say("compare the code with the other screen; then: p2ptrain swarm admit CODE")
    else:
        say("nobody asks" if answer.visible else "nobody can ask: `p2ptrain swarm visible` shows the swarm")


@click.command(epilog="\b\nExample:\n  p2ptrain swarm admit 123 456")
@click.argument("code", nargs=-1, required=True)
@home_option
@click.pass_obj
def admit(home: str | None, code: tuple[str, ...]) -> None:
    """Make a member of whoever shows CODE on its screen."""
    from p2ptrain.control.client import Client
    from p2ptrain.daemon.home import find_home

    say(Client(find_home(home).control).admit(" ".join(code)).message)


def join_nearby(home: "Home", identity: "Identity", *, ask: bool) -> "Welcome":
    """Find swarms on the local network, let the person choose one, and ask to be admitted.

    Args:
        home: whose settings say where to look.
        identity: who asks.
        ask: let the person choose; without, there must be exactly one.

    Raises:
        P2PTrainError: nothing was found, or the answer was no.
    """
    from p2ptrain.daemon.config import load_config
    from p2ptrain.daemon.lan import interfaces_of
    from p2ptrain.net.addresses import is_dialable
    from p2ptrain.net.lan.records import search
    from p2ptrain.net.members.join_request import knock

    here = interfaces_of(load_config(home.config).network)
    if not here:
        raise NothingNearbyError("this computer is in no local network", BY_INVITE)
    with waiting("looking for swarms on the local network"):
        found = [one for one in asyncio.run(search(here)) if one.peer != identity.peer]
    if not found:
        raise NothingNearbyError(
            "no swarm is shown on the local network",
            "`p2ptrain swarm visible` shows it, where it was made and p2ptrain runs; or join by invite",
        )
    chosen = _choose(found, ask)
    say(f"asking to join `{chosen.name}`; others see your IP address, a nickname, your training results")
    allow = partial(is_dialable, loopback=False)
    welcome = knock(chosen.peer, chosen.addresses, chosen.swarm, identity, _show_code, allow)
    with waiting("waiting to be admitted; Ctrl+C gives up"):
        return asyncio.run(welcome)


def _choose(found: "list[OpenSwarm]", ask: bool) -> "OpenSwarm":
    from p2ptrain.daemon.logs import nickname

    rows = [
        [str(number), one.name, one.task, nickname(one.peer), one.addresses[0].host]
        for number, one in enumerate(found, 1)
    ]
    click.echo(table([["", "SWARM", "TASK", "ADMITTED BY", "ADDRESS"], *rows]), err=True)
    if ask:
        number = click.prompt("Which", type=click.IntRange(1, len(found)), default=1, err=True)
    elif len(found) > 1:
        raise ConfigError(
            "more than one swarm is shown", "run it without --yes, and choose; or join by invite"
        )
    else:
        number = 1
    return found[number - 1]


def _show_code(code: str) -> None:
    say(f"\n  your code is  {code}\n")
    say("on the other computer the same code must appear: p2ptrain swarm requests")
    say(f"its owner then runs: p2ptrain swarm admit {code}")
