"""`--data` and `--set` of `start` and `join`: which swarm they mean, and whether the files fit it."""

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
from p2ptrain.cli.output import human_bytes, warn
from p2ptrain.daemon.home import Home
from p2ptrain.daemon.journal import setup_of
from p2ptrain.daemon.swarms import OwnData, SwarmFolder, Swarms, new_seed
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import clean
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.task import find, is_of_files


def existing(data: str | None) -> str:
    """Return what `--data` names, from any working folder; empty if nothing.

    Raises:
        ConfigError: it is not there.
    """
    if data and not folders.typed_path(data).exists():
        raise ConfigError(f"there is no file or folder {data}", "--data names the data to train on")
    return os.path.abspath(folders.typed_path(data)) if data else ""


def swarm_for(
    home: Home, swarm: str | None, task: str | None, typed: tuple[str, ...], data: str | None
) -> str:
    """Return the id of the swarm that `start` means. The same words go on with it; other ones make another.

    Raises:
        ConfigError: the settings or the data do not fit the swarm.
    """
    swarms, path = Swarms(home.swarms), existing(data)
    if swarm is None and task is not None:
        alike = [one for one in swarms.all() if one.manifest().task == task and _is_meant(one, path, typed)]
        folder = (
            max(alike, key=lambda one: one.record().joined_at) if alike else _create(home, task, typed, path)
        )
    elif swarm is None and not swarms.all():
        raise ConfigError(
            "it is not said what to train", "add `--task text`, `--task pictures` or `--task table`"
        )
    else:
        folder = swarms.find(swarm)
        if typed and sorted(typed) != sorted(folder.own_data().typed):
            raise ConfigError(
                "the settings of a swarm cannot be changed", "`--task` without SWARM makes another"
            )
    if path and path != folder.own_data().path:
        compare(folder.manifest(), path)
        folder.save_own_data(replace(folder.own_data(), path=path))
        warn(f"the swarm `{folder.manifest().name}` trains on {path} from now on")
    return folder.swarm.hex()


def _is_meant(folder: SwarmFolder, path: str, typed: tuple[str, ...]) -> bool:
    """Files go into somebody else's swarm only where that has none yet, or these."""
    own = folder.own_data()
    has_path = not path or own.path in ("", path)
    if folder.root() is not None:
        return has_path and sorted(own.typed) == sorted(typed)
    agreed = {f"{name}={value}".lower() for name, value in folder.manifest().task_config.items()}
    return has_path and {pair.lower() for pair in typed} <= agreed


def _create(home: Home, task: str, typed: tuple[str, ...], path: str) -> SwarmFolder:
    """Found it in another process: this one may become the daemon, which holds no torch."""
    swarms = Swarms(home.swarms)
    names = (f"my-{short_name(task)}"[:36] + (f"-{number}" if number > 1 else "") for number in count(1))
    name = next(one for one in names if not any(folder.is_called(one) for folder in swarms.all()))
    words = ["swarm", "create", "--quiet", f"--task={task}", f"--name={name}", f"--data={path}"]
    command = [sys.executable, "-m", "p2ptrain", "--home", str(home.path), *words]
    piped = None if sys.stderr is sys.__stderr__ else subprocess.PIPE
    done = subprocess.run([*command, *(f"--set={one}" for one in typed)], stderr=piped, check=False)
    sys.stderr.write((done.stderr or b"").decode(errors="replace"))
    if done.returncode:
        raise click.exceptions.Exit(done.returncode)
    warn(f"made the swarm `{name}`; `p2ptrain invite` makes an invite for others")
    return swarms.find(name)


def found(
    home: Home, identity: Identity, manifest: Manifest, own: OwnData, epochs: int | None
) -> SwarmFolder:
    """Make a swarm, with what its task finds in the owner's files.

    Raises:
        P2PTrainError: a setting or a file is wrong; nothing is left behind.
    """
    folders.use_own(own.path)
    if own.path and epochs:
        folders.use(own.path)
    with TemporaryDirectory(prefix="founding-", dir=home.path) as place:
        swarm_files.use(files := Path(place, "files"))
        try:
            manifest = with_steps(_completed(manifest, own), epochs)
        finally:
            swarm_files.use("")
        setup_of(manifest, identity.peer, 0, None)
        folder = Swarms(home.swarms).create(manifest, identity, new_seed())
        if files.exists():
            files.replace(folder.files)
    if own != OwnData():
        folder.save_own_data(own)
    return folder


def _completed(manifest: Manifest, own: OwnData) -> Manifest:
    settings = manifest.task_config
    if not (settings or own.path or ":" in manifest.task or is_of_files(manifest.task)):
        return manifest  # only torch itself could tell more: that takes a second
    if is_of_files(manifest.task) and (manifest.parts > 1 or manifest.pool):  # only equal data can be divided
        settings = {"data": "same", **settings}
    task = find(manifest.task)
    settings = task.completed(settings)
    task.configure(settings)
    return replace(manifest, task_config=settings)


def compare(manifest: Manifest, path: str) -> None:
    """Demand files that fit the swarm; nothing is fetched for that.

    Raises:
        ConfigError: says what differs.
    """
    if manifest.reads_files and path and ":" not in manifest.task:  # a module runs only once it is trusted
        load_torch()
        folders.use_own(path)
        task = find(manifest.task, manifest.format)
        if task.compare is not None:
            task.compare(task.configure(manifest.task_config))


def check_named(manifest: Manifest, own: OwnData) -> None:
    """Demand data before a daemon starts.

    Raises:
        ConfigError: none are named, or they are gone.
    """
    if manifest.reads_files and not os.path.exists(own.path):
        problem = f"{own.path} is gone" if own.path else "none are named"
        raise ConfigError(
            f"`{manifest.name}` trains on each member's files, and {problem}",
            "`p2ptrain start --data FILE_OR_FOLDER`",
        )


def described(manifest: Manifest) -> list[str]:
    """Return what a joiner should know of such a swarm before anything is fetched."""
    if not manifest.reads_files:
        return []
    told = {name: clean(str(value), 300) for name, value in manifest.task_config.items()}
    lines = [f"  net          {told.get('about', '')}"]
    if isinstance(size := manifest.task_config.get("base_bytes"), int):
        where = f"at revision {told['revision'][:12]}" if told.get("revision") else "from members"
        lines.append(
            f"  downloads    {told.get('model')} {where}: {human_bytes(size)}, licence {told.get('licence')}"
        )
    which = "your own" if manifest.has_own_data else "the same as the founder's"
    return [
        *lines,
        f"  data         {which}, by --data; the files stay here, but weights can reveal what is in them",
    ]
