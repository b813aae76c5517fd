"""`service`: have the operating system start the daemon."""

import click

from p2ptrain.cli.commands.stop import stop as stop_daemon
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import Exit, json_option, print_result, say
from p2ptrain.cli.common.progress import waiting
from p2ptrain.daemon.service import ServiceManager, service_of
from p2ptrain.home.home import BOOTSTRAP_FILE, Home
from p2ptrain.operations.home import daemon_status
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.system.polling import poll

START_TIMEOUT_S = 30.0


@click.group(epilog="\b\nExamples:\n  p2ptrain service show\n  p2ptrain service install")
def service() -> None:
    """Start p2ptrain automatically, using systemd, launchd or the Task Scheduler."""


@service.command(epilog="\b\nExamples:\n  p2ptrain service install\n  p2ptrain service install --no-linger")
@click.option("--no-linger", is_flag=True, help="On Linux, run only while you are logged in.")
@pass_home
def install(home: Home, no_linger: bool) -> None:
    """Install the service and start it, or restart it with new variables. It needs no administrator."""
    system = _definition(home)
    home.prepare()
    _take_over_waiting(home)
    running = daemon_status(home)
    note = system.install(linger=not no_linger, start=running is None)
    say(f"installed: {note}")
    if running is None:
        _wait_for_daemon(home, system)
    elif running.started_by == system.name:  # it would keep the old definition
        _stop_service(home, system)
        system.start()
        _wait_for_daemon(home, system)
    else:
        say(
            f"a daemon is already running (pid {running.pid}); "
            "`p2ptrain stop && p2ptrain service start` hands it over to the service"
        )


@service.command(epilog="\b\nExample:\n  p2ptrain service uninstall")
@pass_home
def uninstall(home: Home) -> None:
    """Remove the service. Swarms and weights are kept."""
    system = service_of(home)
    _stop_service(home, system)
    note = system.uninstall()
    say("uninstalled" + (f"; {note}" if note else ""))


@service.command(epilog="\b\nExample:\n  p2ptrain service start")
@pass_home
def start(home: Home) -> None:
    """Start the service now."""
    system = service_of(home)
    running = daemon_status(home)
    if running is not None:
        say(f"already running (pid {running.pid}, started by {running.started_by}); nothing to do")
        return
    _require_installed(system)
    _take_over_waiting(home)
    system.start()
    _wait_for_daemon(home, system)


@service.command(epilog="\b\nExample:\n  p2ptrain service stop")
@pass_home
def stop(home: Home) -> None:
    """Stop the service until the next login or boot."""
    system = service_of(home)
    _require_installed(system)
    _stop_service(home, system)


@service.command(epilog="\b\nExamples:\n  p2ptrain service status\n  p2ptrain service status --json")
@json_option
@pass_home
def status(home: Home, json_file: str | None) -> None:
    """Show whether the service is installed and running."""
    state = service_of(home).state()
    when = "with this computer" if state.at_boot else "when you log in"
    text = f"{'running' if state.running else 'not running'}; starts {when}\n  {state.file}"
    print_result(
        state, text if state.installed else "not installed; run `p2ptrain service install`", json_file
    )
    if not state.running:
        raise click.exceptions.Exit(Exit.NOT_RUNNING)


@service.command(epilog="\b\nExample:\n  p2ptrain service show")
@pass_home
def show(home: Home) -> None:
    """Print the service definition that `install` would write."""
    click.echo(_definition(home).text(), nl=False)


def _definition(home: Home) -> ServiceManager:
    # These load the network, which `status` does without.
    from p2ptrain.daemon.public.unpaired import unpaired_options

    return service_of(home, serves=(home.path / BOOTSTRAP_FILE).exists() or bool(unpaired_options(home)))


def _require_installed(system: ServiceManager) -> None:
    if not system.state().installed:
        raise P2PTrainError("the service is not installed", "`p2ptrain service install`")


def _is_waiting(home: Home) -> bool:
    # It loads the network, which `status` does without.
    from p2ptrain.cli.common.starting.pair_server import is_waiting

    return is_waiting(home)


def _take_over_waiting(home: Home) -> None:
    """Stop a server that waits for its founder. The service waits with the same code, so nothing is lost."""
    if _is_waiting(home):
        click.get_current_context().invoke(stop_daemon)


def _wait_for_daemon(home: Home, system: ServiceManager) -> None:
    with waiting("starting"):
        is_up = poll(lambda: daemon_status(home) or _is_waiting(home), START_TIMEOUT_S)
    running = daemon_status(home)
    if is_up and running is None:
        say("started; it is waiting for the founder")
        return
    if running is None:
        raise P2PTrainError(
            f"{system.name} started the daemon, but it is not responding",
            f"see `p2ptrain logs` and {home.path / 'start.log'}",
        )
    say(f"started, pid {running.pid}; check it with `p2ptrain status`, stop it with `p2ptrain service stop`")


def _stop_service(home: Home, system: ServiceManager) -> None:
    """Let the daemon save first, because not every service manager waits for that."""
    running = daemon_status(home)
    if running is not None and running.started_by == system.name:
        click.get_current_context().invoke(stop_daemon)
    state = system.state()
    if state.running or state.installed:  # it may be waiting to restart a daemon that has crashed
        system.stop()
