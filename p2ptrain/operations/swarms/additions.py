"""Widens a swarm's model by a member's classes, categories or columns."""

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import confirm, say, waiting, warn
from p2ptrain.operations.home import RESTART_S, daemon_status
from p2ptrain.operations.swarms.stages import add_files, check_room, enter, sign
from p2ptrain.protocol.manifest import Settings
from p2ptrain.system import durable
from p2ptrain.system.polling import poll
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.commands import commands_of
from p2ptrain.trainer.file_tasks import about
from p2ptrain.trainer.swarm_files import SwarmFileStore
from p2ptrain.trainer.task import Task

if TYPE_CHECKING:
    from p2ptrain.data.additions import Additions
    from p2ptrain.home.swarms import SwarmFolder


def grant(home: Home, folder: SwarmFolder, task: Task, additions: Additions, yes: bool) -> None:
    from p2ptrain.home import stages

    additions.check()
    manifest = folder.manifest()
    with durable.staging(home.path, "founding-") as new:
        settings = _widened(folder, task, additions, new)
        names = [name for name in about(manifest.task).widened if name != "about"]  # that one only has words
        if all(settings.get(name) == manifest.task_config.get(name) for name in names):
            say("the model has all of that already")
            if not stages.has_entered(folder):  # the command that added it was interrupted
                _restart(home, folder)
            return
        check_room(folder)
        warn("\n  ".join(["the model gets:", *additions.lines()]))
        origin = "the members' summaries" if manifest.summaries.give_head else "the trained model"
        confirm(f"Add this, and begin a new run from {origin}?", yes)
        add_files(new, folder.files)
    settings.pop("start", None)
    if not manifest.summaries.give_head:  # the summaries stay, and fit only the pretrained model
        settings |= _start_from_trained(home, folder, settings)
    sign(folder, replace(manifest, task_config=settings))
    _restart(home, folder)


def _widened(folder: SwarmFolder, task: Task, additions: Additions, new: Path) -> Settings:
    """Return the settings of the wider model, whose files go into the folder `new`."""
    settings = folder.manifest().task_config
    schema = SwarmFileStore(folder.files).get(str(settings["schema"]), "the classes or columns")
    swarm_files.link(schema, new / schema.name)
    with swarm_files.using(new):
        return dict(settings | commands_of(task).widened(task.configure(settings), additions))


def _restart(home: Home, folder: SwarmFolder) -> None:
    was_running = daemon_status(home, folder) is not None
    enter(home, folder)
    if was_running:  # the member may try to join as soon as this command has ended
        with waiting("restarting with the new model"):
            poll(lambda: _runs_current_stage(home, folder), RESTART_S)


def _runs_current_stage(home: Home, folder: SwarmFolder) -> bool:
    status = daemon_status(home, folder)
    return status is not None and status.progress is not None and status.progress.stage == folder.stage()


def _start_from_trained(home: Home, folder: SwarmFolder, settings: Settings) -> Settings:
    """Return the setting `start` for the wider model; nothing if no step has been saved yet."""
    from p2ptrain.models import start
    from p2ptrain.models.carry_over import carry_over
    from p2ptrain.operations.results.choosing import swarm_model
    from p2ptrain.protocol.errors import WeightsError

    try:
        result, weights = swarm_model(home, folder, "cpu")
    except WeightsError as error:
        warn(f"training begins anew: {error.message}")
        return {}
    warn(f"the new run begins with {weights}")
    task, cfg = result.task, result.task.configure(settings)
    net = task.model(cfg)
    widths = [list(task.features(one)) if task.features else [] for one in (result.cfg, cfg)]
    carry_over(result.net, net, *widths)
    return {"start": start.save(net, cfg.schema)}
