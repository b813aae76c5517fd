"""The server's half of pairing: `bootstrap --pair`."""

import subprocess
import sys
from contextlib import ExitStack
from typing import Any

import click

from p2ptrain.cli.common.output import say
from p2ptrain.cli.common.progress import waiting
from p2ptrain.cli.common.starting.background import DETACHED, START_TIMEOUT_S
from p2ptrain.daemon.peers.reachability import given_addresses, is_public_address
from p2ptrain.daemon.public.unpaired import WAITING, ServerOptions, save_unpaired, unpaired_options
from p2ptrain.home.config import Config
from p2ptrain.home.home import Home
from p2ptrain.net.addresses import parse_address
from p2ptrain.net.admission.server_pairing import DEFAULT_PORT, PairingCode
from p2ptrain.net.channel.server import listening_socket
from p2ptrain.operations.home import connect, daemon_status
from p2ptrain.protocol.errors import ControlError, P2PTrainError
from p2ptrain.system.polling import poll

FOUNDER_S = 10.0
"""How long `-d` watches for a founder that is already calling, which it does every few seconds."""


def is_waiting(home: Home) -> bool:
    """Return whether a process in this home waits for its founder."""
    try:
        connect(home).status()
    except ControlError as error:
        return error.message == WAITING
    return False


def pair_server(
    home: Home,
    given: PairingCode | None,
    network: dict[str, Any],
    page: dict[str, Any],
    trusted: tuple[str, ...],
    *,
    detach: bool,
) -> None:
    """Wait for the founder, then serve its swarm. Running it again keeps the code and the other options."""
    before, is_running = unpaired_options(home) or ServerOptions(b"", None, {}, {}), is_waiting(home)
    code, trusted = given or before.code or PairingCode.create(), (*{*before.trusted, *trusted},)
    page = before.page | page | {"serve": True}
    options = ServerOptions(code.identity.peer, code, before.network | network, page, trusted)
    config = options.config(home)
    _check_ports(config, is_held=is_running and before.config(home).network.port == config.network.port)
    save_unpaired(home, options)
    if is_running:
        connect(home).reload()
    elif detach:
        _start_waiting(home)
    say(f"TCP ports {config.network.port} and {config.page.port} must be open in this server's firewall")
    if given is None:
        _show_line_for_home(config, code)
    if not (detach or is_running):
        from p2ptrain.cli.common.starting.foreground import run_unpaired_server

        run_unpaired_server(home)
        return
    with waiting("waiting for the founder"):
        status = poll(lambda: daemon_status(home), FOUNDER_S if given else 0.0)
    if status is not None:
        say(f"paired: this computer admits, relays and serves the page for `{status.swarm.name}`")
    else:
        say("waiting for the founder in the background; check with `p2ptrain status`")
    say("to start it with this computer, run `p2ptrain service install`; to stop it, `p2ptrain stop`")


def _check_ports(config: Config, *, is_held: bool) -> None:
    """Fail while the user is watching, not when the founder calls."""
    places = {} if is_held else {"--port": (config.network.listen, config.network.port)}
    places["--page-port"] = config.page.listen or config.network.listen, config.page.port
    with ExitStack() as taken:
        for option, place in places.items():
            try:
                taken.enter_context(listening_socket(*place))
            except P2PTrainError as error:
                raise P2PTrainError(error.message, f"choose another port with {option}") from None


def _show_line_for_home(config: Config, code: PairingCode) -> None:
    addresses = given_addresses(config.network, config.network.port)
    is_named = bool(config.network.address)
    best = addresses[0] if is_named else min(addresses, key=lambda one: not is_public_address(one))
    place = best.removesuffix(f":{DEFAULT_PORT}")
    say("on the computer that created the swarm, run this command; its code is secret:")
    line = f"{code.encode()}@{place}"
    click.echo(
        f'  p2ptrain publish --server "{line}"' if "[" in line else f"  p2ptrain publish --server {line}"
    )
    say("if there is no swarm yet, give the same --server to `p2ptrain start`")
    if not (is_named or is_public_address(best)):
        say(
            f"{parse_address(best).host} is not public: put this server's public address or name in its place"
        )


def _start_waiting(home: Home) -> None:
    """Start the waiting process in the background. It reads the saved options, so no code shows in `ps`."""
    command = [sys.executable, "-m", "p2ptrain", "--home", str(home.path), "bootstrap", "--pair", "--quiet"]
    output = home.path / "start.log"
    with output.open("wb") as log:
        quiet = subprocess.DEVNULL
        process = subprocess.Popen(command, stdin=quiet, stdout=quiet, stderr=log, **DETACHED)
    with waiting("starting"):
        poll(lambda: process.poll() is not None or is_waiting(home) or daemon_status(home), START_TIMEOUT_S)
    if process.returncode is not None:
        sys.stderr.write(output.read_text(encoding="utf-8", errors="replace"))
        raise click.exceptions.Exit(process.returncode)
