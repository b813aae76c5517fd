"""`task new`: the beginning of a package with a task of one's own.

`task`: what can be trained, built in, installed or your own: list, show, new, check, run, compare.

What is known of tasks: of all of them without importing any, and of one in full.
"""

import ast
import dataclasses
import importlib.util
import inspect
import keyword
import re
import shutil
import textwrap
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct

from p2ptrain.cli.context import data_option, device_option, load_torch, look_here, set_option, use_data
from p2ptrain.cli.groups import Lazy
from p2ptrain.cli.output import LINE_CHARS_MAX, Exit, human_bytes, json_option, say, table, write_json
from p2ptrain.cli.progress import waiting
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.task import ENTRY_POINTS, OF_FILES, known

if TYPE_CHECKING:
    from p2ptrain.trainer.check import Checked, Finding
    from p2ptrain.trainer.task import Package

BUILT_IN = "built in"
SHIPPED = "shipped"
OF_ITS_OWN = "its own"
NOTHING = "none"

_MEANING = re.compile(r"^(\w+(?:, \w+)*): (.*)$")


class Entry(Struct, frozen=True):
    """A task in the list.

    source: `built in`, or the package that brings it.
    needs: `shipped` with the package; `none`: it is made by chance; `here`; a download and its size; or files
        that only its owner can get.
    """

    name: str
    title: str
    source: str
    needs: str


class Setting(Struct, frozen=True):
    """A field of a task's config."""

    name: str
    type: str
    default: Any
    meaning: str


class Facts(Struct, frozen=True):
    """A task in full. `parameters`: with the default settings; 0: they depend on the data."""

    name: str
    version: str
    title: str
    source: str
    needs: str
    package: "Package"
    functions: tuple[str, ...]
    parameters: int
    settings: tuple[Setting, ...]


def catalogue() -> list[Entry]:
    """List all tasks that are here; their modules are read, not run."""
    installed = {entry.name: entry for entry in entry_points(group=ENTRY_POINTS)}
    return [_entry(name, installed.get(name)) for name in known()]


def describe(reference: str) -> Facts:
    """Load a task and tell all of it.

    Raises:
        ManifestError: there is none of that name.
    """
    from p2ptrain.trainer.task import find, package_of

    task = find(reference)
    listed = {entry.name: entry for entry in catalogue()}.get(reference)
    module = inspect.getmodule(task.data)
    title = listed.title if listed else _first_sentence(inspect.getdoc(module) or "")
    package = package_of(reference)
    weights = [] if task.inspect else list(task.model(task.configure({})).parameters())
    functions = ("optimizer", "evaluate", "sample", "collate", "prepare")
    return Facts(
        name=task.name,
        version=task.version,
        title=title,
        source=listed.source if listed else package.name,
        needs=listed.needs if listed else OF_ITS_OWN,
        package=package,
        functions=("model", "data", "loss", *(name for name in functions if getattr(task, name))),
        parameters=sum(value.numel() for value in weights if value.requires_grad),
        settings=_settings(task.config),
    )


def _entry(name: str, installed: EntryPoint | None) -> Entry:
    built_in = importlib.util.find_spec(f"p2ptrain.tasks.{name}")
    if built_in is not None and built_in.origin and not (installed and name in OF_FILES):
        tree = ast.parse(Path(built_in.origin).read_text(encoding="utf-8"))
        return Entry(
            name,
            _first_sentence(ast.get_docstring(tree) or ""),
            BUILT_IN,
            "file of yours" if name in OF_FILES else _needs(tree),
        )
    assert installed is not None
    brought = installed.dist
    about = brought.metadata["Summary"] if brought and "Summary" in brought.metadata else ""
    return Entry(name, about or "", f"{brought.name} {brought.version}" if brought else "", OF_ITS_OWN)


def _needs(tree: ast.Module) -> str:
    """Say where the data of a built-in task comes from, by the data sets that its module names."""
    from p2ptrain.tasks.loaders.catalogue import SETS
    from p2ptrain.tasks.loaders.files import choose, folders

    words = {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)}
    named = [SETS[name] for name in SETS if name in words]
    if not named or "p2ptrain.tasks" in words:
        return SHIPPED if "p2ptrain.tasks" in words else NOTHING
    dataset, name = named[0], next(name for name in SETS if name in words)
    try:
        for folder in folders(name):
            if any(all(choose(folder, file).is_file() for file in files) for files in dataset.layouts):
                return "here"
    except ConfigError:  # of the owner's variable: whoever needs the data says it
        pass
    megabytes = sum(download.size for download in dataset.downloads) / 1e6
    return f"download, {megabytes:.3g} MB" if dataset.downloads and not dataset.terms else "file of yours"


