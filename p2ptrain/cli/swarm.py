"""Swarms, and how to get into one: swarm create|list|show|set and others, join.

Ways out of a swarm, or back to its beginning: swarm leave|forget.
"""

import secrets
import sys
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.cli.context import (
    find_swarm,
    kept_data_option,
    look_here,
    running_in,
    short_name,
    tell_daemon,
    trust_option,
)
from p2ptrain.cli.join import NothingNearbyError, admit, join_nearby, requests, visible
from p2ptrain.cli.main import home_option
from p2ptrain.cli.options import (
    NATURAL,
    POSITIVE,
    SET_HELP,
    division,
    division_options,
    make_manifest,
    parse_settings,
    settings_of,
)
from p2ptrain.cli.output import (
    LINE_CHARS_MAX,
    ask,
    json_option,
    say,
    table,
    write_json,
)
from p2ptrain.cli.peers import delegate, revoke
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean

if TYPE_CHECKING:
    from p2ptrain.daemon.swarms import SwarmFolder


@click.command("leave", epilog="\b\nExample:\n  p2ptrain swarm leave friends --yes")
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask.")
@home_option
@click.pass_obj
def leave(home: str | None, name: str, yes: bool) -> None:
    """Leave a swarm: its keys, weights and checkpoints are deleted here."""
    from p2ptrain.daemon.daemon import only_one
    from p2ptrain.daemon.home import find_home

    folder = find_swarm(home, name)
    called = folder.title
    with only_one(find_home(home)):
        if (folder.path / "root").exists():
            say(f"this computer made `{called}`: without it nobody can be admitted any more")
        ask(f"Leave `{called}` and delete {folder.path}?", yes)
        folder.delete()
    say(f"left `{called}`")


@click.command("forget", epilog="\b\nExample:\n  p2ptrain swarm forget friends --yes")
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask.")
@home_option
@click.pass_obj
def forget(home: str | None, name: str, yes: bool) -> None:
    """Forget what was learned here in a swarm, and begin anew; this computer stays a member."""
    from p2ptrain.daemon.daemon import only_one
    from p2ptrain.daemon.home import find_home

    folder = find_swarm(home, name)
    with only_one(find_home(home)):
        ask(f"Delete the weights, checkpoints and curves of `{folder.title}` here?", yes)
        folder.forget()
    say(f"forgot what was learned in `{folder.title}`; `p2ptrain start` begins anew")


AIM = {"steps", "target_loss"}
CHANGEABLE = ("name", "steps", "target_loss", "codec")
"""Training goes on from the same weights after these."""


@click.group()
def swarm() -> None:
    """Make, list, show or leave swarms; let members go."""


for command in (delegate, revoke, visible, requests, admit, leave, forget):
    swarm.add_command(command)


@swarm.command(
    "create",
    epilog="\b\nExample:\n  p2ptrain swarm create --task digits --strategy restart --name friends",
)
@click.option("--task", default="fashion", show_default=True, help="What to train.")
@click.option("--strategy", default="gossip", show_default=True, help="How to cooperate.")
@click.option("--name", help="What people call it.  [default: the task]")
@click.option("--set", "task_set", multiple=True, metavar="NAME=VALUE", help=SET_HELP)
@kept_data_option
@click.option("--strategy-set", multiple=True, metavar="NAME=VALUE", help="A setting of the strategy.")
@click.option("--spread-set", multiple=True, metavar="NAME=VALUE", help="A setting of how reports travel.")
@click.option("--steps", type=NATURAL, default=0, help="Steps of each peer; 0: until nothing improves.")
@click.option("--target-loss", type=float, help="Stop when someone reaches it.")
@click.option("--parts", type=POSITIVE, default=1, help="Parts of the training data, one a peer.")
@division_options
@click.option(
    "--codec", type=click.Choice(["auto", "f32", "bf16", "int8"]), default="auto", show_default=True
)
@click.option("--seed", type=NATURAL, help="Of the common start.  [default: random]")
@click.option("--visible", is_flag=True, help="Strangers on the local network see it and may ask to join.")
@home_option
@click.pass_obj
def create(home: str | None, /, task: str, strategy: str, name: str | None, **options: Any) -> None:
    """Found a swarm; this computer admits its members."""
    from p2ptrain.cli.own_data import existing, found
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.swarms import OwnData, own_identity
    from p2ptrain.trainer.task import check_known

    place = find_home(home)
    identity = own_identity(place)
    look_here(task)
    check_known(task)
    look_here(strategy)
    task_config, strategy_config = settings_of(task, options["task_set"], strategy, options["strategy_set"])
    manifest = make_manifest(
        name=clean(name or short_name(task)),
        task=task,
        task_config=task_config,
        strategy=strategy,
        strategy_config=strategy_config,
        spread_config=parse_settings(options["spread_set"]),
        seed=options["seed"] if options["seed"] is not None else secrets.randbits(32),
        parts=options["parts"],
        **division(options),
        steps=options["steps"],
        target_loss=options["target_loss"],
        codec=options["codec"],
    )
    own = OwnData(existing(options["data"]), options["task_set"])
    folder = found(place, identity, manifest, own, options["epochs"])
    folder.show(options["visible"])
    say(f"made the swarm `{manifest.name}` ({folder.swarm.hex()[:8]}): {task} by {strategy}")
    say("next: `p2ptrain start`, and `p2ptrain invite` for others")


