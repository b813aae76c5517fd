"""Chooses the swarm that the options of `start` mean, and runs `swarm create` if there is none."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import click
from msgspec.structs import replace

from p2ptrain.cli.common.consent import ask_about
from p2ptrain.cli.common.front_door.first_swarm import HOW_TO_MEET
from p2ptrain.cli.common.output import warn
from p2ptrain.cli.common.starting.spare import Run
from p2ptrain.display import brevity
from p2ptrain.home.config import Config
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder, Swarms
from p2ptrain.operations.data.files import SHARING, check_compatible, confirm_sharing, resolve_data_path
from p2ptrain.operations.plans.plan_text import member_lines
from p2ptrain.operations.privacy import replacing, screen
from p2ptrain.operations.swarms.creating import adopt, free_name, is_meant
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import either
from p2ptrain.trainer import file_tasks, swarm_files
from p2ptrain.trainer.data import mix
from p2ptrain.trainer.task import is_built_in


@dataclass(frozen=True)
class Choice:
    """The swarm that some options mean, before anything has been changed for them.

    folder: a swarm of the home, or the draft of a new one.
    path: other files for that swarm, which the user has agreed to.
    """

    folder: SwarmFolder
    is_new: bool = False
    path: str = ""

    def apply(self, home: Home) -> SwarmFolder:
        name = self.folder.manifest().name
        if self.is_new:
            folder = adopt(home, self.folder)
            warn(f"created the swarm `{name}`; run `p2ptrain invite` to let others join")
            if not brevity.is_on():
                warn(HOW_TO_MEET)
            return folder
        if self.path:
            self.folder.save_own_data(replace(self.folder.own_data(), path=self.path))
            warn(f"the swarm `{name}` now trains on {self.path}")
        return self.folder


def choose(
    home: Home,
    place: Path,
    run: Run,
    swarm: str | None,
    task: str | None,
    settings: tuple[str, ...],
    data: str | None,
    creating: Sequence[str] = (),
    strategy: str | None = None,
    name: str | None = None,
) -> Choice:
    """Choose the swarm to start. The same options resume a swarm; different ones draft a new one in `place`.

    `run` runs `swarm create`, and `creating` holds further options for it. Without `strategy`, any will do.
    A new swarm gets `name`, or one after its task.

    Raises:
        ConfigError: the settings or the data do not fit the swarm.
    """
    swarms, path = Swarms(home.swarms), resolve_data_path(data)
    if swarm is None and task is None and strategy and swarms.all():
        last = swarms.find(None)
        if strategy != last.manifest().strategy and not last.manifest().is_attached:  # the same, another way
            task, own = last.manifest().task, last.own_data()
            path, settings = path or own.path, settings or own.typed
    if swarm is None and task is not None:
        same_task = [other for other in swarms.all() if other.manifest().task == task]
        matches = [other for other in same_task if is_meant(other, path, settings)]
        matches = [other for other in matches if strategy in (None, other.manifest().strategy)]
        if name and not is_built_in(task):  # the same options may mean other code by now
            matches = [other for other in matches if other.is_called(name) or other.manifest().name == name]
        if "--people" in creating:  # a first try alone is not the group's run
            matches = [other for other in matches if (plan := other.manifest().plan) and plan.people]
        latest = max(matches, key=lambda other: other.record().joined_at, default=None)
        named = [f"--strategy={strategy}"] if strategy else []
        if latest is None:
            return Choice(
                _draft(home, place, run, task, settings, path, [*creating, *named], name), is_new=True
            )
        folder = latest
    elif swarm is None and not swarms.all():
        tasks = either(f"`--task {name}`" for name in file_tasks.built_in())
        raise ConfigError("no task was given", f"add {tasks}")
    else:
        folder = swarms.find(swarm)
        if strategy not in (None, folder.manifest().strategy):
            raise ConfigError(
                f"`{folder.manifest().name}` has another strategy, which cannot be changed",
                "leave out the swarm's name, to begin a new swarm with that strategy",
            )
        if settings and sorted(settings) != sorted(folder.own_data().typed):
            raise ConfigError(
                "a swarm's settings, and whether it shares its data, cannot be changed",
                "use `--task` without SWARM to create a new swarm",
            )
    if path and path not in (folder.own_data().path, *folder.own_data().earlier):
        if folder.manifest().shares_data:
            raise ConfigError(
                f"`{folder.manifest().name}` has its own data, which cannot be changed",
                "leave out --data, or use `--task` without SWARM to create a new swarm",
            )
        _check_and_ask(home, folder, path, yes="--yes" in creating)
        return Choice(folder, path=path)
    return Choice(folder)


def _check_and_ask(home: Home, folder: SwarmFolder, path: str, *, yes: bool) -> None:
    """Raise unless other files fit a swarm, and the user lets the others learn from them."""
    with replacing.on_trial(home, folder) as files, swarm_files.using(files):
        check_compatible(folder.manifest(), path, yes=yes)
        if folder.manifest().needs_files and not screen.is_alone(folder):
            ask_about(screen.short(folder.manifest(), path, files, is_founder=False), yes)


def _draft(
    home: Home,
    place: Path,
    run: Run,
    task: str,
    settings: tuple[str, ...],
    path: str,
    options: Sequence[str],
    name: str | None,
) -> SwarmFolder:
    """Draft a swarm in a subprocess: this process may become the daemon, which must not load torch."""
    name = free_name(Swarms(home.swarms), task, name)
    args = ["swarm", "create", "--quiet", f"--task={task}", f"--name={name}", f"--data={path}", *options]
    args.append(f"--draft={place}")
    if SHARING in settings and file_tasks.is_file_task(task) and not mix.is_on_hub(path):
        confirm_sharing(task, path, "--yes" in options)  # here, since this process draws the status line
        args.append("--agreed")
    done = run(["--home", str(home.path), *args, *(f"--set={pair}" for pair in settings)])
    for line in done.said.splitlines():
        if not brevity.is_repeated(line):
            sys.stderr.write(f"{brevity.fitted(line)}\n")
    if done.code:
        raise click.exceptions.Exit(done.code)
    return Swarms(place).find(None)


def describe(manifest: Manifest) -> list[str]:
    """Return the lines that inform a joining user with the default settings about the model and the data."""
    return member_lines(manifest, Config())
