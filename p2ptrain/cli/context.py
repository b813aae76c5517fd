"""What commands need that run somebody's task on this computer: where its code and its data lie.

What several commands need: the swarm that is meant, and the daemon that works in it.
"""

import importlib.util
import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.cli.output import say, warn
from p2ptrain.cli.progress import waiting
from p2ptrain.protocol.errors import ConfigError, ControlError
from p2ptrain.trainer.data import folders

if TYPE_CHECKING:
    from p2ptrain.control.api import Status
    from p2ptrain.control.client import Client
    from p2ptrain.daemon.home import Home
    from p2ptrain.daemon.swarms import SwarmFolder


def find_swarm(home: str | None, name: str | None) -> "SwarmFolder":
    """Return the swarm of that name; without a name the one joined last.

    Raises:
        ConfigError: see `Swarms.find`.
    """
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.swarms import Swarms

    return Swarms(find_home(home).swarms).find(name)


def daemon_of(home: str | None) -> "Client":
    """Return what speaks with the daemon of this home.

    Raises:
        NotRunningError: there is none.
    """
    from p2ptrain.control.client import Client
    from p2ptrain.daemon.home import find_home

    return Client(find_home(home).control)


def running_in(home: "Home", folder: "SwarmFolder | None" = None) -> "Status | None":
    """Return how the daemon of this home is; None: none answers, or it works in another swarm than this."""
    from p2ptrain.control.client import Client

    try:
        status = Client(home.control).status()
    except ControlError:
        return None
    return status if folder is None or status.swarm.id == folder.swarm.hex() else None


def tell_daemon(home: "Home", folder: "SwarmFolder") -> None:
    """Let the daemon pass on what was just decided; without one others hear of it later.

    Raises:
        ControlError: it runs, but is of an older version or stuck.
    """
    from p2ptrain.control.client import Client

    if running_in(home, folder) is None:
        say(f"the others hear of it when it runs here: `p2ptrain start {folder.path.name[:8]}`")
        return
    Client(home.control).reload()
    say("the members that are on hear of it now, the others when they come back")


def look_here(reference: str) -> None:
    """Let `package.module:attribute` be found from the folder where the command runs, as `python -m` does."""
    if ":" in reference and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())


def short_name(reference: str) -> str:
    """Return what people call a task: of `package.module:task` the module."""
    module, _, attribute = reference.rpartition(":")
    return module.rpartition(".")[2] if module and attribute == "task" else attribute


def load_torch() -> None:
    """Import torch, which takes seconds, before a command that needs it: then that is said."""
    with waiting("loading torch", at_once=True):
        importlib.import_module("torch")


def warn_if_missing(reference: str) -> None:
    """Say before a trainer starts that it will not find its task."""
    from p2ptrain.trainer.process.attach import TASK

    if ":" not in reference or reference.startswith(TASK):
        return
    look_here(reference)
    top = reference.partition(":")[0].partition(".")[0]
    try:
        found = importlib.util.find_spec(top) is not None
    except (ImportError, ValueError):
        found = False
    if not found:
        warn(f"the module `{top}` of the task `{reference}` is neither installed nor in {os.getcwd()}")
        warn("  fix: install the package that brings it, or start where it lies")


def warn_if_gpu_idles() -> None:
    """Say that a GPU is here which torch cannot use: `pip install` chooses such a torch without a word."""
    from p2ptrain.daemon.doctor.gpu import find_cards, is_left_idle, reinstall

    if is_left_idle(find_cards()):
        warn("this computer has an NVIDIA card, but its torch is for CPUs only: training will be slow")
        warn(f"  fix: {reinstall()}")


def use_data(folder: str | None) -> None:
    """Let tasks look for their data in this folder, then where the variable and the settings say.

    Raises:
        ConfigError: there is no such folder.
    """
    from p2ptrain.daemon.config import load_config
    from p2ptrain.daemon.home import find_home

    if folder is not None and not folders.typed_path(folder).exists():
        raise ConfigError(f"there is no folder {folder}", "--data names the folder that holds the data")
    context, kept = click.get_current_context(silent=True), ""
    with suppress(ConfigError):  # these commands need no settings
        kept = load_config(find_home(context.obj if context else None).config).training.data
    there = (str(one) for one in folders.split(kept) if one.exists())
    folders.use_own(folder or "")
    folders.use(folder or "", os.environ.get(folders.VARIABLE, ""), *there)


def completed(task: str, settings: dict[str, Any], data: str | None) -> dict[str, Any]:
    """Use `--data` for a simulated swarm; return the settings with what the task finds in it."""
    from p2ptrain.trainer.task import find, is_of_files

    if data or is_of_files(task):
        use_data(data)
    return find(task).completed(settings) if is_of_files(task) else settings


def data_option(command: Any) -> Any:
    """Add `--data DIR`."""
    return click.option("--data", metavar="DIR", help="Folder or file with the data (also: P2PTRAIN_DATA).")(
        command
    )


def kept_data_option(command: Any) -> Any:
    """Add `--data PATH`, which is remembered for a swarm."""
    return click.option("--data", metavar="PATH", help="Your file or folder to train on; it is remembered.")(
        command
    )


def set_option(command: Any) -> Any:
    """Add `--set NAME=VALUE`."""
    return click.option(
        "--set", "task_set", multiple=True, metavar="NAME=VALUE", help="A setting of the task."
    )(command)


def device_option(command: Any) -> Any:
    """Add `--device NAME`."""
    return click.option(
        "--device",
        default="auto",
        show_default=True,
        metavar="NAME",
        help="auto, cpu, mps, cuda or cuda:<number>.",
    )(command)


def trust_option(command: Any) -> Any:
    """Add `--trust MODULE:NAME`."""
    return click.option(
        "--trust",
        "trusted",
        multiple=True,
        metavar="MODULE:NAME",
        help="A module of this computer that the swarm may run.",
    )(command)
