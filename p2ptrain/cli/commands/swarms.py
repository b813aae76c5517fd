"""`swarms`: find public swarms in lists that anyone can write, host and merge."""

import shutil
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import json_option, outputs, say, warn, wrap, write_json
from p2ptrain.cli.common.progress import waiting
from p2ptrain.daemon.peers.invites import entry_points
from p2ptrain.display.formatting import table
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import Swarms, own_identity
from p2ptrain.net.admission.invite import decode_invite
from p2ptrain.net.admission.invite_link import ID_CHARS, link_of, valid_pages
from p2ptrain.net.admission.swarm_list import (
    ENTRIES_MAX,
    STALE_AFTER,
    ListedSwarm,
    merge,
    sighting,
    write_list,
)
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.operations.home import daemon_status
from p2ptrain.operations.outputs import likeness
from p2ptrain.operations.outputs.guard import check_writable
from p2ptrain.operations.swarms.invites import reachability
from p2ptrain.operations.swarms.list_sources import ListSources, locate
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import peer_text, plural
from p2ptrain.system import durable

NEVER = datetime.fromtimestamp(0, UTC)


@click.command(
    epilog="\b\nExamples:\n  p2ptrain swarms --from https://example.org/swarms.json\n"
    "  p2ptrain swarms --json\n  p2ptrain swarms --write swarms.json\n\n"
    "For the swarms that you belong to, see `p2ptrain swarm list`."
)
@click.option("--from", "added", multiple=True, metavar="URL|FILE", help="Follow this list from now on.")
@click.option("--forget", multiple=True, metavar="URL|FILE", help="Stop following this list.")
@click.option("--all", "show_stale", is_flag=True, help=f"Include swarms unseen for {STALE_AFTER.days} days.")
@click.option("--without", multiple=True, metavar="ID", help="Leave this swarm out.")
@click.option(
    "--write",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Sign the merged list and save it, for others to follow.",
)
@json_option
@pass_home
def swarms(
    home: Home,
    added: tuple[str, ...],
    forget: tuple[str, ...],
    show_stale: bool,
    without: tuple[str, ...],
    write: Path | None,
    json_file: str | None,
) -> None:
    """Find public swarms in the lists that you follow. There is no central list."""
    if write is not None:
        check_writable(write)
        outputs().check_all([write], likeness.list_signed_by(peer_text(own_identity(home).peer)))
    sources, now, locations = ListSources(home), wall_clock(), [locate(text) for text in added]
    for text in forget:
        sources.forget(locate(text))
    with waiting("reading lists"):
        failures = dict(sources.refresh(locations, now))
    for location, error in failures.items():
        if location not in sources.followed:
            raise type(error)(f"{location}: {error.message}", error.hint or "check the list's address")
        warn(f"{location}: {error.message}; using its last copy{error.hint and '; '}{error.hint}")
    merged = merge([*sources.swarms(), *_own_swarms(home, now)])
    merged = [one for one in merged if not one.swarm.hex().startswith(tuple(filter(None, without)))]
    kept = [one for one in merged if show_stale or one.listing.profile is None or not one.is_stale(now)]
    rows = [_details(one, one.listing.profile, now) for one in kept if one.listing.profile is not None]
    if json_file is not None:
        followed = [
            {"location": at, "writer": one.writer, "error": failures[at].message if at in failures else None}
            for at, one in sources.followed.items()
        ]
        write_json({"swarms": rows, "sources": followed}, json_file)
    elif write is None:
        _show(rows, sources)
    if len(kept) < len(merged):
        say(f"{plural(len(merged) - len(kept), 'swarm')} not seen lately; --all includes those")
    if write is not None:
        with outputs().writing(write):
            durable.write(write.resolve(), write_list(own_identity(home), kept, now))
            write.chmod(0o644)  # for the web server
        say(f"wrote {write}; host it anywhere, and others run: p2ptrain swarms --from URL")
        if len(kept) > ENTRIES_MAX:
            warn(f"only the {ENTRIES_MAX} most recent of {len(kept)} entries fit")


def _own_swarms(home: Home, now: datetime) -> Iterator[ListedSwarm]:
    """Yield this computer's listed swarms. A member vouches for one only while it runs."""
    for folder in Swarms(home.swarms).all():
        try:
            listing = folder.swarm_state().listing
            if not listing:
                continue
            status = daemon_status(home, folder)
            online = 1 + sum(peer.connected for peer in status.node.peers) if status else 0
            hints = (
                entry_points(folder, own_identity(home).peer, *reachability(home, folder)) if status else ()
            )
            yield from sighting(listing, now if status else NEVER, online, hints)
        except ConfigError as error:
            warn(f"{error.message}\n  fix: {error.hint}")


def _details(swarm: ListedSwarm, profile: Profile, now: datetime) -> dict[str, Any]:
    listing, pages, invite = swarm.listing, valid_pages(profile.pages), decode_invite(profile.invite)
    return {
        "id": swarm.swarm.hex(),
        "name": listing.name,
        "task": listing.task,
        "strategy": listing.strategy,
        "about": profile.about,
        "licence": profile.licence,
        "pages": pages,
        "invite": invite.encode(),
        "link": link_of(profile, invite),
        "online": swarm.entry.online,
        "seen": f"{datetime.fromtimestamp(swarm.seen, UTC):%Y-%m-%dT%H:%M:%SZ}",
        "stale": swarm.is_stale(now),
    }


def _show(rows: list[dict[str, Any]], sources: ListSources) -> None:
    for source in sources.followed.values():
        say(f"following {source.location}, signed by {source.writer[:8]}")
    if not rows:
        say("no public swarms are known; add a list, or a swarm's page: p2ptrain swarms --from URL")
        say("for the swarms that you belong to, see `p2ptrain swarm list`")
        return
    cells = [
        [row["id"][:ID_CHARS], row["name"], row["task"], row["licence"], str(row["online"]), row["seen"][:10]]
        for row in rows
    ]
    head, *lines = table([["ID", "NAME", "TASK", "LICENCE", "ONLINE", "SEEN"], *cells], "    r").split("\n")
    click.echo(head)
    for line, row in zip(lines, rows, strict=True):
        about = " ".join([row["about"], *row["pages"][:1]]).strip()
        click.echo("\n".join([line, *wrap(about, "  ", shutil.get_terminal_size().columns)]))
    say("founders choose their own names and descriptions; to join a swarm: p2ptrain join ID")
