"""Swarms that train on files: choosing or creating one, and checking that a member's files fit it."""

import os
import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click
from msgspec.structs import replace

from p2ptrain import _full_disk, _system
from p2ptrain.cli import _cards, _data_stamp, _group, _sample_text
from p2ptrain.cli._front_door.first_swarm import HOW_TO_MEET
from p2ptrain.cli.context import load_torch, short_name
from p2ptrain.cli.options import with_steps
from p2ptrain.cli.output import confirm, warn
from p2ptrain.cli.plan import member_lines
from p2ptrain.cli.progress import waiting
from p2ptrain.daemon.storage.config import Config
from p2ptrain.daemon.storage.home import Home
from p2ptrain.daemon.storage.swarms import OwnData, SwarmFolder, Swarms, new_seed
from p2ptrain.daemon.training.trainer import local_settings
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED, Manifest
from p2ptrain.strategies import node_setup
from p2ptrain.tasks._data.storage import hub
from p2ptrain.tasks._data.storage.index import REPOSITORY
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import _mix, folders
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import find, is_file_task

if TYPE_CHECKING:
    from p2ptrain.planning._bases import Recommendation
    from p2ptrain.planning.hardware import Hardware

SHARING = f"data={SHARED}"
"""The setting for which `--share-data` stands."""

SENT = {
    "text": "all the text in {}",
    "pictures": "all the pictures in {}, at the size that the model sees, and their classes",
    "table": "every row of {}, with the columns that the model uses",
}


def resolve_data_path(data: str | None) -> str:
    """Return the absolute path, hub address or mix of `--data`, or "". Raise ConfigError if it is missing."""
    if data and _mix.is_mix(data):
        choices = [one._replace(place=resolve_data_path(one.place)) for one in _mix.choices(data)]
        if len({one.place for one in choices if one.place}) < len(choices):
            raise ConfigError("a --data is empty, or is given twice", "name each text once")
        return _mix.encode(choices)
    data = _sample_text.resolved(data)
    if data and (address := hub.address_of(data)):
        return address
    if data and not folders.parse_path(data).exists():
        hint = "check the path given to --data"
        if re.fullmatch(REPOSITORY, data):
            hint += f"; for a data set on Hugging Face, write {folders.HUB_PREFIX}{data}"
        raise ConfigError(f"there is no file or folder {data}", hint)
    return os.path.abspath(folders.parse_path(data)) if data else ""


def typed_settings(settings: tuple[str, ...], path: str, *, shares: bool) -> tuple[str, ...]:
    """Return the settings of `--set`, with the one for `--share-data`. Data on the hub is shared anyway."""
    is_implied = SHARING in settings or _mix.is_on_hub(path)
    return (*settings, SHARING) if shares and not is_implied else settings


