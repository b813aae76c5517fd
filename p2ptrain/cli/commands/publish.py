"""`publish`: open a swarm to the public."""

from typing import Any, NamedTuple

import click
from msgspec.structs import asdict, replace

from p2ptrain.cli.commands.invite import invite_message, usual_invite
from p2ptrain.cli.common.consent import screen_of
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import yes_option
from p2ptrain.cli.common.output import (
    confirm,
    detail,
    json_option,
    print_for_reading,
    say,
    verbose_option,
    warn,
    write_json,
)
from p2ptrain.cli.common.starting.background import start_detached
from p2ptrain.daemon.peers.invites import Invites
from p2ptrain.daemon.public.profile import set_profile
from p2ptrain.daemon.public.servers import Server, ServerList
from p2ptrain.display import brevity
from p2ptrain.display.invites import secure
from p2ptrain.home import consent
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.invite import Invite, decode_invite
from p2ptrain.net.admission.invite_link import link_of
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.operations.home import daemon_status, find_swarm, notify_daemon
from p2ptrain.operations.privacy import screen
from p2ptrain.operations.swarms import server_limits
from p2ptrain.operations.swarms.pairing import (
    await_server,
    check_page,
    fate_of_invites,
    name_server,
    save_server,
    server_command,
    with_server_pages,
)
from p2ptrain.operations.swarms.publishing import (
    changed_profile,
    first_profile,
    has_public_data,
    public_invite,
)
from p2ptrain.protocol.errors import UnreachableError

PAIRING_S = 30.0
"""For a server that is already waiting: two calls, and the start of its daemon on a small computer."""

WATCH_S = 900.0
"""For a user who has yet to log in to the server and install p2ptrain (guess)."""


@click.command(
    epilog="\b\nExamples:\n"
    "  p2ptrain publish --server example.org\n"
    '  p2ptrain publish --about "Sorts clothes" --licence MIT --page https://example.org\n'
    "  p2ptrain publish --list\n\nRun it again to change one option: the others and the invite are kept."
)
@click.argument("name", required=False)
@click.option("--server", metavar="[CODE@]HOST", help="Pair with the server at this name or IP address.")
@click.option("--about", metavar="TEXT", help="What is trained and why, in up to 600 characters.")
@click.option("--licence", "--license", metavar="NAME", help="Licence of the result, such as Apache-2.0.")
@click.option("--page", "pages", multiple=True, metavar="URL", help="Address of a server's page; up to 4.")
@click.option("--source", metavar="URL", help="Repository that p2ptrain comes from.  [default: this copy's]")
@click.option("--list/--no-list", "listed", default=None, help="Ask to be in lists of swarms.  [default: no]")
@click.option(
    "--samples/--no-samples",
    default=None,
    help="Show the model's output.  [default: only if the data is public or shared]",
)
@click.option(
    "--open/--invite-only",
    "is_open",
    default=None,
    help="Let anyone join.  [default: open, unless --server is added to a swarm of private files]",
)
@yes_option
@json_option
@verbose_option()
@pass_home
def publish(home: Home, /, name: str | None, **options: Any) -> None:
    """Describe a swarm in public, and let anyone join it. NAME is the swarm (default: the one joined last).

    This says what becomes public and asks first. `p2ptrain unpublish` undoes it.

    With --server, a computer that is always on admits newcomers, relays and serves the page. This computer
    dials it, so your router needs no open port. Run this first or `p2ptrain bootstrap --pair -d` there first:
    each prints the command for the other.
    """
    publish_swarm(home, find_swarm(home, name), **options)


def publish_swarm(
    home: Home,
    folder: SwarmFolder,
    *,
    server: str | None = None,
    yes: bool = False,
    may_start: bool = True,
    is_open: bool | None = None,
    json_file: str | None = None,
    **given: Any,
) -> None:
    """Ask, publish, and print the link. `given` holds fields of `Profile`, and `server` is `[CODE@]HOST`.

    Pairing is the daemon's work. If none runs, this starts one; without `may_start` it returns at once, and
    the swarm's next daemon pairs.

    Raises:
        UnreachableError: a server whose code was given did not pair in time. The daemon keeps trying.
    """
    starts = bool(server and may_start) and not folder.manifest().is_attached and not daemon_status(home)
    wanted = ask_to_publish(folder, given, server=server, yes=yes, is_open=is_open, starts=starts)
    carry_out(home, folder, wanted, json_file)


