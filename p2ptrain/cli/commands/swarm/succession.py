"""`swarm succession`, `swarm owner` and `swarm vote`: keep a swarm going while its founder is away."""

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import DURATION, swarm_option, yes_option
from p2ptrain.cli.common.output import confirm, json_option, print_result, say
from p2ptrain.display.formatting import human_seconds, table
from p2ptrain.home.home import Home
from p2ptrain.operations.home import find_swarm, notify_daemon
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import PeerId, peer_text, short

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder

ABSENCE_MIN_S, ABSENCE_MAX_S = 60, 7 * 86_400
"""A certificate may have only 10 days left when the founder leaves."""

STEWARDS_QUESTION = "The longest-serving members will get a key with which they could admit anyone. Continue?"
REVOKE_QUESTION = "Members that stewards admitted or renewed will have to join again. Revoke the key?"


@click.command(
    epilog="\b\nExamples:\n  p2ptrain swarm succession\n  p2ptrain swarm succession --on\n"
    "  p2ptrain swarm succession --after 1d --threshold 2"
)
@swarm_option
@click.option("--on/--off", default=None, help="Turn succession on or off.")
@click.option("--after", type=DURATION, help="How long the founder must be away.  [default: 15m]")
@click.option(
    "--stewards", type=click.IntRange(0, 16), help="Members that admit; 0: owners only.  [default: 5]"
)
@click.option("--threshold", type=click.IntRange(1, 16), help="Owners that must agree.  [default: 1]")
@click.option("--in-order", is_flag=True, help="Owners decide alone, in the order in which they were named.")
@click.option(
    "--keep", type=click.IntRange(0, 16_384), metavar="MIB", help="Largest weights to keep.  [default: 1024]"
)
@click.option(
    "--revoke-key", is_flag=True, help="Void the stewards' key and all certificates that it signed."
)
@yes_option
@json_option
@pass_home
def succession(
    home: Home,
    /,
    name: str | None,
    on: bool | None,
    revoke_key: bool,
    yes: bool,
    json_file: str | None,
    **options: Any,
) -> None:
    """Show or set what happens while the founder is away.

    The longest-serving members, called stewards, then admit and renew members. Owners can invite and revoke.
    All members keep the best weights.
    """
    from p2ptrain.daemon.public import owners

    folder, changes = find_swarm(home, name), _changes(**options)
    if on is False and changes:
        raise click.UsageError("--off cannot be combined with rules.")
    if changes or revoke_key or on is not None:
        folder.need_root()
        if revoke_key:
            confirm(REVOKE_QUESTION, yes)
            owners.revoke_standby(folder)
        if on is False:
            owners.end_succession(folder)
        elif on or changes:
            rules = folder.swarm_state().succession
            if not (rules and rules.stewards) and changes.get("stewards", rules is None):
                confirm(STEWARDS_QUESTION, yes)
            owners.set_rules(folder, **changes)
        notify_daemon(home, folder)
    details = _details(folder)
    print_result(details, _format(details), json_file)


def _changes(
    after: float | None, stewards: int | None, threshold: int | None, in_order: bool, keep: int | None
) -> dict[str, Any]:
    if after is not None and not ABSENCE_MIN_S <= after <= ABSENCE_MAX_S:
        raise click.BadParameter("must be from 1m to 7d", param_hint="--after")
    if in_order and threshold:
        raise click.UsageError("Use either --threshold or --in-order.")
    changes = {
        "absence_s": after and int(after),
        "stewards": stewards,
        "weights_bytes": keep and keep * limits.MIB,
    }
    if in_order or threshold:
        changes |= {"in_order": in_order, "threshold": threshold or 1}
    return {key: value for key, value in changes.items() if value is not None}


