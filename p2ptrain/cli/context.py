"""Helpers that find what a command works on: the home, swarm, daemon, task code and data."""

import importlib.util
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.cli.options import home_option, make_manifest, split_settings
from p2ptrain.cli.output import say, warn
from p2ptrain.cli.progress import waiting
from p2ptrain.control.api import Status
from p2ptrain.control.client import Client
from p2ptrain.daemon.storage.home import Home, find_home
from p2ptrain.protocol.errors import ConfigError, ControlError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import peer_text
from p2ptrain.trainer.data import _mix, folders

if TYPE_CHECKING:
    from p2ptrain.daemon.storage.config import Config
    from p2ptrain.daemon.storage.swarms import SwarmFolder


def pass_home(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--home` to a command, and pass the `Home` as its first argument."""

    @wraps(command)
    def with_home(**options: Any) -> None:
        command(find_home(click.get_current_context().obj), **options)

    return home_option(with_home)


def find_swarm(home: Home, name: str | None) -> "SwarmFolder":
    """Return the named swarm, or the one joined last. Raise ConfigError if there is no unique match."""
    from p2ptrain.daemon.storage.swarms import Swarms

    return Swarms(home.swarms).find(name)


def connect(home: Home) -> Client:
    """Return a client for this home's daemon. Raise NotRunningError if there is none."""
    return Client(home.control)


def daemon_status(home: Home, folder: "SwarmFolder | None" = None) -> Status | None:
    """Return the daemon's status, or None if it does not reply or runs a swarm other than `folder`."""
    try:
        status = connect(home).status()
    except ControlError:
        return None
    return status if folder is None or status.swarm.id == folder.swarm.hex() else None


def notify_daemon(home: Home, folder: "SwarmFolder") -> None:
    """Have the daemon announce a change to the swarm. Raise ControlError if it is outdated or stuck."""
    if daemon_status(home, folder) is None:
        say(f"members will be notified when you run `p2ptrain start {folder.path.name[:8]}`")
        return
    connect(home).reload()
    say("online members are being notified; the rest will be when they reconnect")


def starter() -> str:
    """Return the default for `Status.started_by`."""
    return "terminal" if sys.stdin is not None and sys.stdin.isatty() else "program"


def node_identity(home: Home) -> tuple[str, str]:
    """Read this node's name and id from disk."""
    from p2ptrain.daemon.storage.config import load_config
    from p2ptrain.net.trust.identity import Identity, nickname

    peer = Identity.load(home.identity).peer
    return load_config(home.config).name or nickname(peer), peer_text(peer)


def allow_local_import(reference: str) -> None:
    """Make `package.module:attribute` importable from the working directory, as `python -m` does."""
    if ":" in reference and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())


def short_name(reference: str) -> str:
    """Return a task's display name: `module` for `package.module:task`."""
    module, _, attribute = reference.rpartition(":")
    return module.rpartition(".")[2] if module and attribute == "task" else attribute


def load_torch() -> None:
    """Import torch with a progress message, since that takes seconds."""
    with waiting("loading torch", at_once=True):
        importlib.import_module("torch")


def warn_if_missing(reference: str) -> None:
    """Warn early if the trainer will not find the task's module."""
    from p2ptrain.trainer.process.attach import TASK

    if ":" not in reference or reference.startswith(TASK):
        return
    allow_local_import(reference)
    top = reference.partition(":")[0].partition(".")[0]
    try:
        found = importlib.util.find_spec(top) is not None
    except (ImportError, ValueError):
        found = False
    if not found:
        warn(f"the module `{top}` of the task `{reference}` is neither installed nor in {os.getcwd()}")
        warn("  fix: install its package, or run p2ptrain from the folder that contains it")


def warn_if_gpu_idles() -> None:
    """Warn if torch cannot use this computer's GPU: `pip install` may silently pick a CPU build."""
    from p2ptrain.daemon.doctor.gpu import find_cards, is_left_idle, reinstall

    if is_left_idle(find_cards()):
        warn("this computer has an NVIDIA GPU, but torch is a CPU-only build: training will be slow")
        warn(f"  fix: {reinstall()}")


def use_data(folder: str | None) -> None:
    """Make tasks look for data in `folder`, then in P2PTRAIN_DATA, then in the configured folders."""
    from p2ptrain.cli._sample_text import resolved
    from p2ptrain.daemon.storage.config import load_config
    from p2ptrain.tasks._data.storage.hub import address_of

    folder = resolved(folder)
    if folder and _mix.is_mix(folder):
        return folders.set_user_data(folder)
    if folder and (address := address_of(folder)):
        return folders.set_user_data(address)
    if folder is not None and not folders.parse_path(folder).exists():
        raise ConfigError(f"there is no folder {folder}", "check the path given to --data")
    context, configured = click.get_current_context(silent=True), ""
    with suppress(ConfigError):  # these commands work even with a broken config file
        configured = load_config(find_home(context.obj if context else None).config).training.data
    present = (str(path) for path in folders.split(configured) if path.exists())
    folders.set_user_data(folder or "")
    folders.use(folder or "", os.environ.get(folders.VARIABLE, ""), *present)


def settings_or_defaults(home: Home) -> "Config":
    """Return the user's settings, for a command that can do without them. `start` reports any error."""
    from p2ptrain.daemon.storage.config import Config, load_config

    try:
        return load_config(home.config)
    except ConfigError:
        return Config()


def simulation_manifest(task: str, options: dict[str, Any], **fields: Any) -> Manifest:
    """Build a simulated swarm's manifest, including the settings that the task derives from `--data`."""
    from p2ptrain.trainer.task import find, is_file_task

    strategy = options["strategy"]
    allow_local_import(task)
    allow_local_import(strategy)
    config, strategy_config = split_settings(task, options["task_set"], strategy, options["strategy_set"])
    if options["data"] or is_file_task(task):
        use_data(options["data"])
    return make_manifest(
        name=short_name(task)[:40],
        task=task,
        task_config=find(task).completed(config) if is_file_task(task) else config,
        strategy=strategy,
        strategy_config=strategy_config,
        **fields,
    )
