"""`task`: list, describe, create and check tasks."""

import keyword
import re
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.commands.task.compare import compare
from p2ptrain.cli.commands.task.run import run
from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.options import data_option, device_option, parse_settings, set_option
from p2ptrain.cli.common.output import WRAP_WIDTH_MAX, Exit, json_option, print_result, say, wrap, write_json
from p2ptrain.cli.common.progress import waiting
from p2ptrain.display.formatting import human_bytes, table
from p2ptrain.operations.tasks.listing import catalogue, data_label, describe
from p2ptrain.operations.tasks.loading import allow_local_import, load_torch
from p2ptrain.protocol.errors import ConfigError, writing
from p2ptrain.protocol.types import plural

if TYPE_CHECKING:
    from p2ptrain.trainer.check.context import TaskFinding
    from p2ptrain.trainer.check.report import CheckReport


GLYPHS = {"ok": "✔", "note": "▲", "broken": "✖", "skipped": "–"}


PROJECT = """\
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "{project}"
version = "0.1.0"
description = "Two spirals: which one does a point belong to?"
dependencies = ["p2ptrain"]

[project.entry-points."p2ptrain.tasks"]
{project} = "{module}:task"

[tool.hatch.build.targets.wheel]
only-include = ["{module}.py"]
"""

MODULE = '''\
"""Two spirals: which one does a point belong to?"""

from dataclasses import dataclass
import torch
from torch import nn
from torch.utils.data import TensorDataset
from p2ptrain import Task

@dataclass(frozen=True)
class Config:
    """width: size of the hidden layer."""
    width: int = 128
    lr: float = 0.1
    batch_size: int = 32

def model(cfg):
    return nn.Sequential(nn.Linear(2, cfg.width), nn.ReLU(), nn.Linear(cfg.width, 2))

def data(cfg, split):  # torch is seeded before this call, so every peer gets the same data
    spiral, turn = torch.arange(2000) % 2, 1 + 9 * torch.rand(2000)
    angle = turn + torch.pi * spiral
    return TensorDataset(torch.stack([angle.cos() * turn, angle.sin() * turn], 1) / 5, spiral)

def loss(net, batch):
    scores, spiral = net(batch[0]), batch[1]
    losses = nn.functional.cross_entropy(scores, spiral, reduction="none")
    return losses, {{"accuracy": scores.argmax(1) == spiral}}

task = Task("{project}", version="1", model=model, data=data, loss=loss, config=Config)
'''


@click.group(commands=[run, compare])
def task() -> None:
    """List, create, check and run tasks."""


@task.command("list", epilog="\b\nExample:\n  p2ptrain task list")
@json_option
def list_(json_file: str | None) -> None:
    """List the built-in and installed tasks."""
    entries = catalogue()
    rows = [[entry.name, entry.title, entry.source, data_label(entry.needs)] for entry in entries]
    print_result({"tasks": entries}, table([["NAME", "DESCRIPTION", "FROM", "DATA"], *rows]), json_file)


@task.command(
    "show", epilog="\b\nExamples:\n  p2ptrain task show fashion\n  p2ptrain task show my_net:task --json"
)
@click.argument("name", metavar="TASK")
@json_option
def show(name: str, json_file: str | None) -> None:
    """Describe a task, its settings and the data it needs."""
    allow_local_import(name)
    load_torch()
    details = describe(name)
    if json_file is not None:
        write_json(details, json_file)
        return
    package = details.package
    click.echo(f"{details.name}, version {details.version}: {details.title}")
    click.echo(
        f"  from        {package.name} {package.version or '(not installed)'}, sha256 {package.sha256[:16]}"
    )
    click.echo(f"  data        {data_label(details.needs)}")
    click.echo(f"  functions   {', '.join(details.functions)}")
    count = f"{details.parameters:,} with these settings" if details.parameters else "depend on the data"
    click.echo(f"  parameters  {count}\n")
    for setting in details.settings:
        default = str(setting.default).lower() if isinstance(setting.default, bool) else setting.default
        click.echo(f"  --set {setting.name}={default}  ({setting.type})")
        if setting.meaning:
            show_wrapped(setting.meaning, " " * 8)
    name += "" if details.parameters else " --data PATH"
    say(f"try it: `p2ptrain task run {name}`, or `p2ptrain start --task {name}`")


