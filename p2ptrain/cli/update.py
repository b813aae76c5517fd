"""`update`: a newer p2ptrain, in the way in which this one was installed. Never by itself."""

import json
import subprocess
import sys
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import url2pathname

import click
from msgspec import Struct

import p2ptrain
from p2ptrain.cli.context import running_in
from p2ptrain.cli.main import home_option
from p2ptrain.cli.output import say
from p2ptrain.cli.progress import others_speak
from p2ptrain.daemon.runtime import command_line
from p2ptrain.protocol.errors import P2PTrainError


class Installation(Struct, frozen=True):
    """How this p2ptrain came here. look: shows whether there is a newer one; first, update: get it."""

    way: str
    look: tuple[str, ...]
    update: tuple[str, ...]
    first: tuple[str, ...] = ()


def origin() -> dict[str, Any]:
    """Return what the installer noted of where p2ptrain came from (PEP 610); empty: nothing."""
    try:
        return dict(json.loads(distribution("p2ptrain").read_text("direct_url.json") or "{}"))
    except (PackageNotFoundError, ValueError):
        return {}


def installation(
    environment: Path = Path(sys.prefix), package: Path = Path(p2ptrain.__file__).parent
) -> Installation:
    """Find out how p2ptrain was installed: uv and pipx leave a file, a clone has its history.

    It is updated from where it came, never by name: on PyPI that name is not this project's.

    Args:
        environment: the virtual environment that it runs in.
        package: its own folder.

    Raises:
        P2PTrainError: where it came from is not known, or gone.
    """
    python, name = sys.executable, "p2ptrain"
    clone = package.parent
    if (clone / ".git").exists() and (clone / "pyproject.toml").exists():
        git = ("git", "-C", str(clone))
        return Installation(f"clone in {clone}", (*git, "fetch", "--dry-run"), (*git, "pull", "--ff-only"))
    way, install = "pip", [python, "-m", "pip", "install"]
    if (environment / "uv-receipt.toml").exists():
        way, install = "uv tool", ["uv", "pip", "install", "--python", python, "--reinstall-package", name]
    elif (environment / "pipx_metadata.json").exists():
        way, install = "pipx", ["pipx", "runpip", name, "install"]
    noted = origin()
    url, vcs = str(noted.get("url", "")), noted.get("vcs_info", {})
    if vcs.get("vcs") == "git":
        revision = vcs.get("requested_revision", "HEAD")
        again = (*install, "--force-reinstall", "--no-deps", f"git+{url}@{revision}")
        return Installation(f"{way}, at {vcs['commit_id'][:7]}", ("git", "ls-remote", url, revision), again)
    clone = Path(url2pathname(urlsplit(url).path))
    if "dir_info" not in noted or not (clone / ".git").exists():
        raise P2PTrainError(
            f"p2ptrain was installed by {way}, but not from a clone that is still here",
            f"get a newer one where you got this one, then: {command_line(*install, 'FOLDER')}",
        )
    git = ("git", "-C", str(clone))
    return Installation(
        way, (*git, "fetch", "--dry-run"), (*install, str(clone)), (*git, "pull", "--ff-only")
    )


@click.command(epilog="\b\nExamples:\n  p2ptrain update --check\n  p2ptrain update --yes")
@click.option("--check", is_flag=True, help="Only look whether there is a newer one.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@home_option
@click.pass_obj
def update(home: str | None, check: bool, yes: bool) -> None:
    """Find a newer p2ptrain, in the way it was installed. Without --yes nothing is changed unasked."""
    from p2ptrain.daemon.home import find_home

    found = installation()
    say(f"p2ptrain {p2ptrain.__version__}, installed by: {found.way}")
    if check:
        _run(found.look)
        return
    steps = [step for step in (found.first, found.update) if step]
    lines = [command_line(*step) for step in steps]
    if sys.platform == "win32" or not (yes or sys.stdin.isatty()):
        say("this gets a newer one, with p2ptrain stopped:")
        click.echo("\n".join(lines))
        return
    if not yes:
        click.confirm(f"Run `{'`, then `'.join(lines)}`?", abort=True, err=True)
    for step in steps:
        _run(step)
    if running_in(find_home(home)) is not None:
        say("the daemon still is the old one: `p2ptrain stop`, then `p2ptrain start`")


def _run(command: tuple[str, ...]) -> None:
    """Let a command speak for itself.

    Raises:
        P2PTrainError: it is not there, or failed.
    """
    line = command_line(*command)
    say(f"$ {line}")
    try:
        with others_speak():
            code = subprocess.run(command, check=False).returncode
    except OSError as error:
        raise P2PTrainError(
            f"{command[0]} cannot be run: {error.strerror}", f"run `{line}` yourself"
        ) from None
    if code:
        raise P2PTrainError(f"`{line}` failed, see above", "p2ptrain is as it was")