def _first_sentence(text: str) -> str:
    return re.split(r"(?<=\w)[.;](?:\s|$)", " ".join(text.split()), maxsplit=1)[0].removesuffix(".")


def _settings(config: type) -> tuple[Setting, ...]:
    meanings = _meanings(config)
    return tuple(
        Setting(
            field.name,
            field.type if isinstance(field.type, str) else getattr(field.type, "__name__", str(field.type)),
            field.default if field.default is not dataclasses.MISSING else "",
            meanings.get(field.name, ""),
        )
        for field in dataclasses.fields(config)
    )


def _meanings(config: type) -> dict[str, str]:
    """Read `name: meaning` out of the docstrings of a config and of those that it inherits."""
    found: dict[str, str] = {}
    for kind in reversed(config.__mro__):
        current: tuple[str, ...] = ()
        for line in inspect.cleandoc(kind.__doc__ or "").splitlines():
            begins = _MEANING.match(line)
            if begins is not None:
                current = tuple(begins[1].split(", "))
                found |= dict.fromkeys(current, begins[2])
            elif line.startswith(" ") and current:
                found |= {name: f"{found[name]} {line.strip()}" for name in current}
            else:
                current = ()
    return found


COMMANDS = {
    "list": ("task", "list_"),
    "show": ("task", "show"),
    "new": ("task", "new"),
    "check": ("task", "check"),
    "run": ("task_run", "run"),
    "compare": ("task_compare", "compare"),
}

WIDTH_MAX = 120
"""Longer lines are not read."""

GLYPHS = {"ok": "✔", "note": "▲", "broken": "✖", "skipped": "–"}


@click.group(cls=Lazy, places=COMMANDS)
def task() -> None:
    """See what can be trained, and bring something of your own."""


@click.command("list", epilog="\b\nExample:\n  p2ptrain task list")
@json_option
def list_(json_file: str | None) -> None:
    """List the tasks that are here: built in, or installed with a package."""
    entries = catalogue()
    if json_file is not None:
        write_json({"tasks": entries}, json_file)
        return
    rows = [[entry.name, entry.title, entry.source, entry.needs] for entry in entries]
    click.echo(table([["NAME", "WHAT", "FROM", "DATA"], *rows]))


@click.command(
    "show", epilog="\b\nExamples:\n  p2ptrain task show fashion\n  p2ptrain task show my_net:task --json"
)
@click.argument("name", metavar="TASK")
@json_option
def show(name: str, json_file: str | None) -> None:
    """Show a task: its settings, what they mean, and what it needs."""
    look_here(name)
    load_torch()
    facts = describe(name)
    if json_file is not None:
        write_json(facts, json_file)
        return
    package = facts.package
    click.echo(f"{facts.name}, version {facts.version}: {facts.title}")
    click.echo(
        f"  from        {package.name} {package.version or '(not installed)'}, sha256 {package.sha256[:16]}"
    )
    click.echo(f"  data        {facts.needs}")
    click.echo(f"  functions   {', '.join(facts.functions)}")
    count = f"{facts.parameters:,} with these settings" if facts.parameters else "depend on the data"
    click.echo(f"  parameters  {count}\n")
    for one in facts.settings:
        usual = str(one.default).lower() if isinstance(one.default, bool) else one.default
        click.echo(f"  --set {one.name}={usual}  ({one.type})")
        if one.meaning:
            show_wrapped(one.meaning, " " * 8)
    name += "" if facts.parameters else " --data PATH"
    say(f"try it: `p2ptrain task run {name}`, or `p2ptrain start --task {name}`")


@click.command(
    "check",
    epilog="\b\nExamples:\n  p2ptrain task check fashion\n  p2ptrain task check my_net:task --set width=128",
)
@click.argument("name", metavar="TASK")
@set_option
@data_option
@device_option
@json_option
def check(name: str, task_set: tuple[str, ...], data: str | None, device: str, json_file: str | None) -> None:
    """Look for what is wrong with a task, one sentence each, and say what it costs."""
    load_torch()
    from p2ptrain.cli.options import parse_settings
    from p2ptrain.trainer.check import check as look

    look_here(name)
    use_data(data)
    tell = show_finding if json_file is None else lambda _: None
    with waiting("trying it"):
        checked = look(name, parse_settings(task_set), device, tell)
    if json_file is not None:
        answer: dict[str, Any] = {
            "task": name,
            "broken": checked.broken,
            "findings": checked.findings,
            "figures": checked.figures,
        }
        write_json(answer, json_file)
    else:
        click.echo(summary(checked))
    if checked.broken:
        raise click.exceptions.Exit(Exit.FAILED)


def show_finding(finding: "Finding") -> None:
    """Write a finding: what was seen, and below it the repair."""
    head = f"{GLYPHS[finding.state]} {finding.state:<8} {finding.name:<11}"
    show_wrapped(finding.said, head, " " * len(head))
    if finding.fix:
        show_wrapped(finding.fix, f"{'':<{len(head)}}fix: ", " " * (len(head) + 5))