@task.command(
    "check",
    epilog="\b\nExamples:\n  p2ptrain task check fashion\n  p2ptrain task check my_net:task --set width=128",
)
@click.argument("name", metavar="TASK")
@set_option
@data_option
@device_option
@json_option
def check(name: str, task_set: tuple[str, ...], data: str | None, device: str, json_file: str | None) -> None:
    """Check a task for problems and measure its resource use."""
    load_torch()
    from p2ptrain.trainer.check.report import check as check_task

    allow_local_import(name)
    use_data(data)
    on_finding = show_finding if json_file is None else lambda _: None
    with waiting("checking the task"):
        checked = check_task(name, parse_settings(task_set), device, on_finding)
    result = {"task": name, "broken": checked.broken, "findings": checked.findings}
    print_result({**result, "figures": checked.figures}, summary(checked), json_file)
    if checked.broken:
        raise click.exceptions.Exit(Exit.FAILED)


@task.command("new", epilog="\b\nExample:\n  p2ptrain task new ./my-net")
@click.argument("path")
def new(path: str) -> None:
    """Create a starter package for your own task in the folder PATH."""
    folder = Path(path).expanduser()
    project, module = package_names(folder.resolve().name)
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise ConfigError(f"{folder} already exists and is not empty", "choose a new folder")
    names = {"project": project, "module": module}
    with writing(folder):
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "pyproject.toml").write_text(PROJECT.format(**names), encoding="utf-8")
        (folder / f"{module}.py").write_text(MODULE.format(**names), encoding="utf-8")
    say(f"wrote {folder / 'pyproject.toml'} and {folder / module}.py; next:")
    click.echo(f"  cd {folder}")
    click.echo(f"  p2ptrain task check {module}:task            # check it for problems")
    click.echo(f"  p2ptrain task run {module}:task --for 30s    # train it alone")
    click.echo(f"  p2ptrain start --task {module}:task          # train it in a swarm")
    click.echo(f"  {'pip install -e .':{len(module) + 37}}# use it anywhere as {project}")


def package_names(folder: str) -> tuple[str, str]:
    """Derive the project and module names from a folder name. Raise ConfigError if that is impossible."""
    module = re.sub(r"[^a-z0-9]+", "_", folder.lower()).strip("_")
    if not module.isidentifier() or keyword.iskeyword(module):
        raise ConfigError(f"`{folder}` is not a valid module name", "start with a letter, as in my-net")
    return module.replace("_", "-"), module


def show_finding(finding: TaskFinding) -> None:
    """Print a finding, with its fix below it."""
    head = f"{GLYPHS[finding.state]} {finding.state:<8} {finding.name:<11}"
    show_wrapped(finding.said, head)
    if finding.fix:
        show_wrapped(finding.fix, f"{' ' * len(head)}fix: ")


def show_wrapped(text: str, prefix: str) -> None:
    width = max(60, min(shutil.get_terminal_size().columns, WRAP_WIDTH_MAX))
    click.echo("\n".join(wrap(text, prefix, width)))


def summary(checked: CheckReport) -> str:
    """Describe the task's resource use, and what must match on all peers."""
    figures = checked.figures
    broken = [finding.name for finding in checked.findings if finding.state == "broken"]
    if broken:
        return f"\nbroken: {', '.join(broken)}"
    memory = (figures.memory_bytes or 0) / 1e6
    sizes = ", ".join(f"{human_bytes(1e6 * size)} ({codec})" for codec, size in figures.megabytes.items())
    version = figures.package_version or "not installed"
    return f"""
nothing is broken
  parameters  {figures.parameters:,}, in {plural(figures.layers, "layer")}
  per round   {sizes}
  speed       {figures.samples_per_s:,.0f} samples/s, {memory:,.0f} MB, {figures.device}
these must match on all peers
  task        {figures.task}, version {figures.version}, and its settings
  package     {figures.package} ({version}), sha256 {figures.package_sha256}
  train data  {figures.train_examples:,} examples, sample digest {figures.train_digest}
  test data   {figures.test_examples:,} examples, sample digest {figures.test_digest}"""
