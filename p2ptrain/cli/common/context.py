"""Gives a command its home, its data and its simulated swarm."""

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

import click
from msgspec.structs import replace

from p2ptrain.cli.common.options import home_option, split_settings
from p2ptrain.home.home import find_home
from p2ptrain.operations.data.search import search_in
from p2ptrain.operations.swarms.manifests import make_manifest
from p2ptrain.operations.tasks.loading import allow_local_import, short_name
from p2ptrain.protocol.manifest import Manifest


def pass_home(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--home` to a command, and pass the `Home` as its first argument."""

    @wraps(command)
    def with_home(**options: Any) -> None:
        command(find_home(click.get_current_context().obj), **options)

    return home_option(with_home)


def starter() -> str:
    """Return the default for `Status.started_by`."""
    return "terminal" if sys.stdin is not None and sys.stdin.isatty() else "program"


def use_data(folder: str | None) -> None:
    """Make tasks look for data in `folder` first, and then where the command's home says."""
    context = click.get_current_context(silent=True)
    search_in(find_home(context.obj if context else None), folder)


def simulation_manifest(task: str, options: dict[str, Any], **fields: Any) -> Manifest:
    """Build a simulated swarm's manifest, with the recipe and the derived settings of a new swarm."""
    from p2ptrain.trainer import image_recipe
    from p2ptrain.trainer.file_tasks import is_file_task
    from p2ptrain.trainer.task import find

    strategy = options["strategy"]
    allow_local_import(task)
    allow_local_import(strategy)
    config, strategy_config = split_settings(task, options["task_set"], strategy, options["strategy_set"])
    if options["data"] or is_file_task(task):
        use_data(options["data"])
    manifest = make_manifest(
        name=short_name(task)[:40],
        task=task,
        task_config=config,
        strategy=strategy,
        strategy_config=strategy_config,
        **fields,
    )
    manifest = image_recipe.for_swarm(manifest, options.get("epochs"))
    if is_file_task(task):
        manifest = replace(manifest, task_config=find(task).completed(manifest.task_config))
        manifest.check()
    return manifest
