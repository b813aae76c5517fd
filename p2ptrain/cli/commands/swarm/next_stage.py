"""`swarm next`: move a swarm on to another stage."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.cli.commands.stop import stop
from p2ptrain.cli.common import group_flags
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import (
    mixed_data_option,
    parse_settings,
    set_option,
    share_data_option,
    swarm_option,
    tokens_option,
    yes_option,
)
from p2ptrain.cli.common.output import say
from p2ptrain.cli.common.starting.background import start_detached
from p2ptrain.home.home import Home
from p2ptrain.operations.home import daemon_status, find_swarm
from p2ptrain.operations.swarms.stages import (
    advance,
    catch_up,
    check_can_advance,
    enter,
    is_repeated,
    next_settings,
)
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.trainer.data import mix

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder


@click.command(
    "next",
    epilog="\b\nExamples:\n  p2ptrain swarm next --data chats.jsonl\n"
    "  p2ptrain swarm next --set context=2048 --days 2",
)
@mixed_data_option(
    metavar="PATH", help="New text or conversations; repeat it to mix them.  [default: the same]"
)
@share_data_option
@set_option
@tokens_option
@group_flags.group_options
@swarm_option
@yes_option
@pass_home
def next_stage(home: Home, /, name: str | None, yes: bool, **options: Any) -> None:
    """Go on from the trained model with more text, a longer context or conversations.

    Members keep their link and credit. If their costs rise, they pause until they agree.
    """
    from p2ptrain.operations.data.files import confirm_sharing, resolve_data_path

    folder = find_swarm(home, name)
    path = resolve_data_path(options["data"] or folder.own_data().path)
    if is_repeated(folder, path, options):
        say("this command has begun the current stage; for another like it, first end that: `swarm finish`")
        enter(home, folder)
        return
    check_can_advance(folder)
    typed = parse_settings(options["task_set"])
    settings = next_settings(
        folder.manifest(), typed, path, has_new_data=bool(options["data"]), shares=options["share_data"]
    )
    if options["share_data"] or (settings.get("data") == SHARED and not mix.is_on_hub(path)):
        confirm_sharing("text", path, yes)
    with _newest_model(home, folder, yes):
        advance(home, folder, path, settings, options, yes)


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
