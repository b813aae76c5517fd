"""Finds and loads a task's code."""

import importlib.util
import os
import sys
import traceback
from pathlib import Path
from typing import TYPE_CHECKING

from p2ptrain.operations.frontend import waiting, warn
from p2ptrain.protocol.errors import ManifestError

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder


_named: set[str] = set()
"""The tasks and strategies that this process was asked for."""


def as_users_mistake(error: BaseException) -> ManifestError | None:
    """Word an unexpected error, if it has come from a task or a strategy that is not part of p2ptrain."""
    if not _named:
        return None
    from p2ptrain.trainer.task import module_of

    packages = {"p2ptrain", *(module_of(one).partition(".")[0] for one in _named)}
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package == "p2ptrain":
            break
        if package in packages:
            cause = "".join(traceback.format_exception_only(error)).strip().splitlines()[0]
            place = f"{Path(frame.f_code.co_filename).name}, line {line}"
            return ManifestError(f"`{package}` fails: {cause} ({place})", "correct that line")
    return None


def allow_local_import(reference: str) -> None:
    """Make `package.module:attribute` importable from the working directory, as `python -m` does."""
    _named.add(reference)
    if ":" in reference and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())


def allow_swarms_import(folder: SwarmFolder, *, enters: bool = False) -> None:
    """Make a swarm's task importable, from the working directory or else from where it was found before.

    With `enters`, that folder becomes the working directory, for the trainer and for the task's own files.
    """
    from p2ptrain.home import experiments
    from p2ptrain.trainer.source_files import root_of

    manifest = folder.manifest()
    if ":" not in manifest.task or manifest.is_attached:
        return
    allow_local_import(manifest.task)
    root = root_of(manifest.task.partition(":")[0].partition(".")[0])
    if root == Path.cwd():
        experiments.note_code_folder(folder, root)
    elif (noted := experiments.code_folder(folder)) is not None and root in (None, noted):
        sys.path += [str(noted)] * (root is None)
        if enters:
            os.chdir(noted)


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
    except ImportError, ValueError:
        found = False
    if not found:
        warn(f"the module `{top}` of the task `{reference}` is neither installed nor in {os.getcwd()}")
        warn("  fix: install its package, or run p2ptrain from the folder that contains it")
