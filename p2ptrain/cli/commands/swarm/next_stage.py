"""`swarm next`: move a swarm on to another stage."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.cli.commands.stop import stop
from p2ptrain.cli.common import group_flags
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import (
    NATURAL,
    mixed_data_option,
    parse_settings,
    set_option,
    share_data_option,
    swarm_option,
    tokens_option,
    yes_option,
)
from p2ptrain.cli.common.output import say, warn
from p2ptrain.cli.common.starting.background import start_detached
from p2ptrain.home.home import Home
from p2ptrain.operations.home import daemon_status, find_swarm
from p2ptrain.operations.stopping import refuse_to_switch
from p2ptrain.operations.swarms.pinning import is_own
from p2ptrain.operations.swarms.stages import (
    advance,
    catch_up,
    check_can_advance,
    check_room,
    enter,
    is_repeated,
    next_settings,
)
from p2ptrain.operations.tasks.loading import allow_swarms_import
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.trainer.data import mix

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder


@click.command(
    "next",
    epilog="\b\nExamples:\n  p2ptrain swarm next --data chats.jsonl\n"
    "  p2ptrain swarm next --set context=2048 --days 2\n"
    "  p2ptrain swarm next --fresh --set lr=0.01 --name fast --wait",
)
@mixed_data_option(
    metavar="PATH", help="New text or conversations; repeat it to mix them.  [default: the same]"
)
@share_data_option
@set_option
@tokens_option
@group_flags.group_options
@click.option("--fresh", is_flag=True, help="For your own task: begin with new weights.")
@click.option("--steps", type=NATURAL, help="For your own task: each member's steps.  [default: the same]")
@click.option("--seed", type=NATURAL, help="For your own task: of weights and splits.  [default: the same]")
@click.option("--name", "called", metavar="NAME", help="For your own task: runs once under this name.")
@click.option("--wait", is_flag=True, help="For your own task: wait for the last stage, and for this one.")
@swarm_option
@yes_option
@pass_home
def next_stage(home: Home, /, name: str | None, yes: bool, **options: Any) -> None:
    """Go on from the trained model with more text, a longer context or conversations.

    With your own task, this begins the next experiment, with the code and the data that are here now.
    Members keep their link and credit. If their costs rise, they pause until they agree, unless they follow.
    """
    from p2ptrain.operations.data.files import confirm_sharing, resolve_data_path

    folder = find_swarm(home, name)
    own = {key: options.pop(key) for key in ("fresh", "steps", "seed", "called", "wait")}
    if is_own(folder.manifest()):
        if any(options[key] for key in options if key != "task_set"):
            raise click.UsageError(
                "your own task takes only --set, --fresh, --steps, --seed, --name and --wait."
            )
        return _next_experiment(home, folder, options["task_set"], yes=yes, **own)
    if any(one not in (None, False) for one in own.values()):
        raise click.UsageError("--fresh, --steps, --seed, --name and --wait need your own task.")
    path = resolve_data_path(options["data"] or folder.own_data().path)
    if is_repeated(folder, path, options):
        say("this command has begun the current stage; for another like it, first end that: `swarm finish`")
        return enter(home, folder)
    check_can_advance(folder)
    typed = parse_settings(options["task_set"])
    settings = next_settings(
        folder.manifest(), typed, path, has_new_data=bool(options["data"]), shares=options["share_data"]
    )
    if options["share_data"] or (settings.get("data") == SHARED and not mix.is_on_hub(path)):
        confirm_sharing("text", path, yes)
    with _newest_model(home, folder, yes):
        return advance(home, folder, path, settings, options, yes)


def _next_experiment(
    home: Home,
    folder: SwarmFolder,
    typed: tuple[str, ...],
    *,
    yes: bool,
    fresh: bool,
    steps: int | None,
    seed: int | None,
    called: str | None,
    wait: bool,
) -> None:
    from p2ptrain.home.stages import has_entered
    from p2ptrain.operations.swarms import experiments, naming

    folder.need_root()
    allow_swarms_import(folder, enters=True)
    name = "" if called is None else naming.checked("name", called)
    settings, founding = parse_settings(typed), parse_settings(folder.own_data().typed)
    wish = experiments.ExperimentOptions(name, settings, founding, fresh, steps, seed)
    if (stage := experiments.stage_called(folder, wish)) is not None:
        say(f"`{name}` is stage {stage}, and is not begun again")
        if stage < folder.stage():
            return
        if not has_entered(folder):  # the command was killed before it told the daemon
            enter(home, folder)
    if wait and daemon_status(home) is None:
        start_detached(home, ["start", folder.swarm.hex()])
    elif wait and (running := daemon_status(home)):
        refuse_to_switch(running, folder)
    if stage is None:
        check_room(folder)
        if wait and (failure := experiments.wait_for_end(home, folder)):
            warn(f"stage {folder.stage()} is left unfinished: {failure}")
        experiments.begin(home, folder, wish, yes=yes or wait)
    if wait and (failure := experiments.wait_for_end(home, folder)):
        raise P2PTrainError(f"stage {folder.stage()} has failed here: {failure}", "see `p2ptrain logs`")
    if wait:
        say(f"stage {folder.stage()} has finished; `p2ptrain swarm compare` sets it beside the others")


@contextmanager
def _newest_model(home: Home, folder: SwarmFolder, yes: bool) -> Iterator[None]:
    """Fetch the swarm's newest model. A daemon that was started for that stops again if no stage begins."""
    if not (folder.manifest().has_history and folder.has_others()):
        yield
        return
    starts = daemon_status(home) is None
    if starts:
        say("starting p2ptrain, to fetch the swarm's newest model")
        start_detached(home, ["start", folder.swarm.hex()])
    try:
        catch_up(home, folder, yes)
        yield
    except P2PTrainError, click.Abort:
        if starts:
            with suppress(P2PTrainError):  # the first error is the one to tell
                click.get_current_context().invoke(stop)
        raise
