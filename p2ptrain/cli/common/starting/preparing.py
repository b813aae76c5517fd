"""Finds, creates or changes the swarm that the options of `start` describe.

Every check and question comes first, so a `start` that is refused or declined has changed nothing.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from p2ptrain.cli.common import group_flags
from p2ptrain.cli.common.front_door import first_swarm
from p2ptrain.cli.common.output import say, warn
from p2ptrain.cli.common.starting.choosing import Choice, choose
from p2ptrain.cli.common.starting.run_options import StartOptions, check_options
from p2ptrain.cli.common.starting.spare import Run
from p2ptrain.control.api import Status
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import OwnData, SwarmFolder
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.operations import frontend
from p2ptrain.operations.data.files import require_data, resolve_data_path, typed_settings
from p2ptrain.operations.plans import group_options
from p2ptrain.operations.stopping import may_stop, refuse_to_switch
from p2ptrain.operations.swarms import goal, naming
from p2ptrain.operations.swarms.creating import founding

if TYPE_CHECKING:
    from p2ptrain.cli.commands.publish import Publication


class Prepared(NamedTuple):
    """The swarm's id, what is to be published once it runs, and the daemon that still runs it."""

    swarm: str
    publication: Publication | None
    running: Status | None
    is_new: bool


def prepare(
    home: Home,
    swarm: str | None,
    running: Status | None,
    options: dict[str, Any],
    upload: float | None,
    stop: Callable[[], None],
    run: Run,
) -> Prepared:
    """Raises P2PTrainError or click.Abort. `stop` ends the daemon that is `running`, for a switch."""
    aim = {name: int(options[name]) for name in ("steps", "tokens") if options[name] is not None}
    if len(aim) > 1:
        raise click.UsageError("give --steps or --tokens, not both.")
    with founding(home) as place:
        choice = _choose(home, place, run, swarm, options, aim)
        folder = choice.folder
        if not choice.is_new:
            frontend.current().turn_to(folder)
        switches = running is not None and running.swarm.id != folder.swarm.hex()
        if running and not (
            may_stop(running) and (options["task"] or options["data"] or options["strategy"])
        ):
            refuse_to_switch(running, folder, "run `p2ptrain stop`, and then this command again")
        if switches or running is None:
            check_options(
                home, folder, StartOptions(task=options["task"], device=options["device"], upload=upload)
            )
            require_data(folder.manifest(), OwnData(choice.path) if choice.path else folder.own_data())
        has_new_goal = bool(aim) and _is_new_goal(folder, aim.get("steps", 0), aim.get("tokens", 0))
        if has_new_goal:
            goal.check(folder, aim)
        publication = None
        if options["server"]:
            from p2ptrain.cli.commands.publish import ask_to_publish

            publication = ask_to_publish(
                folder, {}, server=options["server"], yes=options["yes"], path=choice.path
            )

        if running and switches:
            back = f"p2ptrain start {running.swarm.id[:8]}"
            say(f"saving and stopping the run in `{running.swarm.name}`; to go back to it: `{back}`")
            stop()
            running = None
        folder = choice.apply(home)
    if not choice.is_new:
        _say_what_stays(folder, options)
    if has_new_goal:
        goal.change(home, folder, aim)
    if running and choice.path:
        warn("restart to use the new data: `p2ptrain stop`, then `p2ptrain start`")
    return Prepared(folder.swarm.hex(), publication, running, choice.is_new)


def _choose(
    home: Home, place: Path, run: Run, swarm: str | None, options: dict[str, Any], aim: dict[str, int]
) -> Choice:
    task, data, device = options["task"], options["data"], options["device"]
    if not (swarm or home.has_swarms() or task or data or options["task_set"]):
        task = first_swarm.DEFAULT_TASK
    name = None if options["name"] is None else naming.checked("name", options["name"])
    typed = typed_settings(options["task_set"], resolve_data_path(data), shares=options["share_data"])
    creating = ["--plan", *(f"--{what}={count}" for what, count in aim.items()), *group_flags.flags(options)]
    if options["objective"]:
        creating.append(f"--objective={options['objective']}")
    if options["yes"]:
        creating.append("--yes")
    if options["server"]:
        creating.append("--with-server")
    if device:
        creating.append(f"--device={device}")
    return choose(home, place, run, swarm, task, typed, data, creating, options["strategy"], name)


def _say_what_stays(folder: SwarmFolder, options: dict[str, Any]) -> None:
    """Name the options that count only for a new swarm."""
    manifest = folder.manifest()
    if options["name"] is not None and naming.checked("name", options["name"]) != manifest.name:
        say(f"`{folder.title}` keeps its name; `p2ptrain swarm set name=…` changes it")
    if options["objective"] not in (None, manifest.objective):
        warn(f"`{folder.title}` keeps its objective; `p2ptrain swarm create` makes another swarm")
    if group_options.given(options):
        say(f"`{folder.title}` keeps its plan; `swarm set days=…` and `swarm finish` change its length")


def _is_new_goal(folder: SwarmFolder, steps: int, tokens: int) -> bool:
    """People repeat their first command every day, and that must not undo `swarm finish`."""
    manifest = folder.manifest()
    if (manifest.steps, manifest.tokens) == (steps, tokens):
        return False
    first = read_manifest(folder.record().manifest)
    if ((manifest.corners or manifest.ends_at) and 0 < tokens == first.tokens) or (
        folder.stage() > 1 and (steps, tokens) == (first.steps, first.tokens)
    ):
        say("the goal has been changed since, and stays; `p2ptrain swarm set tokens=…` changes it again")
        return False
    return True
