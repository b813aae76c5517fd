"""Finds and loads a task's code."""

import importlib.util
import os
import sys

from p2ptrain.operations.frontend import waiting, warn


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
    except ImportError, ValueError:
        found = False
    if not found:
        warn(f"the module `{top}` of the task `{reference}` is neither installed nor in {os.getcwd()}")
        warn("  fix: install its package, or run p2ptrain from the folder that contains it")