class Publication(NamedTuple):
    """What the user has agreed to. `server` is as typed, and `named` is the server that is to be paired.

    for_friends: the swarm stays closed, and its link is an invite that the page does not show.
    """

    profile: Profile
    is_open: bool
    server: str | None
    named: Server | None
    starts: bool
    yes: bool
    for_friends: bool


def ask_to_publish(
    folder: SwarmFolder,
    given: dict[str, Any],
    *,
    server: str | None,
    yes: bool,
    is_open: bool | None = None,
    starts: bool = False,
    path: str = "",
) -> Publication:
    """Say what becomes public, and ask. This changes nothing. For `path`, see `screen_of`."""
    folder.need_root()
    before, known = folder.swarm_state().profile, ServerList(folder).all()
    # Adding a server changes no audience of private files.
    for_friends = (
        is_open is None and bool(server) and consent.is_private(folder) and not (before and before.invite)
    )
    if is_open is None:
        is_open = not for_friends and (before is None or bool(before.invite))
    if given.get("listed") and not is_open:
        raise click.UsageError("a listed swarm must be open to anyone; use --open.")
    profile = changed_profile(before or first_profile(folder, known), given)
    profile = replace(profile, listed=profile.listed and is_open)
    if is_open or (profile.samples and not (before and before.samples)):
        Invites(folder).check_may_open(admits=is_open)
    named = next((one for one in known if one.code), None)
    if server:
        named = name_server(folder, server, with_page=not given.get("pages"))
        profile = with_server_pages(folder, profile, named)
    if brevity.is_on():
        lines = _in_brief(folder, profile, named if server else None, is_open=is_open) + _server_terms(
            None, starts
        )
    else:
        lines = _consequences(folder, profile, is_open=is_open) + _server_terms(
            named if server else None, starts
        )
    if server and named and named.code:
        older = [
            one for one in folder.swarm_state().servers if (one.host, one.port) != (named.host, named.port)
        ]
        lines += [f"  if you move  {fate_of_invites(one, [named])}" for one in older]
    if screen.is_due(folder):
        lines += screen_of(folder, path)
    (say if yes else warn)("\n".join(lines))
    confirm(brevity.with_more(f"Publish `{folder.title}`?"), yes)
    return Publication(profile, is_open, server, named, starts, yes, for_friends)


def carry_out(home: Home, folder: SwarmFolder, wanted: Publication, json_file: str | None = None) -> None:
    profile, is_open, server, named, starts, yes, for_friends = wanted
    consent.give(folder, folder.swarm_state())
    invite = public_invite(home, folder, profile) if is_open else None
    set_profile(folder, replace(profile, invite=invite.encode() if invite else ""))
    if named and server:
        server_limits.allow_weights(folder)
        save_server(folder, named)
    say(f"published `{folder.title}`; `p2ptrain unpublish` undoes it")
    if starts:
        start_detached(home, ["start", folder.path.name])
    else:
        notify_daemon(home, folder)
    if named is not None:
        is_watched = bool(server) and not yes and json_file is None
        named = _pair(home, folder, named, is_waiting="@" in (server or ""), is_watched=is_watched)
    personal = usual_invite(home, folder) if for_friends else None
    _report(home, folder, named if named and named.code else None, json_file, personal)


def _pair(home: Home, folder: SwarmFolder, server: Server, *, is_waiting: bool, is_watched: bool) -> Server:
    """Tell the user what is left to do, and wait for a server that is waiting or that the user sees to."""
    is_running = daemon_status(home, folder) is not None
    if server.code and not is_waiting:
        warn(f"on {server.host}, install p2ptrain and run this command; its code is secret:")
        warn(f"  {server_command(folder, server)}")
    if server.code and is_running and (is_waiting or is_watched):
        server = await_server(folder, server, PAIRING_S if is_waiting else WATCH_S)
    if server.code is None:
        say(f"paired with {server.host}: it admits new members, relays and serves the page without you")
        server_limits.report(folder, server.capacity)
        check_page(folder, server)
    elif not is_running:
        say(f"p2ptrain calls {server.host} as soon as this swarm runs here")
        if folder.manifest().plan is not None:
            say(f"`p2ptrain publish --server {server.address}` then says whether the plan fits that server")
    elif is_waiting:
        raise UnreachableError(
            f"{server.address} is not paired yet: {server.problem or 'no answer'}",
            f"open TCP port {server.port} in its firewall, and run `{server_command(folder, server)}` there; "
            "p2ptrain keeps calling, and `p2ptrain publish` then prints the link",
        )
    else:
        so_far = f" (so far: {server.problem})" if server.problem else ""
        say(f"p2ptrain keeps calling {server.host} in the background{so_far}")
    return server


