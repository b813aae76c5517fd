"""`update`: update p2ptrain with the tool that installed it. Updates are never automatic."""

import subprocess
import sys

import click

import p2ptrain
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import yes_option
from p2ptrain.cli.common.output import say
from p2ptrain.cli.common.progress import status_line_hidden
from p2ptrain.home.home import Home
from p2ptrain.operations.home import daemon_status
from p2ptrain.operations.updating import installation
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.system.installation import shell_line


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
