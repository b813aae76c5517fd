"""`update`: update p2ptrain with the tool that installed it. Updates are never automatic."""

import subprocess
import sys
from pathlib import Path

import click
from msgspec import Struct
from msgspec.structs import replace

import p2ptrain
from p2ptrain import installation as installed
from p2ptrain._server_install import is_server_install
from p2ptrain.cli.context import daemon_status, pass_home
from p2ptrain.cli.options import yes_option
from p2ptrain.cli.output import say
from p2ptrain.cli.progress import status_line_hidden
from p2ptrain.daemon.storage.home import Home
from p2ptrain.installation import origin, shell_line
from p2ptrain.protocol.errors import P2PTrainError


class Installation(Struct, frozen=True):
    """How p2ptrain was installed, and the commands that check for an update and apply it.

    first: an optional command to run before `update`.
    """

    method: str
    check: tuple[str, ...]
    update: tuple[str, ...]
    first: tuple[str, ...] = ()


def installer(environment: Path = Path(sys.prefix)) -> tuple[str, list[str]]:
    """Return the environment's installer, and the start of a command that adds a package to it."""
    found = installed.environment(environment, {})
    return "pip" if found.installer == "uv pip" else found.installer, found.pip


def installation(
    environment: Path = Path(sys.prefix), package: Path = Path(p2ptrain.__file__).parent
) -> Installation:
    """Detect how p2ptrain was installed, and from where.

    Updates always come from the original source, because the name on PyPI does not belong to this project.

    Raises:
        P2PTrainError: the source is unknown or no longer exists.
    """
    clone = package.parent
    if (clone / ".git").exists() and (clone / "pyproject.toml").exists():
        git = ("git", "-C", str(clone))
        return Installation(f"clone in {clone}", (*git, "fetch", "--dry-run"), (*git, "pull", "--ff-only"))
    method, _ = installer(environment)
    source = origin()
    found, vcs = installed.environment(environment, source, package.parent), source.get("vcs_info", {})
    *first, last = map(tuple, found.update())
    if vcs.get("vcs") == "git":
        check = "git", "ls-remote", str(source.get("url", "")), vcs.get("requested_revision", "HEAD")
        return Installation(f"{method}, at {vcs['commit_id'][:7]}", check, last, *first)
    if not found.place or not (Path(found._repository) / ".git").exists():
        steps = replace(found, place="FOLDER/server" if is_server_install() else "FOLDER").update()
        raise P2PTrainError(
            f"p2ptrain was installed by {method}, but not from a clone that still exists",
            f"get a newer version from the same source, then run: {shell_line(steps[-1])}",
        )
    git = ("git", "-C", found._repository)
    return Installation(method, (*git, "fetch", "--dry-run"), last, (*git, "pull", "--ff-only"))


@click.command(epilog="\b\nExamples:\n  p2ptrain update --check\n  p2ptrain update --yes")
@click.option("--check", is_flag=True, help="Only check for a newer version.")
@yes_option
@pass_home
def update(home: Home, check: bool, yes: bool) -> None:
    """Update p2ptrain with the tool that installed it. Asks first, unless you pass --yes."""
    found = installation()
    say(f"p2ptrain {p2ptrain.__version__}, installed by: {found.method}")
    if check:
        _run(found.check)
        return
    steps = [step for step in (found.first, found.update) if step]
    lines = [shell_line(step) for step in steps]
    if sys.platform == "win32" or not (yes or sys.stdin.isatty()):
        say("to update, stop p2ptrain and run:")
        click.echo("\n".join(lines))
        return
    if not yes:
        click.confirm(f"Run `{'`, then `'.join(lines)}`?", abort=True, err=True)
    for step in steps:
        _run(step)
    if daemon_status(home) is not None:
        say("the daemon is still running the old version: `p2ptrain stop`, then `p2ptrain start`")


def _run(command: tuple[str, ...]) -> None:
    """Run a command with its output visible."""
    line = shell_line(command)
    say(f"$ {line}")
    try:
        with status_line_hidden():
            code = subprocess.run(command, check=False).returncode
    except OSError as error:
        raise P2PTrainError(
            f"{command[0]} cannot be run: {error.strerror}", f"run `{line}` yourself"
        ) from None
    if code:
        raise P2PTrainError(f"`{line}` failed, see above", "p2ptrain was not changed")