def _report(
    home: Home, folder: SwarmFolder, unpaired: Server | None, json_file: str | None, personal: Invite | None
) -> None:
    """Print the link from the saved profile, to which the daemon may have added the server."""
    profile = folder.swarm_state().profile or Profile()
    invite = decode_invite(profile.invite) if profile.invite else personal
    if personal is not None:
        say("only those who get this invite can join; to let anyone in, run `p2ptrain publish --open`")
    if not profile.pages:
        say("for a page and links, add --server HOST, or --page URL if a server already serves one")
    if not profile.source:
        detail("to tell newcomers where to get p2ptrain, add --source URL")
    if profile.listed:
        lists = f"{profile.pages[0]}/swarms.json" if profile.pages else "`p2ptrain swarms --write FILE`"
        say(f"list maintainers can get its entry from {lists}")
    link = invite and link_of(profile, invite)
    message = invite and invite_message(folder, invite, daemon_status(home, folder))
    if json_file is not None:
        command = unpaired and server_command(folder, unpaired)
        write_json(
            {**asdict(profile), "link": link, "message": message, "server_command": command}, json_file
        )
    elif unpaired and invite and link:
        say("once the server is paired, `p2ptrain publish` prints a message to send with this invite:")
        click.echo(secure(link) or invite.encode())
    elif message:
        print_for_reading(f"\n{message}")


def _consequences(folder: SwarmFolder, profile: Profile, *, is_open: bool) -> list[str]:
    lines = [
        "  anyone sees  the swarm's name, task, description, licence and progress",
        "               members' nicknames, hardware classes and contributions, unless they opt out",
        "               the IP addresses of the computers through which new members join",
    ]
    if profile.about:  # it may have been written for members only
        lines.append(f"               this description: {profile.about}")
    is_private = folder.manifest().task == "text" and consent.was_private(folder, folder.swarm_state())
    if profile.samples and is_private:
        lines.append("               no samples, since an earlier stage has read private files")
    elif profile.samples:
        lines.append("               samples of the model's output, which can reveal training data")
    if is_open:
        lines.append("  anyone may   join, and then see all members' IP addresses and copy the weights")
        if not has_public_data(folder):
            lines.append("               weights can reveal the data that you and other members train on")
        lines.append("  without you  long-serving members can admit others: see `p2ptrain swarm succession`")
    elif profile.invite:
        lines.append("  revoked      the public invite that the page shows")
    if folder.manifest().shares_data:
        lines.append("  the data     anyone who joins gets all of it, and can keep it and pass it on")
    elif folder.manifest().needs_files:
        lines.append("  the data     stays here: newcomers have to bring files of their own")
        lines.append("               members get what is derived from it: the tokeniser, classes or columns")
    lines.append(
        f"  lists        {'anyone may list this swarm' if profile.listed else 'none, without --list'}"
    )
    return lines


def _in_brief(folder: SwarmFolder, profile: Profile, server: Server | None, *, is_open: bool) -> list[str]:
    manifest = folder.manifest()
    shows_samples = profile.samples and not consent.was_private(folder, folder.swarm_state())
    seen = f"progress, nicknames{', samples' if shows_samples else ''}, and the IP addresses to join by"
    lines = [f"  anyone sees  {seen}"]
    if profile.about:  # it may have been written for members only
        lines.append(f"               this description: {profile.about}")
    if is_open:
        lines.append("  anyone may   join, see all members' IP addresses and copy the model")
    elif profile.invite:
        lines.append("  revoked      the public invite that the page shows")
    if manifest.shares_data:
        lines.append("  the data     anyone who joins gets all of it, and can pass it on")
    elif not (has_public_data(folder) or screen.is_due(folder)):
        lines.append("  the data     stays here, but the model can reveal it")
    if profile.listed:
        lines.append("  lists        anyone may list this swarm")
    if server is not None and server.code is not None:
        lines.append(f"  server       {server.host} gets what members get, and may admit others")
    return lines


def _server_terms(server: Server | None, starts: bool) -> list[str]:
    lines = []
    if server is not None and server.code is not None:
        lines.append(f"  server       {server.host} gets what every member gets, and may admit others")
        lines.append("               it gets neither the root key nor files that you have not shared")
    if starts:
        lines.append("  then         training starts here in the background, until `p2ptrain stop`")
    return lines