def show_wrapped(text: str, head: str, indent: str | None = None) -> None:
    """Write words within the width of the terminal; part of them may be others'."""
    width = max(60, min(shutil.get_terminal_size().columns, WIDTH_MAX))
    indent = head if indent is None else indent
    lines = textwrap.wrap(
        clean(text, LINE_CHARS_MAX),
        width,
        initial_indent=head,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    click.echo("\n".join(lines))


def summary(checked: "Checked") -> str:
    """Write what a task costs, and what must be equal on all peers."""
    figures = checked.figures
    broken = [finding.name for finding in checked.findings if finding.state == "broken"]
    if broken:
        return f"\nbroken: {', '.join(broken)}"
    memory = (figures.memory_bytes or 0) / 1e6
    sizes = ", ".join(f"{human_bytes(1e6 * size)} ({codec})" for codec, size in figures.megabytes.items())
    version = figures.package_version or "not installed"
    return f"""
nothing is broken
  parameters  {figures.parameters:,}, in {figures.layers} {"layer" if figures.layers == 1 else "layers"}
  a round     {sizes}
  here        {figures.samples_per_s:,.0f} samples/s, {memory:,.0f} MB, {figures.device}
peers must have equal
  task        {figures.task}, version {figures.version}, and its settings
  package     {figures.package} ({version}), sha256 {figures.package_sha256}
  train data  {figures.train_examples:,} examples, digest of some {figures.train_digest}
  test data   {figures.test_examples:,} examples, digest of some {figures.test_digest}"""


PROJECT = """\
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "{project}"
version = "0.1.0"
description = "Two spirals: in which of them does a point lie?"
dependencies = ["p2ptrain"]

[project.entry-points."p2ptrain.tasks"]
{project} = "{module}:task"

[tool.hatch.build.targets.wheel]
only-include = ["{module}.py"]
"""

MODULE = '''\
"""Two spirals: in which of them does a point lie?"""

from dataclasses import dataclass
import torch
from torch import nn
from torch.utils.data import TensorDataset
from p2ptrain import Task

@dataclass(frozen=True)
class Config:
    """width: of the hidden layer."""
    width: int = 128
    lr: float = 0.1
    batch_size: int = 32

def model(cfg):
    return nn.Sequential(nn.Linear(2, cfg.width), nn.ReLU(), nn.Linear(cfg.width, 2))

def data(cfg, split):  # torch's generator is seeded for this: every peer gets the same
    spiral, turn = torch.arange(2000) % 2, 1 + 9 * torch.rand(2000)
    angle = turn + torch.pi * spiral
    return TensorDataset(torch.stack([angle.cos() * turn, angle.sin() * turn], 1) / 5, spiral)

def loss(net, batch):
    scores, spiral = net(batch[0]), batch[1]
    losses = nn.functional.cross_entropy(scores, spiral, reduction="none")
    return losses, {{"accuracy": scores.argmax(1) == spiral}}

task = Task("{project}", version="1", model=model, data=data, loss=loss, config=Config)
'''


@click.command("new", epilog="\b\nExample:\n  p2ptrain task new ./my-net")
@click.argument("path")
def new(path: str) -> None:
    """Begin a package with a task of your own in a new folder PATH."""
    folder = Path(path).expanduser()
    project, module = names(folder.resolve().name)
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise ConfigError(f"{folder} exists already, and is not empty", "name a new folder")
    filled = {"project": project, "module": module}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "pyproject.toml").write_text(PROJECT.format(**filled), encoding="utf-8")
        (folder / f"{module}.py").write_text(MODULE.format(**filled), encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{folder} cannot be written: {error.strerror}") from None
    say(f"wrote {folder / 'pyproject.toml'} and {folder / module}.py; next:")
    click.echo(f"  cd {folder}")
    click.echo(f"  p2ptrain task check {module}:task            # what is wrong, what it costs")
    click.echo(f"  p2ptrain task run {module}:task --for 30s    # train it alone")
    click.echo(f"  p2ptrain start --task {module}:task          # and with others: p2ptrain invite")
    click.echo(f"  pip install -e .                             # then its name is {project}, in any folder")


def names(folder: str) -> tuple[str, str]:
    """Return the names of project and module that a folder of this name gives.

    Raises:
        ConfigError: none can be made of it.
    """
    module = re.sub(r"[^a-z0-9]+", "_", folder.lower()).strip("_")
    if not module.isidentifier() or keyword.iskeyword(module):
        raise ConfigError(f"`{folder}` cannot be the name of a module", "begin with a letter: my-net")
    return module.replace("_", "-"), module
