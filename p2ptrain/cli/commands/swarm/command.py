"""`swarm`: manage swarms and their members."""

import secrets
import sys
from collections.abc import Callable
from contextlib import nullcontext
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource
from msgspec.structs import asdict, replace

from p2ptrain.cli.commands.swarm.add import add
from p2ptrain.cli.commands.swarm.compare import compare
from p2ptrain.cli.commands.swarm.finish import finish
from p2ptrain.cli.commands.swarm.next_stage import next_stage
from p2ptrain.cli.commands.swarm.snapshots import restore, snapshots
from p2ptrain.cli.commands.swarm.succession import owner, succession, vote
from p2ptrain.cli.commands.swarm.summaries import summaries
from p2ptrain.cli.common import group_flags
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import (
    COUNT,
    NATURAL,
    POSITIVE,
    RATE,
    any_set_option,
    codec_option,
    manifest_fields,
    objective_option,
    parse_settings,
    partition_options,
    planned_strategy_option,
    share_data_option,
    split_settings,
    spread_set_option,
    strategy_set_option,
    swarm_data_option,
    swarm_option,
    tokens_option,
    warn_if_judged_by_own_data,
    yes_option,
)
from p2ptrain.cli.common.output import confirm, json_option, print_result, say, warn, write_json
from p2ptrain.display import brevity
from p2ptrain.display.formatting import human_seconds, table
from p2ptrain.home.home import Home, lock_home
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.operations.home import connect, find_swarm, notify_daemon, settings_or_defaults
from p2ptrain.operations.plans import group_options
from p2ptrain.operations.swarms import goal
from p2ptrain.operations.swarms.manifests import make_manifest
from p2ptrain.operations.tasks.loading import allow_local_import, short_name
from p2ptrain.planning.costs import UPLINK
from p2ptrain.protocol import summaries as protocol_summaries
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED, Manifest
from p2ptrain.protocol.types import clean, either, peer_text
from p2ptrain.protocol.validation import Size
from p2ptrain.trainer.data import mix

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.planning.bases import Recommendation


GOAL_FIELDS = goal.GOAL_FIELDS
CHANGEABLE = ("name", "days", "steps", "tokens", "target_loss", "codec", "about")
"""Fields that can change without invalidating the weights."""

_TEXTS = ("name", "about")


@click.group(
    commands=[succession, owner, vote, finish, next_stage, compare, add, snapshots, restore, summaries]
)
def swarm() -> None:
    """Manage swarms and their members."""


