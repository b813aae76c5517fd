"""Lists and describes the tasks that are installed."""

import ast
import dataclasses
import importlib.util
import inspect
import re
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from typing import Any

from msgspec import Struct

from p2ptrain.operations.tasks.descriptions import BUILT_IN, field_meanings
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer import file_tasks
from p2ptrain.trainer.task import TaskPackage, find, known, package_of

SHIPPED = "shipped"

FROM_PACKAGE = "its own"

SYNTHETIC = "none"

DOWNLOADED = "here"

USER_FILES = "file of yours"

DATA_LABELS = {
    SHIPPED: "included",
    FROM_PACKAGE: "from its package",
    DOWNLOADED: "on disk",
    USER_FILES: "your files",
}
"""Display text for the values of `needs`, which scripts read."""


class TaskListing(Struct, frozen=True):
    """A row of `task list`.

    source: `built in`, or the package that provides the task.
    needs: where its data comes from: one of the constants above, or a download and its size.
    """

    name: str
    title: str
    source: str
    needs: str


class TaskSetting(Struct, frozen=True):
    """A field of a task's config."""

    name: str
    type: str
    default: Any
    meaning: str


class TaskDetails(TaskListing, frozen=True):
    """The result of `task show`. `parameters` is for the default settings, or 0 if data-dependent."""

    version: str
    package: TaskPackage
    functions: tuple[str, ...]
    parameters: int
    settings: tuple[TaskSetting, ...]


def data_label(needs: str) -> str:
    return DATA_LABELS.get(needs, needs)


def catalogue() -> list[TaskListing]:
    """List all available tasks. Their modules are parsed, not imported."""
    installed = {entry.name: entry for entry in entry_points(group=file_tasks.ENTRY_POINTS)}
    return [_entry(name, installed.get(name)) for name in known()]


def describe(reference: str) -> TaskDetails:
    """Load and describe a task. Raise ManifestError if it does not exist."""
    task = find(reference)
    listed = {entry.name: entry for entry in catalogue()}.get(reference)
    module = inspect.getmodule(task.data)
    title = listed.title if listed else _first_sentence(inspect.getdoc(module) or "")
    package = package_of(reference)
    weights = [] if task.inspect else list(task.model(task.configure({})).parameters())
    functions = ("optimizer", "evaluate", "sample", "collate", "prepare")
    return TaskDetails(
        name=task.name,
        version=task.version,
        title=title,
        source=listed.source if listed else package.name,
        needs=listed.needs if listed else FROM_PACKAGE,
        package=package,
        functions=("model", "data", "loss", *(name for name in functions if getattr(task, name))),
        parameters=sum(value.numel() for value in weights if value.requires_grad),
        settings=_settings(task.config),
    )


def _entry(name: str, installed: EntryPoint | None) -> TaskListing:
    built_in = importlib.util.find_spec(f"p2ptrain.tasks.{name}")
    if built_in is not None and built_in.origin and not (installed and name in file_tasks.built_in()):
        file = Path(built_in.origin)
        file = file.with_name("task.py") if built_in.submodule_search_locations else file
        tree = ast.parse(file.read_text(encoding="utf-8"))
        needs = USER_FILES if name in file_tasks.built_in() else _needs(tree)
        return TaskListing(name, _first_sentence(ast.get_docstring(tree) or ""), BUILT_IN, needs)
    assert installed is not None
    package = installed.dist
    about = package.metadata["Summary"] if package and "Summary" in package.metadata else ""
    return TaskListing(
        name, about or "", f"{package.name} {package.version}" if package else "", FROM_PACKAGE
    )


def _needs(tree: ast.Module) -> str:
    """Infer where a built-in task's data comes from, by the data sets that its module mentions."""
    from p2ptrain.data.loaders.catalogue import SETS
    from p2ptrain.data.loaders.files import choose, folders

    constants = {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)}
    named = [name for name in SETS if name in constants]
    if "bundled" in constants:  # the folder in `p2ptrain/data`
        return SHIPPED
    if not named:
        return SYNTHETIC
    dataset, name = SETS[named[0]], named[0]
    try:
        for folder in folders(name):
            if any(all(choose(folder, file).is_file() for file in files) for files in dataset.layouts):
                return DOWNLOADED
    except ConfigError:  # an invalid P2PTRAIN_DATA is reported when the data is needed
        pass
    megabytes = sum(download.size for download in dataset.downloads) / 1e6
    return f"download, {megabytes:.3g} MB" if dataset.downloads and not dataset.terms else USER_FILES


def _first_sentence(text: str) -> str:
    return re.split(r"(?<=\w)[.;](?:\s|$)", " ".join(text.split()), maxsplit=1)[0].removesuffix(".")


def _settings(config: type) -> tuple[TaskSetting, ...]:
    meanings = field_meanings(config)
    return tuple(
        TaskSetting(
            field.name,
            field.type if isinstance(field.type, str) else getattr(field.type, "__name__", str(field.type)),
            field.default if field.default is not dataclasses.MISSING else "",
            meanings.get(field.name, ""),
        )
        for field in dataclasses.fields(config)
    )
