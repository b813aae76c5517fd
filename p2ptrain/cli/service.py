"""`service`: have the operating system start the daemon, and end that again."""

import time
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.context import running_in
from p2ptrain.cli.main import home_option
from p2ptrain.cli.output import Exit, json_option, say, write_json
from p2ptrain.cli.progress import waiting
from p2ptrain.protocol.errors import P2PTrainError

if TYPE_CHECKING:
    from p2ptrain.daemon.home import Home
    from p2ptrain.daemon.service import System

START_S = 30.0
LOOK_EVERY_S = 0.2


@click.group(epilog="\b\nExamples:\n  p2ptrain service show\n  p2ptrain service install")
def service() -> None:
    """Let p2ptrain start with this computer: systemd, launchd or the Task Scheduler."""


@service.command(epilog="\b\nExamples:\n  p2ptrain service install\n  p2ptrain service install --no-linger")
@click.option("--no-linger", is_flag=True, help="Linux: only while you are logged in.")
@home_option
@click.pass_obj
def install(home: str | None, no_linger: bool) -> None:
    """Start p2ptrain now and with this computer from now on. Needs no administrator."""
    place, system = _of(home)
    place.prepare()
    running = running_in(place)
    said = system.install(linger=not no_linger, start=running is None)
    say(f"installed: {said}")
    if running is None:
        _await(place, system)
    elif running.started_by != system.name:
        say(
            f"the daemon that runs already (pid {running.pid}) stays as it is; "
            "`p2ptrain stop && p2ptrain service start` hands it over"
        )


@service.command(epilog="\b\nExample:\n  p2ptrain service uninstall")
@home_option
@click.pass_context
def uninstall(context: click.Context) -> None:
    """Remove all that `install` made; swarms and weights stay."""
    place, system = _of(context.obj)
    _end(context, place, system)
    said = system.uninstall()
    say("uninstalled" + (f"; {said}" if said else ""))


@service.command(epilog="\b\nExample:\n  p2ptrain service start")
@home_option
@click.pass_obj
def start(home: str | None) -> None:
    """Have the system start it now."""
    place, system = _of(home)
    running = running_in(place)
    if running is not None:
        say(f"already running (pid {running.pid}, started by {running.started_by}); nothing to do")
        return
    _need(system)
    system.start()
    _await(place, system)


@service.command(epilog="\b\nExample:\n  p2ptrain service stop")
@home_option
@click.pass_context
def stop(context: click.Context) -> None:
    """End it until the next login or boot."""
    place, system = _of(context.obj)
    _need(system)
    _end(context, place, system)


@service.command(epilog="\b\nExamples:\n  p2ptrain service status\n  p2ptrain service status --json")
@json_option
@home_option
@click.pass_obj
def status(home: str | None, json_file: str | None) -> None:
    """Say whether it is installed, and whether it runs."""
    _, system = _of(home)
    state = system.state()
    if json_file is not None:
        write_json(state, json_file)
    elif not state.installed:
        click.echo("not installed; `p2ptrain service install` does it")
    else:
        begins = "with this computer" if state.at_boot else "when you log in"
        click.echo(f"{'running' if state.running else 'not running'}; starts {begins}\n  {state.file}")
    if not state.running:
        raise click.exceptions.Exit(Exit.NOT_RUNNING)


@service.command(epilog="\b\nExample:\n  p2ptrain service show")
@home_option
@click.pass_obj
def show(home: str | None) -> None:
    """Print what `install` would write."""
    click.echo(_of(home)[1].text(), nl=False)


def _of(home: str | None) -> "tuple[Home, System]":
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.service import service_of

    place = find_home(home)
    return place, service_of(place)


def _need(system: "System") -> None:
    if not system.state().installed:
        raise P2PTrainError("the service is not installed", "`p2ptrain service install`")


def _await(place: "Home", system: "System") -> None:
    ends = time.monotonic() + START_S
    with waiting("starting"):
        while (running := running_in(place)) is None and time.monotonic() < ends:
            time.sleep(LOOK_EVERY_S)
    if running is not None:
        say(f"started, pid {running.pid} — `p2ptrain status` to look, `p2ptrain service stop` to stop")
        return
    raise P2PTrainError(f"{system.name} started it, but it does not answer", "`p2ptrain logs` says why")


def _end(context: click.Context, place: "Home", system: "System") -> None:
    """Let a daemon of the service save first: not every system would wait for that."""
    from p2ptrain.cli import start as run

    running = running_in(place)
    if running is not None and running.started_by == system.name:
        context.invoke(run.stop)
    if system.state().running:
        system.stop()