@swarm.command(epilog="\b\nExample:\n  p2ptrain swarm create --task digits --strategy restart --name friends")
@click.option("--task", default="fashion", show_default=True, help="What to train.")
@planned_strategy_option
@click.option("--name", help="Name of the swarm.  [default: the task's name]")
@any_set_option
@swarm_data_option
@share_data_option
@strategy_set_option
@spread_set_option
@click.option("--steps", type=NATURAL, default=0, help="Steps per peer; 0: until the loss stops falling.")
@tokens_option
@group_flags.group_options
@click.option("--target-loss", type=float, help="Stop when a peer reaches this loss.")
@click.option("--parts", type=POSITIVE, default=1, help="Parts to split the data into, one per peer.")
@partition_options
@objective_option
@codec_option
@click.option("--seed", type=NATURAL, help="Seed for the initial weights.  [default: random]")
@click.option("--visible", is_flag=True, help="Let anyone on the local network see it and ask to join.")
@click.option("--compatible", is_flag=True, hidden=True, help="Refused, with what to do instead.")
@click.option("--plan", is_flag=True, help="Choose size, context and length for `text`, as `start` does.")
@click.option("--device", metavar="NAME", help="Device to plan for.  [default: as in the settings]")
@click.option("--up", type=RATE, help="Members' upload speed to plan for.  [default: 20Mbit]")
@yes_option
@click.option("--agreed", is_flag=True, hidden=True, help="`start` has asked about sharing.")
@click.option("--with-server", is_flag=True, hidden=True, help="`start` has been given one.")
@click.option(
    "--draft",
    type=click.Path(file_okay=False, path_type=Path),
    hidden=True,
    help="Leave it here, for `start`.",
)
@pass_home
def create(home: Home, /, task: str, name: str | None, **options: Any) -> None:
    """Create a swarm. This computer admits its members."""
    from p2ptrain.cli.common.consent import ask_before_others_come
    from p2ptrain.home.swarms import OwnData, own_identity
    from p2ptrain.operations.data.files import SHARING, confirm_sharing, resolve_data_path, typed_settings
    from p2ptrain.operations.swarms.creating import adopt, draft_swarm, founding
    from p2ptrain.trainer.file_tasks import built_in, is_file_task
    from p2ptrain.trainer.task import check_known

    identity, strategy = own_identity(home), options["strategy"] or "gossip"
    allow_local_import(task)
    check_known(task)
    allow_local_import(strategy)
    path = resolve_data_path(options["data"])
    typed = typed_settings(options["task_set"], path, shares=options["share_data"])
    if (SHARING in typed or mix.is_on_hub(path)) and not is_file_task(task):
        raise ConfigError(f"the task {task} has data of its own", f"use --task {either(built_in())}")
    if mix.is_mix(path) and task != "text":
        raise ConfigError("several --data need the task `text`", "put the files into one folder")
    if options["tokens"] and (task != "text" or options["epochs"]):
        raise ConfigError("--tokens needs the task `text`, and no --epochs", "use --steps")
    if (told := group_options.given(options)) and (task != "text" or options["epochs"] or options["steps"]):
        raise ConfigError(f"--{next(iter(told))} needs the task `text`, and no --steps or --epochs")
    config, strategy_config = split_settings(task, typed, strategy, options["strategy_set"])
    if options["compatible"] or ("reader" in config and is_file_task(task)):
        given = "--compatible" if options["compatible"] else "`reader`"
        raise ConfigError(
            "all members need the same version", f"leave out {given}, and update the other members"
        )
    manifest = make_manifest(
        name=clean(name or short_name(task)),
        task=task,
        task_config=config,
        strategy=strategy,
        strategy_config=strategy_config,
        seed=options["seed"] if options["seed"] is not None else secrets.randbits(32),
        parts=options["parts"],
        steps=options["steps"],
        **manifest_fields(options),
    )
    is_shared = config.get("data") == SHARED and is_file_task(task)
    if is_shared and not (mix.is_on_hub(path) or options["agreed"]):
        confirm_sharing(task, path, options["yes"])
    bases: list[Recommendation] = []
    planner = _planner(home, manifest, path, options, bases.append)
    has_goal = _has_steps() or options["target_loss"] is not None
    own = OwnData(path, typed)
    with nullcontext(options["draft"]) if options["draft"] else founding(home) as place:
        folder = draft_swarm(
            home, place, identity, manifest, own, options["epochs"], planner, has_goal=has_goal
        )
        if options["visible"]:
            try:
                ask_before_others_come(folder, options["yes"])
                folder.show(True)
            except click.Abort:
                warn("the swarm stays hidden")
        if planner is not None:
            _show_plan(home, folder.manifest(), bases, options)
        if not options["draft"]:
            folder = adopt(home, folder)
    warn_if_judged_by_own_data(folder.manifest())
    strategy = folder.manifest().strategy
    say(f"created the swarm `{manifest.name}` ({folder.swarm.hex()[:8]}): task {task}, strategy {strategy}")
    start = "the recommended command, or `p2ptrain start` all the same" if bases else "`p2ptrain start`"
    say(f"next: {start}, then `p2ptrain invite` to let others join")


def _show_plan(home: Home, manifest: Manifest, bases: list[Recommendation], options: dict[str, Any]) -> None:
    """Show it even with `-q`, which `start` uses."""
    from p2ptrain.cli.common import alternatives
    from p2ptrain.operations.plans import in_brief, plan_text

    config = settings_or_defaults(home)
    budget = plan_text.budget_for(home, manifest) or config.limits.budget  # it is set with the swarm
    note = plan_text.budget_note(
        manifest, replace(config, limits=replace(config.limits, budget=Size(budget)))
    )
    if brevity.is_on():
        lines = in_brief.founder_lines(manifest, config.limits.data) + alternatives.doubts(
            manifest, bases, options
        )
        lines += note
        warn("\n".join(lines))
        return
    lines = plan_text.founder_lines(
        manifest, config, uplink=options["up"] or UPLINK, is_brief=True, has_server=options["with_server"]
    )
    lines += plan_text.shortfall(manifest, options)
    lines += alternatives.crowd_lines(manifest, options)
    warn("\n".join(["the plan:", *lines]))
    if note:
        warn(note[0])
    for base in bases:
        command = alternatives.base_command(base, options)
        warn("\n".join(alternatives.base_lines(base, ("command", command))))


