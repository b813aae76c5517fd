"""`invite`: create, list and revoke invites."""

import shutil
import sys
from datetime import timedelta

import click
from click.core import ParameterSource
from msgspec.structs import replace

from p2ptrain.cli.common.consent import ask_before_others_come
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import DURATION, swarm_option, yes_option
from p2ptrain.cli.common.output import (
    is_quiet,
    json_option,
    print_for_reading,
    say,
    verbose_option,
    warn,
    write_json,
)
from p2ptrain.cli.main import DefaultGroup
from p2ptrain.control.api import Account, Status
from p2ptrain.daemon.peers.invites import Invites
from p2ptrain.daemon.peers.public_invite import invite_to_pass_on
from p2ptrain.daemon.peers.reachability import is_only_here
from p2ptrain.daemon.public.owners import ensure_succession, is_owner
from p2ptrain.display import overview
from p2ptrain.display.formatting import table
from p2ptrain.display.invites import data_note, draw_qr, export_command, join_command, secure, width
from p2ptrain.home.config import Config
from p2ptrain.home.home import Home, modules_of
from p2ptrain.home.result import outcome_of
from p2ptrain.home.swarms import SwarmFolder, own_identity
from p2ptrain.net.addresses import Address, ip_version, is_public
from p2ptrain.net.admission.invite import Invite
from p2ptrain.net.admission.invite_link import link_of, page_url, read_invitation, valid_pages
from p2ptrain.net.admission.swarm_list import withdraw_listing
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.net.trust.certificates import Role, wall_clock
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.operations.home import daemon_status, find_swarm, notify_daemon
from p2ptrain.operations.swarms.invites import reachability, validity
from p2ptrain.operations.swarms.summaries import who_must_meet
from p2ptrain.planning.overview import costs, overview_of, seen
from p2ptrain.protocol.errors import ConfigError, InviteError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import PeerId, clean, peer_text
from p2ptrain.system.installation import extras_for, install_command, install_note, source_url

DAYS, USES = 7, 20

LOCAL_NAMES = ".local", ".localhost", ".lan", ".home.arpa", ".internal"

