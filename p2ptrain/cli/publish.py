"""`publish` and `unpublish`: open a swarm to strangers, and close it again."""

from typing import Any

import click
import msgspec
from msgspec.structs import asdict, replace

from p2ptrain.cli.context import daemon_status, find_swarm, notify_daemon, pass_home
from p2ptrain.cli.invite import invite_message, reachability
from p2ptrain.cli.options import yes_option
from p2ptrain.cli.output import LINE_CHARS_MAX, confirm, json_option, say, warn, write_json
from p2ptrain.daemon.home import Home
from p2ptrain.daemon.invites import Invites, entry_points
from p2ptrain.daemon.owners import end_succession, ensure_succession
from p2ptrain.daemon.page.summary_writer import PUBLIC_DATA_TASKS
from p2ptrain.daemon.swarms import SwarmFolder, own_identity
from p2ptrain.net.members.invite import Invite, decode_invite
from p2ptrain.net.members.invite_link import check_base, link_of
from p2ptrain.net.members.swarm_list import Listing, sign_listing, withdraw_listing
from p2ptrain.net.members.swarm_state import Profile, SwarmState
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean
from p2ptrain.protocol.validation import explain


@click.command(
    epilog="\b\nExamples:\n"
    '  p2ptrain publish --about "Sorts clothes" --licence MIT --page https://example.org\n'
    "  p2ptrain publish --list\n\nRun it again to change one option: the others and the invite are kept."
)
@click.argument("name", required=False)
@click.option("--about", metavar="TEXT", help="What is trained and why, in up to 600 characters.")
@click.option("--licence", "--license", metavar="NAME", help="Licence of the result, such as Apache-2.0.")
@click.option("--page", "pages", multiple=True, metavar="URL", help="Address of a bootstrap's page; up to 4.")
@click.option("--source", metavar="URL", help="Repository from which new members can clone p2ptrain.")
@click.option("--list/--no-list", "listed", default=None, help="Ask to be in lists of swarms.  [default: no]")
@click.option(
    "--samples/--no-samples",
    default=None,
    help="Show the model's output.  [default: only for built-in tasks with public data]",
)
@click.option("--open/--invite-only", "is_open", default=None, help="Let anyone join.  [default: open]")
@yes_option
@json_option
@pass_home
def publish(
    home: Home, /, name: str | None, is_open: bool | None, yes: bool, json_file: str | None, **given: Any
) -> None:
    """Describe a swarm in public, and let anyone join it. NAME is the swarm (default: the one joined last).

    This says what becomes public and asks first. `p2ptrain unpublish` undoes it.
    """
    folder = find_swarm(home, name)
    folder.need_root()
    before = folder.swarm_state().profile
    if is_open is None:
        is_open = before is None or bool(before.invite)
    if given["listed"] and not is_open:
        raise click.UsageError("a listed swarm must be open to anyone; use --open.")
    profile = _changed(before or Profile(samples=_has_public_data(folder)), given)
    profile = replace(profile, listed=profile.listed and is_open)
    (say if yes else warn)(_consequences(folder, profile, is_open=is_open))
    confirm(f"Publish `{folder.title}`?", yes)
    invite = _public_invite(home, folder, profile) if is_open else None
    profile = replace(profile, invite=invite.encode() if invite else "")
    _set_profile(folder, profile)
    say(f"published `{folder.title}`; `p2ptrain unpublish` undoes it")
    notify_daemon(home, folder)
    if not profile.pages:
        say("for a page and links: run `p2ptrain bootstrap --page` on a server, and add --page URL here")
    if not profile.source:
        say("to tell strangers where to get p2ptrain, add --source URL")
    if profile.listed:
        lists = f"{profile.pages[0]}/swarms.json" if profile.pages else "`p2ptrain swarms --write FILE`"
        say(f"list maintainers can get its entry from {lists}")
    message = invite and invite_message(folder, invite, daemon_status(home, folder))
    if json_file is not None:
        write_json(
            {**asdict(profile), "link": invite and link_of(profile, invite), "message": message}, json_file
        )
    elif message:
        click.echo(f"\n{message}")