def _has_steps() -> bool:
    return click.get_current_context().get_parameter_source("steps") is not ParameterSource.DEFAULT


def _planner(
    home: Home,
    manifest: Manifest,
    path: str,
    options: dict[str, Any],
    on_base: Callable[[Recommendation], None],
) -> Callable[[Manifest], Manifest] | None:
    """Return what plans the run, if the options ask for a plan."""
    from p2ptrain.operations.plans.planner import planned
    from p2ptrain.trainer.file_tasks import is_file_task

    is_shared = mix.is_on_hub(path) or manifest.task_config.get("data") == SHARED
    wishes = (
        options["plan"],
        options["tokens"],
        group_options.given(options),
        manifest.task_config.get("recipe"),
    )
    is_asked = manifest.task == "text" and any(wishes)
    if not (is_file_task(manifest.task) and (is_shared or is_asked)):
        return None
    tokens = 0 if options["tokens"] is None and (_has_steps() or options["epochs"]) else options["tokens"]
    config = settings_or_defaults(home)
    config = replace(
        config, training=replace(config.training, device=options["device"] or config.training.device)
    )
    uplink, has_strategy = options["up"] or UPLINK, options["strategy"] is not None
    return partial(
        planned,
        config=config,
        tokens=tokens and int(tokens),
        uplink=uplink,
        has_strategy=has_strategy,
        group=group_options.given(options),
        on_base=on_base,
    )


@swarm.command("list", epilog="\b\nExample:\n  p2ptrain swarm list")
@json_option
@pass_home
def list_(home: Home, json_file: str | None) -> None:
    """List this computer's swarms."""
    from p2ptrain.home.swarms import Swarms

    details = []
    for folder in Swarms(home.swarms).all():
        try:
            details.append(_details(folder))
        except ConfigError as error:
            say(f"error: {error.message}\n  fix: {error.hint}")
    if json_file is not None:
        write_json({"swarms": details}, json_file)
    elif not details:
        say("no swarms yet; create one with `p2ptrain start`, or join one with `p2ptrain join`")
    else:
        head = ["NAME", "ID", "TASK", "STRATEGY", "ROLE"]
        rows = [[f["name"], f["id"][:8], f["task"], f["strategy"], f["role"]] for f in details]
        if sys.stdout.isatty():  # a script may know the role's own name
            for row, facts in zip(rows, details, strict=True):
                row[-1] = "founder" if Path(facts["folder"], "root").exists() else row[-1]
        click.echo(table([head, *rows]))


@swarm.command("show", epilog="\b\nExample:\n  p2ptrain swarm show friends")
@click.argument("name", required=False)
@json_option
@pass_home
def show(home: Home, name: str | None, json_file: str | None) -> None:
    """Show a swarm's settings and your membership."""
    details = _details(find_swarm(home, name))
    if (experiment := details["experiment"]) is not None and json_file is None:
        details["experiment"] = (
            f"{experiment.name or 'unnamed'}, with the code in {', '.join(experiment.code)}"
        )
    lines = [f"{key:<16} {clean(str(value), LINE_CHARS_MAX)}" for key, value in details.items()]
    print_result(details, "\n".join(lines), json_file)


@swarm.command(
    "set",
    epilog="\b\nExamples:\n  p2ptrain swarm set days=21\n  p2ptrain swarm set steps=50000\n"
    "  p2ptrain swarm set --swarm friends codec=bf16\n"
    '  p2ptrain swarm set name=friends "about=Sorts pictures of clothes"',
)
@click.argument("settings", nargs=-1, required=True, metavar="NAME=VALUE...")
@swarm_option
@pass_home
def set_(home: Home, settings: tuple[str, ...], name: str | None) -> None:
    """Change a swarm's goal, name or description. Members continue from their weights.

    The goal is `days` from the start, `steps`, `tokens` or `target_loss`. People see `name` and `about`.
    Until another computer has joined, you can also change `codec`.
    """
    changes = parse_settings(settings)
    for key, _, typed in (pair.partition("=") for pair in settings):
        if key in _TEXTS and not isinstance(changes[key], str):  # a swarm may be called 2027
            changes[key] = typed
    if "tokens" in changes:
        changes["tokens"] = int(COUNT.convert(str(changes["tokens"]), None, None))
    if not change_settings(home, folder := find_swarm(home, name), changes):
        say(f"changed `{folder.title}`; next: `p2ptrain start`")


