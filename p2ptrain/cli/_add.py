"""`swarm add`: give a swarm's model the classes, categories and columns of a member's files."""

from typing import TYPE_CHECKING, Any

import click
from msgspec.structs import replace

from p2ptrain.cli import _next_stage
from p2ptrain.cli._goal import RESTART_S
from p2ptrain.cli.context import daemon_status, find_swarm, load_torch, notify_daemon, pass_home
from p2ptrain.cli.options import swarm_option, yes_option
from p2ptrain.cli.output import confirm, say, warn
from p2ptrain.cli.progress import poll, waiting
from p2ptrain.daemon.storage.home import Home
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders

if TYPE_CHECKING:
    from p2ptrain.daemon.storage.swarms import SwarmFolder
    from p2ptrain.tasks.own_files._additions import Additions


@click.command(
    epilog="\b\nExamples:\n  p2ptrain swarm add\n  p2ptrain swarm add p2padd1aaaa…\n"
    "  p2ptrain swarm add --class owls --class foxes"
)
@click.argument("request", nargs=-1)
@click.option("--class", "classes", metavar="NAME", multiple=True, help="A class to add.")
@swarm_option
@yes_option
@pass_home
def add(home: Home, request: tuple[str, ...], classes: tuple[str, ...], name: str | None, yes: bool) -> None:
    """Add a member's classes, categories or columns to the model.

    Without REQUEST, this shows what the model lacks of your files, and the command for the founder. When
    the founder runs that, all members begin a new run from the trained weights.
    """
    folder = find_swarm(home, name)
    manifest = folder.manifest()
    if manifest.task not in ("pictures", "table") or not manifest.has_own_data:
        raise ConfigError("this is for swarms of `pictures` or `table` whose members bring their own files")
    load_torch()
    from p2ptrain.tasks import pictures, table
    from p2ptrain.tasks.own_files._additions import Additions, read_request

    module = table if manifest.task == "table" else pictures
    swarm_files.use(folder.files)
    if not (request or classes):
        return _show_request(folder, module)
    folder.need_root()
    additions = read_request(" ".join(request)) if request else Additions()
    additions = replace(additions, classes=(*additions.classes, *map(str.strip, classes)))
    return _grant(home, folder, module, additions, yes)


def _show_request(folder: "SwarmFolder", module: Any) -> None:
    from p2ptrain.cli.own_data import require_data

    require_data(folder.manifest(), folder.own_data())
    folders.set_user_data(folder.own_data().path)
    additions = module.additions(module.task.configure(folder.manifest().task_config))
    if not additions:
        return say("the model lacks nothing of your files")
    warn("\n  ".join(["the model lacks:", *additions.lines()]))
    warn("if all members may know this, have the founder run:")
    return click.echo(additions.command)


def _grant(home: Home, folder: "SwarmFolder", module: Any, additions: "Additions", yes: bool) -> None:
    additions.check()
    _next_stage.check_room(folder)
    manifest = folder.manifest()
    settings = manifest.task_config | module.widened(module.task.configure(manifest.task_config), additions)
    if all(settings.get(name) == manifest.task_config.get(name) for name in ("schema", "classes")):
        return say("the model has all of that already")
    warn("\n  ".join(["the model gets:", *additions.lines()]))
    confirm("Add this, and begin a new run from this computer's weights?", yes)
    settings.pop("start", None)
    settings |= _start_from_trained(home, folder, settings)
    _next_stage.begin(home, folder, replace(manifest, task_config=settings))
    was_running = daemon_status(home, folder) is not None
    notify_daemon(home, folder)
    if was_running:  # the member may try to join as soon as this command has ended
        with waiting("restarting with the new model"):
            poll(lambda: _runs_current_stage(home, folder), RESTART_S)
    return None


def _runs_current_stage(home: Home, folder: "SwarmFolder") -> bool:
    status = daemon_status(home, folder)
    return status is not None and status.progress is not None and status.progress.stage == folder.stage()


def _start_from_trained(home: Home, folder: "SwarmFolder", settings: Settings) -> Settings:
    """Return the setting `start` for the wider model; nothing if no step has been saved yet."""
    from p2ptrain.cli import results
    from p2ptrain.protocol.errors import WeightsError
    from p2ptrain.tasks.models import _start
    from p2ptrain.tasks.own_files._additions import carry_over

    try:
        result = results.trained_result(home, folder, "cpu")
    except WeightsError as error:
        warn(f"training begins anew: {error.message}")
        return {}
    task, cfg = result.task, result.task.configure(settings)
    net = task.model(cfg)
    widths = [list(task.features(one)) if task.features else [] for one in (result.cfg, cfg)]
    carry_over(result.net, net, *widths)
    return {"start": _start.save(net, cfg.schema)}
