"""`update`: update p2ptrain with the tool that installed it. Updates are never automatic."""

import subprocess
import sys
from collections.abc import Callable

import click

import p2ptrain
from p2ptrain.cli.commands.stop import stop
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import yes_option
from p2ptrain.cli.common.output import say
from p2ptrain.cli.common.progress import status_line_hidden, waiting
from p2ptrain.control.api import Status
from p2ptrain.daemon.service import service_of
from p2ptrain.home.home import Home
from p2ptrain.operations.home import daemon_status
from p2ptrain.operations.updating import has_update, installation
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import ATTACHED
from p2ptrain.system.installation import shell_line


@click.command(epilog="\b\nExamples:\n  p2ptrain update --check\n  p2ptrain update --yes")
@click.option("--check", is_flag=True, help="Only check for a newer version.")
@yes_option
@pass_home
def update(home: Home, check: bool, yes: bool) -> None:
    """Update p2ptrain with the tool that installed it. Asks first, unless you pass --yes.

    A daemon or a server that runs is stopped for it, and started again.
    """
    found = installation()
    say(f"p2ptrain {p2ptrain.__version__}, installed by: {found.method}")
    if check:
        with waiting("looking for a newer version"):
            is_outdated = has_update(found)
        click.echo(
            "a newer version is available: run `p2ptrain update`" if is_outdated else "p2ptrain is up to date"
        )
        return
    steps = [step for step in (found.first, found.update) if step]
    lines = [shell_line(step) for step in steps]
    if sys.platform == "win32" or not (yes or sys.stdin.isatty()):
        say("to update, stop p2ptrain and run:")
        click.echo("\n".join(lines))
        return
    if not yes:
        click.confirm(f"Run `{'`, then `'.join(lines)}`?", abort=True, err=True)
    running = daemon_status(home)
    restart = _how_to_restart(home, running) if running else None
    if restart:
        click.get_current_context().invoke(stop)
    try:
        for step in steps:
            _run(step)
    finally:  # the old version is better than none
        if restart:
            restart()
    if running and not restart:
        say("your script still runs the old version, until you start it again")


def _how_to_restart(home: Home, running: Status) -> Callable[[], None] | None:
    """Return what starts the same daemon with the new code; None for one that belongs to a script."""
    if running.swarm.task.startswith(ATTACHED) and running.node.state != "serving":
        return None
    if running.started_by not in ("terminal", "program"):
        return service_of(home).start
    swarm = () if running.node.state == "serving" else (running.swarm.id[:16],)
    command = sys.executable, "-m", "p2ptrain", "--home", str(home.path), "start", *swarm, "-d"

    def start() -> None:
        if subprocess.run(command, check=False).returncode:
            raise P2PTrainError("p2ptrain has not started again, see above", "run `p2ptrain start -d`")

    return start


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