def change_settings(home: Home, folder: SwarmFolder, changes: dict[str, Any]) -> bool:
    """Change a swarm, and return whether members had to be told. `steps` and `tokens` replace each other."""
    fixed = next((key for key in changes if key not in CHANGEABLE), None)
    if fixed in ("people", "hours"):
        raise ConfigError(
            f"`{fixed}` only shaped the plan: any number of people can come, at any hours",
            "to fit the goal to the pace that they have, set `days`",
        )
    if fixed is not None:
        raise ConfigError(
            f"a swarm's `{fixed}` cannot be changed, only {', '.join(CHANGEABLE)}",
            "create a new swarm with `p2ptrain swarm create`",
        )
    if "days" in changes and changes.keys() & {"steps", "tokens"}:
        raise ConfigError("`days` sets the steps or tokens by itself", "give only one of them")
    from p2ptrain.operations.swarms import finishing, naming

    texts = {key: naming.checked(key, str(value)) for key, value in changes.items() if key in _TEXTS}
    others = {key: value for key, value in changes.items() if key not in (*_TEXTS, "days")}
    has_told = False
    if others:
        has_told |= goal.change(home, folder, others)
    if "days" in changes:
        finishing.set_days(home, folder, datetime.now(), changes["days"])
        has_told = True
    if texts:
        has_told |= naming.change(home, folder, texts)
    return has_told


@swarm.command(epilog="\b\nExample:\n  p2ptrain swarm leave friends --yes")
@click.argument("name")
@yes_option
@pass_home
def leave(home: Home, name: str, yes: bool) -> None:
    """Leave a swarm. This deletes its keys, its weights and the cached copies of your files here."""
    from p2ptrain.home.summaries import is_withdrawn
    from p2ptrain.operations.privacy import copies

    folder = find_swarm(home, name)
    title = folder.title
    has_read_files, has_others = _traces(folder)
    with lock_home(home):
        if (folder.path / "root").exists():
            lost = (
                "its rules can never be changed"
                if (folder.path / "standby").exists()
                else "no new members can be admitted"
            )
            say(f"this computer created `{title}`: if it leaves, {lost}")
        if (folder.path / protocol_summaries.FOLDER).exists() and not is_withdrawn(folder):
            say("the others keep your summary, unless you first run `p2ptrain swarm summaries withdraw`")
        confirm(f"Leave `{title}` and delete {folder.path}?", yes)
        folder.delete()
    say(f"left `{title}`")
    if has_read_files:
        in_use = copies.delete()
        say("deleted the cached copies of your files" + (", but for those in use:" if in_use else ""))
        for one in in_use:
            warn(f"  {one}")
    if has_others:
        learnt = ", with all that it has learnt from you" if has_read_files else ""
        say(f"the other members keep the model{learnt}")


def _traces(folder: SwarmFolder) -> tuple[bool, bool]:
    """Return whether a swarm has read the user's files, and whether it has other members."""
    try:
        own = folder.own_data()
        return bool(own.path or any(own.earlier)), folder.has_others() or folder.root() is None
    except ConfigError:  # a damaged swarm can be left too
        return True, True


@swarm.command(epilog="\b\nExample:\n  p2ptrain swarm reset friends --yes")
@click.argument("name")
@yes_option
@pass_home
def reset(home: Home, name: str, yes: bool) -> None:
    """Discard local training progress, but remain a member."""
    folder = find_swarm(home, name)
    with lock_home(home):
        confirm(f"Delete this computer's weights, checkpoints and history for `{folder.title}`?", yes)
        folder.forget()
    say(f"discarded the progress in `{folder.title}`; `p2ptrain start` starts from scratch")