ID_CHARS_MAX = 52
"""Any longer text is taken for an invite."""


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
    "  p2ptrain invite make friends --qr\n  p2ptrain invite --public --message"
)
@click.argument("name", required=False)
@click.option("--expires", type=DURATION, default=f"{DAYS}d", show_default=True, help="How long it is valid.")
@click.option(
    "--uses",
    type=click.IntRange(1, 65535),
    default=USES,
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
@click.option("--public", is_flag=True, help="For anyone, any number of times, until you revoke it.")
@click.option("--message", is_flag=True, help="Print the whole message even into a pipe or a file.")
@click.option("--qr", is_flag=True, help="Also show a QR code.")
@yes_option
@json_option
@verbose_option()
@pass_home
def make(
    home: Home,
    name: str | None,
    expires: float,
    uses: int,
    role: str,
    public: bool,
    message: bool,
    qr: bool,
    json_file: str | None,
    yes: bool = False,
) -> None:
    """Create an invite. NAME is the swarm (default: the one joined last).

    In a terminal, this prints a message that is ready to send. A pipe or a file gets only the invite,
    or the link of a public one.
    In a swarm that anyone may join, this prints the public invite. There, the founder makes a personal
    one with --uses: those who join by it skip the checks of strangers.
    Before the first invite to a swarm with your own files, this shows what leaves, and asks in a terminal.
    """
    if expires <= 0:
        raise click.BadParameter("must be greater than zero", param_hint="--expires")
    if public and role != "member":
        raise click.UsageError("a public invite cannot make issuers.")
    source = click.get_current_context().get_parameter_source
    if public and source("uses") is not ParameterSource.DEFAULT:
        raise click.UsageError("a public invite has no count; leave out --uses or --public.")
    lifetime = None if public and source("expires") is ParameterSource.DEFAULT else timedelta(seconds=expires)
    folder = find_swarm(home, name)
    addresses, absent = reachability(home, folder)
    node = own_identity(home).peer
    terms = {one for one in ("expires", "uses", "role") if source(one) is not ParameterSource.DEFAULT}
    passed_on = _public_unless_asked_for_another(folder, terms, is_new=public)
    ask_before_others_come(folder, yes)
    created = passed_on or _create(
        home, folder, addresses, absent, lifetime, None if public else uses, Role(role)
    )
    status = daemon_status(home, folder)
    text, link = invite_message(folder, created, status), link_of(folder.swarm_state().profile, created)
    if json_file is not None:
        until = None if created.is_endless else f"{created.expires_at:%Y-%m-%dT%H:%M:%SZ}"
        result = {
            "invite": created.encode(),
            "expires": until,
            "uses": None if created.is_uncounted else uses,
        }
        write_json(
            {**result, "addresses": addresses, "id": created.id, "link": link, "message": text}, json_file
        )
        return
    if message or (sys.stdout.isatty() and not is_quiet()):
        print_for_reading(f"{text}\n")
    else:
        click.echo((secure(link) if created.is_uncounted else "") or created.encode())
        say(f"This invite is {validity(created)}. {_reach(created, status)}")
        if rule := who_must_meet(folder.manifest()):
            say(rule)
        command = "bootstrap INVITE" if created.role is Role.ISSUER else "join INVITE"
        say(f"to use it, run: p2ptrain {command}; for a message to send, add --message")
    if qr:
        _show_qr(secure(link) or created.encode().upper())
    if passed_on:
        return
    say(f"to withdraw it: p2ptrain invite revoke {created.id}")
    if status is None and {entry.peer for entry in created.entry_points} == {node}:
        say("others can join only while p2ptrain is running here: `p2ptrain start`")


def _public_unless_asked_for_another(folder: SwarmFolder, terms: set[str], *, is_new: bool) -> Invite | None:
    """Return the swarm's public invite, or None if one is to be made. `terms` are the options given."""
    public = invite_to_pass_on(folder)
    if public is None:
        return None
    if folder.root() is None and not is_owner(folder):
        if terms:
            raise ConfigError(
                "only the founder can choose an invite's --expires, --uses or --role",
                "leave them out to pass on the public link",
            )
        return public
    if terms == {"expires"} and not is_new:
        raise ConfigError(
            "the public invite has no end, and those who join by a personal one skip the checks of strangers",
            "add --public for a second public invite, or --uses N for a personal one",
        )
    if terms and not is_new:
        warn("this invite is personal: those who join by it skip the checks of strangers, so do not post it")
    return None if terms or is_new else public


def _create(
    home: Home,
    folder: SwarmFolder,
    addresses: tuple[str, ...],
    absent: list[PeerId],
    lifetime: timedelta | None,
    uses: int | None,
    role: Role,
) -> Invite:
    """Make an invite as `Invites.make` does, and tell the daemon of any decision or vote that this took."""
    before, invites = folder.state(), Invites(folder)
    if uses is None and folder.root() is not None:
        say(ensure_succession(folder))
    created = invites.make(own_identity(home).peer, addresses, absent, lifetime, uses, role)
    if invites.notice:
        warn(invites.notice)
    if invites.notice or folder.state() != before:
        notify_daemon(home, folder)
    return created


def usual_invite(home: Home, folder: SwarmFolder) -> Invite:
    return _create(home, folder, *reachability(home, folder), timedelta(days=DAYS), USES, Role.MEMBER)


def invite_message(folder: SwarmFolder, invite: Invite, status: Status | None) -> str:
    """Write a message for someone who has never heard of p2ptrain. `join` accepts all of it."""
    manifest, state = folder.manifest(), folder.swarm_state()
    profile = state.profile or Profile()
    page = link_of(profile, invite)
    link = secure(page)
    view = overview_of(manifest, Account(), outcome_of(folder))
    data = data_note(shares_data=manifest.shares_data, needs_files=manifest.needs_files)
    how = f"Join. You will see what it takes before you agree. {data}".rstrip()
    command = join_command(link or invite.encode(), needs_files=manifest.needs_files)
    may_add = manifest.experiment or (manifest.has_own_data and not invite.is_uncounted)  # as in `join`
    is_over = view.state == "ended" and view.model != "none" and not may_add
    # A page without HTTPS is only a place to watch, so the message has what the page would say.
    terms = [
        *costs(manifest, Config(), status.overview.pace if status and status.overview else None),
        *seen("a nickname", has_page=bool(page), is_open=bool(profile.invite)),
    ]
    if invite.role is Role.ISSUER:
        terms = []
        how = (
            "Admit and relay for the swarm, on a computer that is always on. To train too, use join instead."
        )
        command = f"p2ptrain bootstrap {invite.encode()} -d"
    elif manifest.is_attached:
        how = "Ask the sender for the training script, and run it with this environment variable."
        command = f'P2PTRAIN_INVITE="{link or invite.encode()}"'
    elif is_over:
        how, command, terms = "Fetch the model.", export_command(link or invite.encode()), []
    if invite.role is Role.MEMBER and not manifest.is_attached and (modules := modules_of(manifest)):
        how += f" Ask the sender for the code of {' and '.join(modules.values())}."
    opening = (
        f"Help train {manifest.name} with p2ptrain: home computers train one model together, and every "
        "member gets the result."
    )
    if is_over and invite.role is Role.MEMBER:
        opening = f"Home computers have trained {manifest.name} with p2ptrain: {overview.score(view)}."
    lines = [
        opening,
        f"It is {overview.subject(view)}.",
        *([state.description] if state.description else []),
        *([f"Note: {rule}."] if (rule := who_must_meet(manifest)) else []),
        *(overview.caveats(view) if is_over else []),
        *([] if link else [f"{label.capitalize()}: {text}." for label, text in terms]),
        "",
        *_install_step(manifest, profile, invite),
        f"2. {how}{' To look first, open the link in a browser.' if link else ''}",
        f"   {command}",
        "",
        f"This invite is {validity(invite)}. {_reach(invite, status)}",
        *(
            [f"To watch the run: {page_url(valid_pages(profile.pages)[0], invite.swarm)}"]
            if page and not link
            else []
        ),
    ]
    return "\n".join(clean(line, LINE_CHARS_MAX) for line in lines)


def _install_step(manifest: Manifest, profile: Profile, invite: Invite) -> list[str]:
    source, extras = next(iter(valid_pages([profile.source])), source_url()), extras_for(manifest)
    as_library = manifest.is_attached and invite.role is not Role.ISSUER
    others, macos = (
        install_command(one, extras, source, as_library=as_library) for one in ("linux", "macos")
    )
    commands = [others] if others == macos else [f"Linux, Windows:  {others}", f"macOS:           {macos}"]
    note = install_note(source, "the sender", as_library=as_library)
    return [f"1. {note}", *(f"   {command}" for command in commands)]


def _reach(invite: Invite, status: Status | None) -> str:
    """Say from where an invite works. A public address alone proves nothing: a firewall may block it."""
    places = {str(Address(entry.host, entry.port)): entry for entry in invite.entry_points}
    public = {place: peer_text(entry.peer) for place, entry in places.items() if _is_public(entry.host)}
    if not public:
        where = "computer that made it" if is_only_here(tuple(places)) else "local network where it was made"
        return f"It works only on the {where}: no public address is known."
    if status is not None:
        bootstraps = {peer.peer for peer in status.node.peers if peer.connected and not peer.trains}
        for place, peer in public.items():
            if status.outside.endswith(f" {place}"):
                return f"It works over the internet, through {place}."
            if peer in bootstraps:
                return f"It should work over the internet: the server at {place} is online."
    return f"It works over the internet only if {next(iter(public))} can be reached, which is not confirmed."


def _is_public(host: str) -> bool:
    return is_public(host) if ip_version(host) else "." in host and not host.endswith(LOCAL_NAMES)


def _show_qr(text: str) -> None:
    drawn = draw_qr(text)
    click.echo(drawn, color=True)
    if shutil.get_terminal_size().columns < width(drawn):
        say(f"widen the window to {width(drawn)} columns so that the code can be scanned")


@invite.command("list", epilog="\b\nExample:\n  p2ptrain invite list --json")
@click.argument("name", required=False)
@json_option
@pass_home
def list_(home: Home, name: str | None, json_file: str | None) -> None:
    """List the invites created on this computer. NAME is the swarm (default: the one joined last)."""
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
        counts = [f"{entry.used} of {entry.uses}", str(entry.left)]
        if entry.uncounted:
            counts = [str(entry.used), "any" if entry.state == "open" else "0"]
        rows.append([entry.id, entry.state, *counts, "never" if entry.endless else expires])
    click.echo(table(rows, right="  rr"))


@invite.command(epilog="\b\nExample:\n  p2ptrain invite revoke k3f7q2xw")
@click.argument("id_", metavar="ID")
@swarm_option
@pass_home
def revoke(home: Home, id_: str, name: str | None) -> None:
    """Revoke an invite by its ID, link or full text. Members that already used it remain."""
    folder = find_swarm(home, name)
    if len(id_) > ID_CHARS_MAX or "/" in id_:
        invitation = read_invitation(id_)
        if invitation.invite is None:
            raise InviteError("this link holds no complete invite", "use its ID from `p2ptrain invite list`")
        id_ = invitation.invite.encode()
    invites, before = Invites(folder), folder.swarm_state().profile
    revoked = invites.revoke(id_)
    say(invites.notice or f"revoked the invite {revoked}")
    if (root := folder.root()) and folder.swarm_state().profile != before:
        folder.decide(
            lambda state: replace(state, listing=withdraw_listing(root, state.listing, wall_clock()))
        )
        say("the page and the lists no longer offer an invite; `p2ptrain publish --open` creates a new one")
    notify_daemon(home, folder)
