"""Finds and loads a task's code."""

import importlib.util
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from p2ptrain.operations.frontend import waiting, warn

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder


def allow_local_import(reference: str) -> None:
    """Make `package.module:attribute` importable from the working directory, as `python -m` does."""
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