@swarm.command(epilog="\b\nExamples:\n  p2ptrain swarm visible\n  p2ptrain swarm visible friends --off")
@click.argument("name", required=False)
@click.option("--off", is_flag=True, help="Hide the swarm again.")
@yes_option
@pass_home
def visible(home: Home, name: str | None, off: bool, yes: bool = False) -> None:
    """Let anyone on the local network see a swarm and ask to join.

    This reveals the swarm's name and task. Otherwise only members can find each other.
    """
    from p2ptrain.cli.common.consent import ask_before_others_come
    from p2ptrain.home.config import load_config
    from p2ptrain.home.swarms import FOUNDER_HINT

    folder = find_swarm(home, name)
    if folder.issuer() is None:
        raise ConfigError(f"this computer cannot admit members to `{folder.manifest().name}`", FOUNDER_HINT)
    if not off:
        ask_before_others_come(folder, yes)
    folder.show(not off)
    if not off and not load_config(home.config).network.lan:
        say(f"the swarm stays hidden while {home.config} has `lan = false` under [network]")
    if off:
        say(f"`{folder.manifest().name}` is now hidden")
    else:
        say(f"`{folder.manifest().name}` is visible while p2ptrain is running; others run: p2ptrain join")
        say("see who wants to join with `p2ptrain swarm requests`")


@swarm.command(epilog="\b\nExample:\n  p2ptrain swarm requests")
@json_option
@pass_home
def requests(home: Home, json_file: str | None) -> None:
    """List pending join requests and their codes."""
    reply = connect(home).requests()
    if json_file is not None:
        write_json(reply, json_file)
    elif reply.requests:
        rows = [[r.code, r.name, r.address, human_seconds(r.waiting_s)] for r in reply.requests]
        click.echo(table([["CODE", "NAME", "ADDRESS", "WAITING"], *rows]))
        say("check that the other screen shows the same code, then run: p2ptrain swarm admit CODE")
    else:
        say("no join requests" if reply.visible else "the swarm is hidden: run `p2ptrain swarm visible`")


@swarm.command(epilog="\b\nExample:\n  p2ptrain swarm admit 123 456")
@click.argument("code", nargs=-1, required=True)
@pass_home
def admit(home: Home, code: tuple[str, ...]) -> None:
    """Admit the computer that shows CODE on its screen."""
    say(connect(home).admit(" ".join(code)).message)


@swarm.command(
    epilog="\b\nExamples:\n  p2ptrain swarm revoke k3f7q2xw\n  p2ptrain swarm revoke k3f7q2xw --undo"
)
@click.argument("peer")
@swarm_option
@click.option("--compromised", is_flag=True, help="It was broken into: also remove those it has admitted.")
@click.option("--undo", is_flag=True, help="Restore the membership.")
@yes_option
@pass_home
def revoke(home: Home, peer: str, name: str | None, compromised: bool, undo: bool, yes: bool) -> None:
    """Remove PEER from the swarm. Give its name, or the start of its id.

    It is told, and stops training. The members that it has admitted stay.
    On an owner's computer, this is a vote.
    """
    from p2ptrain.operations.swarms import members

    if undo:
        members.readmit(home, find_swarm(home, name), peer)
    else:
        members.remove(home, find_swarm(home, name), peer, is_compromised=compromised, yes=yes)


@swarm.command(epilog="\b\nExample:\n  p2ptrain swarm delegate k3f7q2xw")
@click.argument("peer")
@swarm_option
@pass_home
def delegate(home: Home, peer: str, name: str | None) -> None:
    """Let PEER admit members and renew their certificates. Give its name, or the start of its id.

    It can do so for up to 90 days while this computer is off. `swarm revoke` ends the delegation.
    """
    from p2ptrain.net.trust.certificates import wall_clock
    from p2ptrain.operations.swarms.members import find_member

    folder = find_swarm(home, name)
    root = folder.need_root()
    member = find_member(home, folder, peer)
    if member.peer == folder.identity().peer:
        raise ConfigError("this computer created the swarm and can already admit members")
    certificate = root.delegate(member.peer, wall_clock())
    folder.decide(lambda state: state.delegate(certificate))
    say(f"{member} can now admit and renew members; new invites will include it")
    notify_daemon(home, folder)


def _details(folder: SwarmFolder) -> dict[str, Any]:
    manifest, membership, state = folder.manifest(), folder.membership(), folder.swarm_state()
    return {
        "id": membership.swarm.hex(),
        **{name: one for name, one in asdict(manifest).items() if name != "traits"},
        "about": state.description,
        "role": str(membership.member.role),
        "slot": membership.member.slot,
        "certificate_expires": f"{membership.member.expires:%Y-%m-%d}",
        "state": state.version,
        "revoked": sorted(peer_text(peer) for peer in state.revoked),
        "delegates": sorted(peer_text(peer) for peer in state.delegates),
        "folder": str(folder.path),
    }