def swarm_for(
    home: Home,
    swarm: str | None,
    task: str | None,
    settings: tuple[str, ...],
    data: str | None,
    creating: Sequence[str] = (),
    strategy: str | None = None,
    name: str | None = None,
) -> str:
    """Return the id of the swarm to start. The same options resume a swarm; different ones create a new one.

    `creating` holds further options for `swarm create`. Without `strategy`, any will do. A new swarm gets
    `name`, or one after its task.

    Raises:
        ConfigError: the settings or the data do not fit the swarm.
    """
    swarms, path = Swarms(home.swarms), resolve_data_path(data)
    if swarm is None and task is not None:
        same_task = [other for other in swarms.all() if other.manifest().task == task]
        matches = [other for other in same_task if _matches(other, path, settings)]
        matches = [other for other in matches if strategy in (None, other.manifest().strategy)]
        if "--people" in creating:  # a first try alone is not the group's run
            matches = [other for other in matches if (plan := other.manifest().plan) and plan.people]
        latest = max(matches, key=lambda other: other.record().joined_at, default=None)
        named = [f"--strategy={strategy}"] if strategy else []
        folder = latest or _create(home, task, settings, path, [*creating, *named], name)
    elif swarm is None and not swarms.all():
        raise ConfigError("no task was given", "add `--task text`, `--task pictures` or `--task table`")
    else:
        folder = swarms.find(swarm)
        if strategy not in (None, folder.manifest().strategy):
            raise ConfigError(
                f"`{folder.manifest().name}` has another strategy, which cannot be changed",
                "use `--task` without SWARM to create a new swarm",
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
        check_compatible(folder.manifest(), path)
        folder.save_own_data(replace(folder.own_data(), path=path))
        warn(f"the swarm `{folder.manifest().name}` now trains on {path}")
    return folder.swarm.hex()


def _matches(folder: SwarmFolder, path: str, settings: tuple[str, ...]) -> bool:
    """Return whether the options refer to this swarm. One that already uses other files never matches."""
    own = folder.own_data()
    has_path = not path or path in (own.path, *own.earlier) or not (own.path or folder.manifest().shares_data)
    if folder.root() is not None:
        return has_path and sorted(own.typed) == sorted(settings)
    if _mix.is_on_hub(path) or _mix.is_mix(path):
        return False
    agreed = {f"{name}={value}".lower() for name, value in folder.manifest().task_config.items()}
    return has_path and {pair.lower() for pair in settings} <= agreed


def _create(
    home: Home, task: str, settings: tuple[str, ...], path: str, options: Sequence[str], name: str | None
) -> SwarmFolder:
    """Create a swarm in a subprocess: this process may become the daemon, which must not load torch."""
    swarms = Swarms(home.swarms)
    name = _free_name(swarms, task, name)
    args = ["swarm", "create", "--quiet", f"--task={task}", f"--name={name}", f"--data={path}", *options]
    if SHARING in settings and task in SENT and not _mix.is_on_hub(path):
        confirm_sharing(task, path, "--yes" in options)  # here, since this process draws the status line
        args.append("--agreed")
    command = [sys.executable, "-m", "p2ptrain", "--home", str(home.path), *args]
    piped = None if sys.stderr is sys.__stderr__ else subprocess.PIPE
    done = subprocess.run([*command, *(f"--set={pair}" for pair in settings)], stderr=piped, check=False)
    sys.stderr.write((done.stderr or b"").decode(errors="replace"))
    if done.returncode:
        raise click.exceptions.Exit(done.returncode)
    warn(f"created the swarm `{name}`; run `p2ptrain invite` to let others join")
    warn(HOW_TO_MEET)
    return swarms.find(name)


def _free_name(swarms: Swarms, task: str, wanted: str | None) -> str:
    """Return the wanted name, or else one after the task. Raise ConfigError if the wanted one is taken."""

    def is_taken(name: str) -> bool:
        return any(folder.is_called(name) for folder in swarms.all())

    if wanted and is_taken(wanted):
        raise ConfigError("a swarm with other options has that name", "choose another --name")
    names = (f"my-{short_name(task)}"[:36] + (f"-{number}" if number > 1 else "") for number in count(1))
    return wanted or next(name for name in names if not is_taken(name))


def create_swarm(
    home: Home,
    identity: Identity,
    manifest: Manifest,
    own: OwnData,
    epochs: int | None,
    plan: Callable[[Manifest], Manifest] | None = None,
) -> SwarmFolder:
    """Create a swarm, with the settings that its task derives from the user's files, and any `plan` adds.

    Raises:
        P2PTrainError: a setting or a file is invalid. Nothing is left on disk.
    """
    folders.set_user_data(own.path)
    if own.path and epochs and not (folders.hub_data() or folders.mixed_data()):
        folders.use(own.path)
    with (
        _full_disk.filling(home.path, "--home"),
        TemporaryDirectory(prefix="founding-", dir=home.path) as staging,
        _reading_ahead(manifest, own),
    ):
        swarm_files.use(files := Path(staging, "files"))
        try:
            derive = _with_pipeline_settings if manifest.strategy == "pipeline" else _with_derived_settings
            manifest = with_safe_momentum(with_steps(derive(manifest, own, plan), epochs))
        finally:
            swarm_files.use("")
        node_setup(manifest, identity.peer)
        folder = Swarms(home.swarms).create(manifest, identity, new_seed())
        if files.exists():
            _system.move(files, folder.files)
    if own != OwnData():
        folder.save_own_data(own)
        _data_stamp.save(folder)
    return folder


def with_safe_momentum(manifest: Manifest) -> Manifest:
    """Guard a completed manifest against a high learning rate; see `planning/_momentum.py`."""
    if not (manifest.has_history and manifest.task == "text" and manifest.task_config.get("model")):
        return manifest
    from p2ptrain.planning import _momentum

    return _momentum.limited(manifest)


def _reading_ahead(manifest: Manifest, own: OwnData) -> AbstractContextManager[None]:
    if manifest.task != "table":
        return nullcontext()
    from p2ptrain.tasks.own_files import table_file

    return table_file.reading_ahead(Path(own.path), str(manifest.task_config.get("target", "")))


def _with_pipeline_settings(
    manifest: Manifest, own: OwnData, plan: Callable[[Manifest], Manifest] | None
) -> Manifest:
    load_torch()
    from p2ptrain.planning.pipeline import with_split, with_untied_embeddings

    return with_split(_with_derived_settings(with_untied_embeddings(manifest), own, plan))


def _with_derived_settings(
    manifest: Manifest, own: OwnData, plan: Callable[[Manifest], Manifest] | None
) -> Manifest:
    settings = manifest.task_config
    if not (settings or own.path or ":" in manifest.task or is_file_task(manifest.task)):
        return manifest  # nothing to derive or check, so avoid importing torch
    if is_file_task(manifest.task) and (manifest.parts > 1 or manifest.pool):  # splitting needs equal data
        settings = {"data": "same", **settings}
    if plan is not None:
        return plan(replace(manifest, task_config=settings))
    task = find(manifest.task, manifest.format)
    settings = task.completed(settings)
    task.configure(settings)
    return replace(manifest, task_config=settings)


def planned(
    manifest: Manifest,
    config: Config,
    tokens: int | None,
    uplink: float,
    *,
    has_strategy: bool,
    group: dict[str, Any] | None = None,
    here: "Hardware | None" = None,
    on_base: "Callable[[Recommendation], None] | None" = None,
) -> Manifest:
    """Plan a run. `here` stands for this computer if that cannot be timed.

    `group` holds `--people` and its like; for the others after `config`, see `Wishes`.
    """
    load_torch()
    from p2ptrain.planning.hardware import named_card, this_computer
    from p2ptrain.planning.plan import Wishes, with_plan
    from p2ptrain.trainer import device

    local = Setup(task=manifest.task, **local_settings(config))
    with waiting("planning the run"):
        wishes = Wishes(
            tokens=tokens,
            uplink=uplink,
            has_strategy=has_strategy,
            on_base=on_base,
            **_group.wishes(group or {}),
        )
        card = _group.card(group or {})
        hardware = named_card(card) if card else here or this_computer(local)
        if manifest.task == "text" and not hardware.is_gpu and (idle := _cards.idle_card(local.device)):
            raise idle
        if not card and (spare := device.unused_gpu(local.device, device.choose_all(local.device)[0])):
            warn(spare)
        manifest = with_plan(manifest, hardware, local, wishes)
    device.release_gpu_memory()  # this process may live on beside the trainer
    return manifest


def confirm_sharing(task: str, path: str, yes: bool) -> None:
    """Say what `--share-data` sends, and ask. Raises click.Abort or ConfigError."""
    if not path:
        raise ConfigError("there is no data to share", "add `--data FILE_OR_FOLDER`")
    sent = SENT[task].format(" and ".join(_mix.local_paths(path)))
    warn(f"Everyone who joins this swarm gets a copy of {sent}.")
    warn("They can keep it and pass it on, and you cannot take it back. Share only what you may publish.")
    confirm("Share it?", yes)


def check_compatible(manifest: Manifest, path: str) -> None:
    """Raise ConfigError if the files, or the libraries here, do not fit the swarm. Nothing is downloaded."""
    if _mix.is_on_hub(path) or _mix.is_mix(path):
        raise ConfigError(
            "only a swarm's founder can choose a data set on the hub, or several sources",
            "give --data a file or folder",
        )
    is_needed = path or (manifest.shares_data and manifest.task_config.get("model"))
    if manifest.reads_files and is_needed and ":" not in manifest.task:  # never run an untrusted module
        load_torch()
        folders.set_user_data(path)
        task = find(manifest.task, manifest.format)
        from p2ptrain.tasks.own_files._additions import NewClassesError

        try:
            if task.compare is not None:
                task.compare(task.configure(manifest.task_config))
        except NewClassesError as error:
            warn("if all members may know your classes, have the founder run this, and then try again:")
            click.echo(f"  {error.command}", err=True)
            raise


def describe(manifest: Manifest) -> list[str]:
    """Return the lines that inform a joining user with the default settings about the model and the data."""
    return member_lines(manifest, Config())


def require_data(manifest: Manifest, own: OwnData) -> None:
    """Raise ConfigError if the swarm needs the user's files and they are missing."""
    if manifest.needs_files and not os.path.exists(own.path):
        problem = f"{own.path} no longer exists" if own.path else "none were given"
        raise ConfigError(
            f"`{manifest.name}` trains on each member's files, but {problem}",
            "`p2ptrain start --data FILE_OR_FOLDER`",
        )
