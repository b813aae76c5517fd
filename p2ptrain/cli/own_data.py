"""Swarms that train on the user's files: choosing or creating one, and checking that the files fit it."""

import os
import subprocess
import sys
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from msgspec.structs import replace

from p2ptrain.cli.context import load_torch, short_name
from p2ptrain.cli.options import with_steps
from p2ptrain.cli.output import warn
from p2ptrain.control.formatting import human_bytes
from p2ptrain.daemon.home import Home
from p2ptrain.daemon.swarms import OwnData, SwarmFolder, Swarms, new_seed
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import clean
from p2ptrain.strategies import node_setup
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.task import find, is_file_task


def resolve_data_path(data: str | None) -> str:
    """Return the absolute path of `--data`, or an empty string. Raise ConfigError if it does not exist."""
    if data and not folders.parse_path(data).exists():
        raise ConfigError(f"there is no file or folder {data}", "check the path given to --data")
    return os.path.abspath(folders.parse_path(data)) if data else ""


def swarm_for(
    home: Home, swarm: str | None, task: str | None, settings: tuple[str, ...], data: str | None
) -> str:
    """Return the id of the swarm to start. The same options resume a swarm; different ones create a new one.

    Raises:
        ConfigError: the settings or the data do not fit the swarm.
    """
    swarms, path = Swarms(home.swarms), resolve_data_path(data)
    if swarm is None and task is not None:
        same_task = [other for other in swarms.all() if other.manifest().task == task]
        matches = [other for other in same_task if _matches(other, path, settings)]
        latest = max(matches, key=lambda other: other.record().joined_at, default=None)
        folder = latest or _create(home, task, settings, path)
    elif swarm is None and not swarms.all():
        raise ConfigError("no task was given", "add `--task text`, `--task pictures` or `--task table`")
    else:
        folder = swarms.find(swarm)
        if settings and sorted(settings) != sorted(folder.own_data().typed):
            raise ConfigError(
                "a swarm's settings cannot be changed", "use `--task` without SWARM to create a new swarm"
            )
    if path and path != folder.own_data().path:
        check_compatible(folder.manifest(), path)
        folder.save_own_data(replace(folder.own_data(), path=path))
        warn(f"the swarm `{folder.manifest().name}` now trains on {path}")
    return folder.swarm.hex()


def _matches(folder: SwarmFolder, path: str, settings: tuple[str, ...]) -> bool:
    """Return whether the options refer to this swarm. One that already uses other files never matches."""
    own = folder.own_data()
    has_path = not path or own.path in ("", path)
    if folder.root() is not None:
        return has_path and sorted(own.typed) == sorted(settings)
    agreed = {f"{name}={value}".lower() for name, value in folder.manifest().task_config.items()}
    return has_path and {pair.lower() for pair in settings} <= agreed


def _create(home: Home, task: str, settings: tuple[str, ...], path: str) -> SwarmFolder:
    """Create a swarm in a subprocess: this process may become the daemon, which must not load torch."""
    swarms = Swarms(home.swarms)
    names = (f"my-{short_name(task)}"[:36] + (f"-{number}" if number > 1 else "") for number in count(1))
    name = next(name for name in names if not any(folder.is_called(name) for folder in swarms.all()))
    args = ["swarm", "create", "--quiet", f"--task={task}", f"--name={name}", f"--data={path}"]
    command = [sys.executable, "-m", "p2ptrain", "--home", str(home.path), *args]
    piped = None if sys.stderr is sys.__stderr__ else subprocess.PIPE
    done = subprocess.run([*command, *(f"--set={pair}" for pair in settings)], stderr=piped, check=False)
    sys.stderr.write((done.stderr or b"").decode(errors="replace"))
    if done.returncode:
        raise click.exceptions.Exit(done.returncode)
    warn(f"created the swarm `{name}`; run `p2ptrain invite` to let others join")
    return swarms.find(name)


def create_swarm(
    home: Home, identity: Identity, manifest: Manifest, own: OwnData, epochs: int | None
) -> SwarmFolder:
    """Create a swarm, with the settings that its task derives from the user's files.

    Raises:
        P2PTrainError: a setting or a file is invalid. Nothing is left on disk.
    """
    folders.set_user_data(own.path)
    if own.path and epochs:
        folders.use(own.path)
    with TemporaryDirectory(prefix="founding-", dir=home.path) as staging:
        swarm_files.use(files := Path(staging, "files"))
        try:
            manifest = with_steps(_with_derived_settings(manifest, own), epochs)
        finally:
            swarm_files.use("")
        node_setup(manifest, identity.peer)
        folder = Swarms(home.swarms).create(manifest, identity, new_seed())
        if files.exists():
            files.replace(folder.files)
    if own != OwnData():
        folder.save_own_data(own)
    return folder


def _with_derived_settings(manifest: Manifest, own: OwnData) -> Manifest:
    settings = manifest.task_config
    if not (settings or own.path or ":" in manifest.task or is_file_task(manifest.task)):
        return manifest  # nothing to derive or check, so avoid importing torch
    if is_file_task(manifest.task) and (manifest.parts > 1 or manifest.pool):  # splitting needs equal data
        settings = {"data": "same", **settings}
    task = find(manifest.task, manifest.format)
    settings = task.completed(settings)
    task.configure(settings)
    return replace(manifest, task_config=settings)


def check_compatible(manifest: Manifest, path: str) -> None:
    """Raise ConfigError if the files do not fit the swarm. Nothing is downloaded."""
    if manifest.reads_files and path and ":" not in manifest.task:  # never run an untrusted module
        load_torch()
        folders.set_user_data(path)
        task = find(manifest.task, manifest.format)
        if task.compare is not None:
            task.compare(task.configure(manifest.task_config))


def require_data(manifest: Manifest, own: OwnData) -> None:
    """Raise ConfigError if the swarm needs the user's files and they are missing."""
    if manifest.reads_files and not os.path.exists(own.path):
        problem = f"{own.path} no longer exists" if own.path else "none were given"
        raise ConfigError(
            f"`{manifest.name}` trains on each member's files, but {problem}",
            "`p2ptrain start --data FILE_OR_FOLDER`",
        )


def describe(manifest: Manifest) -> list[str]:
    """Return the lines that inform a joining user about the model, downloads and data."""
    if not manifest.reads_files:
        return []
    config = {name: clean(str(value), 300) for name, value in manifest.task_config.items()}
    lines = [f"  model        {config.get('about', '')}"]
    if isinstance(size := manifest.task_config.get("base_bytes"), int):
        where = f"at revision {config['revision'][:12]}" if config.get("revision") else "from members"
        licence = config.get("licence")
        lines.append(f"  downloads    {config.get('model')} {where}: {human_bytes(size)}, licence {licence}")
    which = "your own" if manifest.has_own_data else "the same as the founder's"
    return [
        *lines,
        f"  data         {which} (--data); files stay here, but weights can reveal their contents",
    ]
