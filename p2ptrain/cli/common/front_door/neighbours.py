"""Finds the swarms that are visible on the local network, and asks to join one."""

import asyncio
from functools import partial
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.common.output import say, warn
from p2ptrain.cli.common.progress import waiting
from p2ptrain.display.formatting import table
from p2ptrain.net.addresses import is_dialable
from p2ptrain.net.admission.admitting import Welcome
from p2ptrain.net.admission.join_request import request_to_join
from p2ptrain.net.interfaces import Interface
from p2ptrain.net.trust.identity import Identity, nickname
from p2ptrain.protocol.errors import ConfigError

if TYPE_CHECKING:
    from p2ptrain.net.lan import OpenSwarm


def find(interfaces: tuple[Interface, ...], identity: Identity) -> list[OpenSwarm]:
    """Search for three seconds. Raises UnreachableError if the system does not allow that."""
    from p2ptrain.net.lan import search  # zeroconf takes 4 MB

    with waiting("looking for swarms on the local network"):
        return [swarm for swarm in asyncio.run(search(interfaces)) if swarm.peer != identity.peer]


def choose(found: list[OpenSwarm], *, ask: bool) -> OpenSwarm:
    """List the swarms, and return the user's choice. Without `ask`, several are a ConfigError."""
    rows = [
        [str(number), swarm.name, swarm.task, nickname(swarm.peer), swarm.addresses[0].host]
        for number, swarm in enumerate(found, 1)
    ]
    click.echo(table([["", "SWARM", "TASK", "ADMITTED BY", "ADDRESS"], *rows]), err=True)
    if ask:
        number: int = click.prompt("Which swarm", type=click.IntRange(1, len(found)), default=1, err=True)
        return found[number - 1]
    if len(found) > 1:
        raise ConfigError("more than one swarm is visible", "leave out --yes to choose, or join by invite")
    return found[0]


def ask_to_join(swarm: OpenSwarm, identity: Identity) -> Welcome:
    """Show the code, and wait for the other computer's user. Raises P2PTrainError unless that agrees."""
    say(f"asking to join `{swarm.name}` as {nickname(identity.peer)}")
    say("members will see your IP address, nickname and training results")
    allow = partial(is_dialable, loopback=False)
    welcome = request_to_join(swarm.peer, swarm.addresses, swarm.swarm, identity, _show_code, allow)
    with waiting("waiting to be admitted; press Ctrl+C to cancel"):
        return asyncio.run(welcome)


def _show_code(code: str) -> None:
    warn(f"\n  your code is  {code}\n\n")
    say("the other computer must show the same code, and its user then lets you in")
    say(f"if p2ptrain runs in the background there: `p2ptrain swarm admit {code}`")