@click.command(epilog="\b\nExample:\n  p2ptrain unpublish friends")
@click.argument("name", required=False)
@yes_option
@pass_home
def unpublish(home: Home, name: str | None, yes: bool) -> None:
    """Withdraw a swarm's description, listing and public invites. Its members stay."""
    folder = find_swarm(home, name)
    folder.need_root()
    invites = Invites(folder)
    public = [one.id for one in invites.listed(wall_clock()) if one.uncounted and one.state == "open"]
    if folder.swarm_state().profile is None and not public:
        say(f"`{folder.title}` is not public; nothing to do")
        return
    confirm(f"Unpublish `{folder.title}`? Its public links will never work again.", yes)
    _set_profile(folder, None)
    for id_ in public:
        invites.revoke(id_)
    say(f"`{folder.title}` is unpublished; what others have copied cannot be recalled")
    if rules := folder.swarm_state().succession:
        if not rules.owners:
            end_succession(folder)
        outcome = "stays on, since you named owners" if rules.owners else "is off"
        say(f"succession {outcome}: see `p2ptrain swarm succession --help`")
    say("members and private invites stay; bootstraps stop showing the page once they hear of this")
    notify_daemon(home, folder)


def _has_public_data(folder: SwarmFolder) -> bool:
    return folder.manifest().task in PUBLIC_DATA_TASKS and not folder.own_data().path


def _changed(profile: Profile, given: dict[str, Any]) -> Profile:
    """Apply the options that were given. An empty text clears its field."""
    changes = {name: value for name, value in given.items() if value not in (None, ())}
    for name in changes.keys() & {"about", "licence"}:
        changes[name] = clean(" ".join(changes[name].split()), LINE_CHARS_MAX)
    if "pages" in changes:
        changes["pages"] = tuple(dict.fromkeys(check_base(page) for page in changes["pages"] if page))
    if changes.get("source"):
        changes["source"] = check_base(changes["source"])
    for field in msgspec.structs.fields(Profile):
        try:
            msgspec.convert(changes.get(field.name, field.default), field.type)
        except msgspec.ValidationError as error:
            raise ConfigError(f"{field.name}: {explain(error)}", "see `p2ptrain publish --help`") from None
    return replace(profile, **changes)


def _consequences(folder: SwarmFolder, profile: Profile, *, is_open: bool) -> str:
    lines = [
        "  anyone sees  the swarm's name, task, description, licence and progress",
        "               members' nicknames, hardware classes and contributions, unless they opt out",
        "               the IP addresses of the computers through which new members join",
    ]
    if profile.samples:
        lines.append("               samples of the model's output, which can reveal training data")
    if is_open:
        lines.append("  anyone may   join, and then see all members' IP addresses and copy the weights")
        if not _has_public_data(folder):
            lines.append("               weights can reveal the data that you and other members train on")
        lines.append("  without you  long-serving members can admit others: see `p2ptrain swarm succession`")
    elif profile.invite:
        lines.append("  revoked      the public invite that the page shows")
    lines.append(
        f"  lists        {'anyone may list this swarm' if profile.listed else 'none, without --list'}"
    )
    return "\n".join(lines)


def _public_invite(home: Home, folder: SwarmFolder, profile: Profile) -> Invite:
    """Return the published invite with today's entry points, or a new one."""
    node, (addresses, absent) = own_identity(home).peer, reachability(home, folder)
    if profile.invite and decode_invite(profile.invite).key not in folder.tally().withdrawn:
        return replace(
            decode_invite(profile.invite), entry_points=entry_points(folder, node, addresses, absent)
        )
    say(ensure_succession(folder))
    return Invites(folder).make(node, addresses, absent, None, None)


def _set_profile(folder: SwarmFolder, profile: Profile | None) -> None:
    """Sign the profile and its listing together, and revoke a public invite that is no longer offered."""
    root, manifest, now = folder.need_root(), folder.manifest(), wall_clock()
    before = folder.swarm_state().profile
    if before and before.invite and not (profile and profile.invite):
        Invites(folder).revoke(before.invite)

    def change(state: SwarmState) -> SwarmState:
        if profile is None or not profile.listed:
            return replace(state, profile=profile, listing=withdraw_listing(root, state.listing, now))
        listing = Listing(name=manifest.name, task=manifest.task, strategy=manifest.strategy, profile=profile)
        return replace(state, profile=profile, listing=sign_listing(root, listing, state.listing, now))

    folder.decide(change)
