"""Loads the model that the options of `evaluate` and `try` name."""

from typing import TYPE_CHECKING

from p2ptrain.cli.common.options import (
    parse_settings,
)
from p2ptrain.cli.common.output import say, warn
from p2ptrain.home.home import Home
from p2ptrain.migrations.exports import with_edition
from p2ptrain.operations.home import find_swarm
from p2ptrain.operations.results.choosing import local_model
from p2ptrain.operations.results.models import (
    build_model,
    setup_of,
)
from p2ptrain.operations.results.personal import adapt, learn_held_out
from p2ptrain.operations.tasks.loading import allow_local_import, load_torch
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.data.folders import parse_path
from p2ptrain.trainer.process.messages import Setup

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.trainer.result import TrainedModel


def attached_swarm(home: Home, swarm: str | None, other_model: object) -> SwarmFolder | None:
    """Return the selected swarm if an attached training loop trains it."""
    folder = None if other_model else find_swarm(home, swarm)
    return folder if folder is not None and folder.manifest().is_attached else None


def load_model(
    home: Home,
    swarm: str | None,
    task: str | None,
    task_set: tuple[str, ...],
    weights: str | None,
    device: str,
    *,
    personal: bool | None = False,
    learns_held_out: bool = False,
) -> TrainedModel:
    if task is not None and swarm is not None:
        raise ConfigError(f"both a swarm (`{swarm}`) and a task were given", "give only one of them")
    if task is None:
        if task_set:
            raise ConfigError("the settings of a swarm's task cannot be changed", "use --set with --task")
        folder = find_swarm(home, swarm)
        if weights is None:
            result = local_model(home, folder, device)
            if words := adapt(folder, result, personal):
                warn(f"using {words}")
            if learns_held_out and personal is not False and (words := learn_held_out(folder, result)):
                warn(f"using a model {words}")
            return result
        result = build_model(setup_of(home, folder, device), must_run=True)
    else:
        allow_local_import(task)
        settings = parse_settings(task_set)
        load_torch()
        settings = with_edition(task, settings, parse_path(weights)) if weights else settings
        result = build_model(Setup(task=task, task_config=settings, device=device))
    if weights is None:
        say("no --weights given: the model is untrained")
    else:
        result.load_file(parse_path(weights), warn)
    return result
