"""Makes the profile and the invite of a public swarm."""

from typing import Any

import msgspec
from msgspec.structs import replace

from p2ptrain.daemon.page.summary_writer import PUBLIC_DATA_TASKS
from p2ptrain.daemon.peers.invites import Invites, entry_points
from p2ptrain.daemon.public.owners import ensure_succession
from p2ptrain.daemon.public.servers import Server
from p2ptrain.home import consent
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder, own_identity
from p2ptrain.net.admission.invite import Invite, decode_invite
from p2ptrain.net.admission.invite_link import check_base, valid_pages
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.operations.frontend import LINE_CHARS_MAX, detail
from p2ptrain.operations.swarms.invites import reachability
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean
from p2ptrain.protocol.validation import explain
from p2ptrain.system.installation import source_url


def has_public_data(folder: SwarmFolder) -> bool:
    """Return whether anyone who joins has all the data anyway."""
    manifest = folder.manifest()
    if consent.is_private(folder):
        return False
    return manifest.shares_data or (manifest.task in PUBLIC_DATA_TASKS and not folder.own_data().path)


def first_profile(folder: SwarmFolder, servers: list[Server]) -> Profile:
    """Return the defaults. Servers stay paired while a swarm is unpublished."""
    pages = tuple(one.page for one in reversed(servers) if one.page)
    source = next(iter(valid_pages([source_url()])), "")
    about = folder.swarm_state().about
    return Profile(about=about, samples=has_public_data(folder), pages=pages, source=source)


def changed_profile(profile: Profile, given: dict[str, Any]) -> Profile:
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


def public_invite(home: Home, folder: SwarmFolder, profile: Profile) -> Invite:
    """Return the published invite with today's entry points, or a new one."""
    node, (addresses, absent) = own_identity(home).peer, reachability(home, folder)
    if profile.invite and decode_invite(profile.invite).key not in folder.tally().withdrawn:
        return replace(
            decode_invite(profile.invite), entry_points=entry_points(folder, node, addresses, absent)
        )
    detail(ensure_succession(folder))
    return Invites(folder).make(node, addresses, absent, None, None)
