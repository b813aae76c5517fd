"""Joins two swarm states that the root signed without knowing of each other, as after a restored backup.

Like a rebase in git, it takes what the founder changed since a common `base`, and applies that to the state
that the swarm has. A field that the founder did not touch keeps the swarm's value.
"""

from contextlib import suppress
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.net.admission.invite import decode_invite
from p2ptrain.net.admission.swarm_state import Profile, SwarmState
from p2ptrain.protocol.errors import InviteError

SETS = frozenset({"peers", "invites", "issuers", "servers", "owners", "pages", "dropped", "retired"})
"""The fields whose elements are added and removed one at a time."""

RUN = ("aim", "tokens", "corners", "ends_at", "stage", "manifest")
"""These describe one run, so a mixture of two states' values would make no sense."""


def rebase(base: SwarmState, ours: SwarmState, theirs: SwarmState) -> SwarmState:
    """Apply the changes from `base` to `ours` to `theirs`. Where both changed a value, the later wins."""
    ours_wins = ours.decided_at >= theirs.decided_at
    merged = _merge(base, ours, theirs, ours_wins)

    # A goal that was set for an earlier stage must not apply to the swarm's present one.
    is_same_stage = theirs.stage == base.stage
    run = _choose(_run(base), _run(ours), _run(theirs), ours_wins and is_same_stage)
    merged = replace(merged, **run)

    issuers = [one for peer, one in merged.delegates.items() if peer not in merged.revoked]
    return replace(
        merged,
        issuers=tuple(issuers),
        profile=_profile(base, ours, theirs, merged, ours_wins),
        # A listing repeats the profile, and ours may offer a link that has since been revoked.
        listing=_choose(base.listing, ours.listing, theirs.listing, ours_wins=False),
        decided_at=max(ours.decided_at, theirs.decided_at),
    )


def _run(state: SwarmState) -> dict[str, Any]:
    return {name: getattr(state, name) for name in RUN}


def _profile(
    base: SwarmState, ours: SwarmState, theirs: SwarmState, merged: SwarmState, ours_wins: bool
) -> Profile | None:
    profile = merged.profile
    if base.profile is None and ours.profile and theirs.profile:
        profile = _merge(Profile(), ours.profile, theirs.profile, ours_wins)
    with suppress(InviteError):
        if profile and decode_invite(profile.invite).key in merged.invites:
            successor = theirs.profile.invite if theirs.profile else ""
            is_revoked_too = decode_invite(successor).key in merged.invites if successor else False
            profile = replace(profile, invite="" if is_revoked_too else successor)
    return profile


def _merge[S: Struct](base: S, ours: S, theirs: S, ours_wins: bool) -> S:
    fields = {}
    for name in base.__struct_fields__:
        values = getattr(base, name), getattr(ours, name), getattr(theirs, name)
        if name in SETS:
            fields[name] = _merge_sets(*values)
        elif all(isinstance(one, Struct) for one in values):
            fields[name] = _merge(*values, ours_wins)
        elif any(isinstance(one, Struct) for one in values):
            # The swarm turned the profile or the rules on or off, which outweighs an edit of them.
            fields[name] = _choose(*values, ours_wins=False)
        else:
            fields[name] = _choose(*values, ours_wins)
    return replace(theirs, **fields)


def _merge_sets(base: tuple[Any, ...], ours: tuple[Any, ...], theirs: tuple[Any, ...]) -> tuple[Any, ...]:
    removed = set(base) - set(ours)
    added = [one for one in ours if one not in base]
    return tuple(dict.fromkeys(one for one in (*theirs, *added) if one not in removed))


def _choose(base: Any, ours: Any, theirs: Any, ours_wins: bool) -> Any:
    if ours == base:
        return theirs
    return ours if theirs == base or ours_wins else theirs