@swarm.command("list", epilog="\b\nExample:\n  p2ptrain swarm list")
@json_option
@home_option
@click.pass_obj
def list_(home: str | None, json_file: str | None) -> None:
    """List the swarms of this computer."""
    facts = []
    for folder in _swarms(home):
        try:
            facts.append(_facts(folder))
        except ConfigError as error:
            say(f"error: {error.message}\n  fix: {error.hint}")
    if json_file is not None:
        write_json({"swarms": facts}, json_file)
    elif not facts:
        say("none; `p2ptrain start` makes one, or join by invite")
    else:
        head = ["NAME", "ID", "TASK", "STRATEGY", "ROLE"]
        rows = [[f["name"], f["id"][:8], f["task"], f["strategy"], f["role"]] for f in facts]
        click.echo(table([head, *rows]))


@swarm.command("show", epilog="\b\nExample:\n  p2ptrain swarm show friends")
@click.argument("name", required=False)
@json_option
@home_option
@click.pass_obj
def show(home: str | None, name: str | None, json_file: str | None) -> None:
    """Show one swarm: what all members agreed on."""
    facts = _facts(find_swarm(home, name))
    if json_file is not None:
        write_json(facts, json_file)
        return
    for key, value in facts.items():
        click.echo(f"{key:<16} {clean(str(value), LINE_CHARS_MAX)}")


@swarm.command(
    "set",
    epilog="\b\nExamples:\n  p2ptrain swarm set steps=50000\n  p2ptrain swarm set --swarm friends codec=bf16",
)
@click.argument("settings", nargs=-1, required=True, metavar="NAME=VALUE...")
@click.option("--swarm", "name", metavar="NAME", help="Of which swarm.  [default: the one joined last]")
@home_option
@click.pass_obj
def set_(home: str | None, settings: tuple[str, ...], name: str | None) -> None:
    """Give a swarm a new aim, `steps` or `target_loss`: its members train on from where they are.

    Until somebody has joined, `name` and `codec` can be changed too.
    """
    from msgspec.structs import asdict, replace

    from p2ptrain.daemon.daemon import only_one
    from p2ptrain.daemon.home import find_home

    folder = find_swarm(home, name)
    given = parse_settings(settings)
    wrong = next((one for one in given if one not in CHANGEABLE), None)
    if wrong is not None:
        raise ConfigError(
            f"`{wrong}` of a swarm cannot be changed, only {', '.join(CHANGEABLE)}",
            "make another swarm: `p2ptrain swarm create`",
        )
    place, manifest = find_home(home), make_manifest(**{**asdict(folder.manifest()), **given})
    if given.keys() <= AIM and (folder.has_others() or running_in(place, folder)):
        folder.decide(lambda state: replace(state, aim=(manifest.steps, manifest.target_loss)))
        say(f"`{folder.title}` has a new aim")
        return tell_daemon(place, folder)
    with only_one(place):
        folder.change(manifest)
    say(f"changed `{folder.title}`; next: `p2ptrain start`")


@click.command(epilog="\b\nExamples:\n  p2ptrain join p2pt1aaaa… --start\n  p2ptrain join")
@click.argument("invite", nargs=-1)
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option("--start", "start_now", is_flag=True, help="Begin to train at once, in this terminal.")
@click.option("-d", "--detach", is_flag=True, help="Begin to train at once, in the background.")
@kept_data_option
@trust_option
@home_option
@click.pass_context
def join(
    ctx: click.Context,
    invite: tuple[str, ...],
    yes: bool,
    start_now: bool,
    detach: bool,
    data: str | None,
    trusted: tuple[str, ...],
) -> None:
    """Join a swarm by INVITE. Without one, look on the local network, else ask for it.

    Nothing that comes from the network is run as a program.
    """
    from p2ptrain.cli.join import agree, ask_to_join, confirm_without_terminal, keep, prompt_for_invite
    from p2ptrain.cli.own_data import existing
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.swarms import OwnData, own_identity
    from p2ptrain.net.members.invite import decode_invite

    place, path = find_home(ctx.obj), existing(data)
    parsed = decode_invite(" ".join(invite)) if invite else None
    ask = not yes and sys.stdin.isatty()
    if parsed is not None and not (yes or ask):
        confirm_without_terminal(parsed)
    identity = own_identity(place)
    try:
        welcome = ask_to_join(parsed, identity) if parsed else join_nearby(place, identity, ask=ask)
    except NothingNearbyError as error:
        if not ask:
            raise
        say(error.message)
        parsed = prompt_for_invite()
        welcome = ask_to_join(parsed, identity)
    path = agree(welcome, identity, ask=ask and parsed is not None, data=path)
    folder = keep(place, welcome, parsed, trusted, ask=ask)
    if path:
        folder.save_own_data(OwnData(path))
    if start_now or detach:
        from p2ptrain.cli.start import start

        ctx.invoke(start, swarm=folder.swarm.hex(), detach=detach)
    else:
        lacks_data = folder.manifest().reads_files and not folder.own_data().path
        say(f"next: `p2ptrain start{' --data FILE_OR_FOLDER' * lacks_data}`")


def _swarms(home: str | None) -> "list[SwarmFolder]":
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.swarms import Swarms

    return Swarms(find_home(home).swarms).all()


def _facts(folder: "SwarmFolder") -> dict[str, Any]:
    import msgspec

    from p2ptrain.net.members.state import read_state
    from p2ptrain.protocol.types import peer_text

    manifest, membership = folder.manifest(), folder.membership()
    state = read_state(membership.root_key, folder.state())
    return {
        "id": membership.swarm.hex(),
        **msgspec.structs.asdict(manifest),
        "role": str(membership.member.role),
        "slot": membership.member.slot,
        "certificate_expires": f"{membership.member.expires:%Y-%m-%d}",
        "state": state.version,
        "revoked": sorted(peer_text(peer) for peer in state.revoked),
        "delegates": sorted(peer_text(peer) for peer in state.delegates),
        "folder": str(folder.path),
    }
