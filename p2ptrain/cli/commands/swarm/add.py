"""`swarm add`: give a swarm's model the classes, categories and columns of a member's files."""

from typing import TYPE_CHECKING

import click
from msgspec.structs import replace

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import swarm_option, yes_option
from p2ptrain.cli.common.output import say, warn
from p2ptrain.home.home import Home
from p2ptrain.operations.home import find_swarm
from p2ptrain.operations.swarms.additions import grant
from p2ptrain.operations.tasks.loading import load_torch
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import either
from p2ptrain.trainer import file_tasks, swarm_files
from p2ptrain.trainer.commands import commands_of
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.task import Task, find

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder


@click.command(
    epilog="\b\nExamples:\n  p2ptrain swarm add\n  p2ptrain swarm add p2padd1aaaa…\n"
    "  p2ptrain swarm add --class owls --class foxes"
)
@click.argument("request", nargs=-1)
@click.option("--class", "classes", metavar="NAME", multiple=True, help="A class to add.")
@click.option(
    "--keep", "kept", metavar="COLUMN", multiple=True, help="Offer a column although it identifies people."
)
@swarm_option
@yes_option
@pass_home
def add(
    home: Home,
    request: tuple[str, ...],
    classes: tuple[str, ...],
    name: str | None,
    yes: bool,
    kept: tuple[str, ...] = (),
) -> None:
    """Add a member's classes, categories or columns to the model.

    Without REQUEST, this shows what the model lacks of your files, and the command for the founder. When
    the founder runs that, all members begin a new run from the trained weights.
    """
    folder = find_swarm(home, name)
    manifest = folder.manifest()
    offers = file_tasks.about(manifest.task).offers
    if "swarm add" not in offers or not manifest.has_own_data:
        tasks = either(f"`{name}`" for name in file_tasks.offering("swarm add"))
        raise ConfigError(f"this is for swarms of {tasks} whose members bring their own files")
    load_torch()
    from p2ptrain.data.additions import Additions, read_request
    from p2ptrain.operations.data import migrating

    task = find(manifest.task, manifest.format)
    migrating.migrate(folder)
    swarm_files.use(folder.files)
    if kept and ("swarm add --keep" not in offers or request or classes):
        raise click.UsageError("--keep is for a table's own request; leave out REQUEST and --class.")
    if not (request or classes):
        return _show_request(folder, task, kept)
    folder.need_root()
    additions = read_request(" ".join(request)) if request else Additions()
    additions = replace(additions, classes=(*additions.classes, *map(str.strip, classes)))
    return grant(home, folder, task, additions, yes)


def _show_request(folder: SwarmFolder, task: Task, kept: tuple[str, ...]) -> None:
    from p2ptrain.operations.data.files import require_data

    require_data(folder.manifest(), folder.own_data())
    folders.set_user_data(folder.own_data().path)
    additions = commands_of(task).additions(task.configure(folder.manifest().task_config), kept)
    if not additions:
        return say("the model lacks nothing of your files")
    warn("\n  ".join(["the model lacks:", *additions.lines()]))
    warn("if all members may know this, have the founder run:")
    return click.echo(additions.command)