def _details(folder: SwarmFolder) -> dict[str, Any]:
    from p2ptrain.daemon.public.owners import describe_motion
    from p2ptrain.home.kept import copies
    from p2ptrain.net.trust.certificates import public_key_of, wall_clock

    tally, standby = folder.tally(), folder.standby()
    if (rules := tally.rules) is None:
        return {"on": False}
    kept = {one.offer.blob: one.offer.loss for one in copies(folder)}
    return {
        "on": True,
        "after_s": rules.absence_s,
        "founder": peer_text(PeerId(rules.founder)),
        "founder_seen": f"{datetime.fromtimestamp(tally.founder_seen, UTC):%Y-%m-%dT%H:%M:%SZ}",
        "founder_away": tally.is_founder_away(wall_clock().timestamp()),
        "stewards": rules.stewards,
        "holds_key": standby is not None and public_key_of(standby.certificate) == rules.standby,
        "owners": [peer_text(one) for one in tally.owners],
        "threshold": rules.threshold,
        "in_order": rules.in_order,
        "revoked": sorted(map(peer_text, tally.revoked)),
        "motions": [
            {"id": motion.id, "to": describe_motion(motion), "votes": [short(PeerId(one)) for one in voters]}
            for motion, voters in tally.pending.items()
        ],
        "kept": [{"file": str(folder.kept / blob), "loss": loss} for blob, loss in kept.items()],
    }


def _format(details: dict[str, Any]) -> str:
    if not details["on"]:
        return "succession is off; the founder can turn it on with `p2ptrain swarm succession --on`"
    seen = details["founder_seen"].replace("T", " ").replace("Z", " UTC")
    stewards = f"the {details['stewards']} longest-serving members" if details["stewards"] else "the owners"
    rule = "in this order" if details["in_order"] else f"{details['threshold']} must agree"
    owners = ", ".join(one[:8] for one in details["owners"])
    rows = [
        ["succession", f"after the founder has been away for {human_seconds(details['after_s'])}"],
        ["founder", f"{details['founder'][:8]}, {'away, ' * details['founder_away']}last seen {seen}"],
        ["stewards", stewards + "; this computer holds their key" * details["holds_key"]],
        ["owners", f"{owners}; {rule}" if owners else "none: only the founder can invite and revoke"],
        *(["revoked", one[:8]] for one in details["revoked"]),
        *(
            ["motion", f"{one['id']}: {one['to']}, by {', '.join(one['votes'])}"]
            for one in details["motions"]
        ),
        *(["kept here", f"weights with loss {one['loss']:.4g}"] for one in details["kept"]),
    ]
    return table(rows)


@click.command(
    epilog="\b\nExamples:\n  p2ptrain swarm owner k3f7q2xw\n  p2ptrain swarm owner k3f7q2xw --undo"
)
@click.argument("peer")
@swarm_option
@click.option("--undo", is_flag=True, help="Make it an ordinary member again.")
@pass_home
def owner(home: Home, peer: str, name: str | None, undo: bool) -> None:
    """Let PEER act for the absent founder. Give its name, or the start of its id.

    An owner can invite, revoke and name other owners.
    """
    from p2ptrain.daemon.public import owners
    from p2ptrain.net.admission.succession import Motion, VoteAction
    from p2ptrain.operations.swarms.members import find_member

    folder = find_swarm(home, name)
    found, tally = find_member(home, folder, peer), folder.tally()
    member = found.peer
    if (member in tally.owners) != undo:
        return say(f"{found} is {'not' if undo else 'already'} an owner")
    if owners.is_owner(folder):
        action = VoteAction.REMOVE_OWNER if undo else VoteAction.ADD_OWNER
        say(owners.cast_vote(folder, Motion(action, member)))
        return notify_daemon(home, folder)
    folder.need_root()
    if member in (folder.identity().peer, *folder.revoked()):
        raise ConfigError("neither the founder nor a revoked member can be named as an owner")
    named = [one for one in tally.owners if one != member] if undo else [*tally.owners, member]
    owners.set_rules(folder, owners=tuple(named), stewards=tally.rules.stewards if tally.rules else 0)
    say(f"{found} is {'no longer' if undo else 'now'} an owner; see `p2ptrain swarm succession`")
    notify_daemon(home, folder)


@click.command(epilog="\b\nExample:\n  p2ptrain swarm vote dnxvnv72")
@click.argument("motion")
@swarm_option
@yes_option
@pass_home
def vote(home: Home, motion: str, name: str | None, yes: bool) -> None:
    """Agree to another owner's MOTION. `swarm succession` lists them."""
    from p2ptrain.daemon.public.owners import cast_vote, describe_motion

    folder = find_swarm(home, name)
    found = [one for one in folder.tally().pending if one.id == motion.lower()]
    if len(found) != 1:
        raise ConfigError(f"no open motion is called `{motion}`", "`p2ptrain swarm succession` lists them")
    confirm(f"Vote to {describe_motion(found[0])}?", yes)
    say(cast_vote(folder, found[0]))
    notify_daemon(home, folder)
