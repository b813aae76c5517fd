"""Sets a paired server's limits from the plan, and tells the founder what they are."""

from p2ptrain.daemon.public.owners import set_rules
from p2ptrain.daemon.public.unpaired import capacity_of
from p2ptrain.home import settings
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.server_pairing import Capacity
from p2ptrain.operations.frontend import say, warn
from p2ptrain.planning import server
from p2ptrain.protocol.validation import Rate, Size


def set_limits(home: Home, folder: SwarmFolder) -> None:
    """Write the plan's limits into the settings of a server that has just been paired."""
    capacity = capacity_of(home)
    for name, value in server.fit(folder.manifest(), capacity).limits.items():
        settings.write(home.config, name, _written(name, value))
    report(folder, capacity)


def report(folder: SwarmFolder, capacity: Capacity | None) -> None:
    """Say which limits the server got, and what does not fit.

    `capacity` is None if none was stored when the server was paired.
    """
    if capacity is None:
        return
    fit = server.fit(folder.manifest(), capacity)
    if fit.limits:
        allowance = Size(capacity.per_month) or f"an assumed {Size(server.ALLOWANCE)}"
        limits = ", ".join(f"{name} = {_written(name, value)}" for name, value in fit.limits.items())
        say(f"for this plan and {allowance} a month, pairing gave the server {limits}")
    for problem in fit.problems:
        warn(f"does not fit: {problem}")


def allow_weights(folder: SwarmFolder) -> None:
    """Raise the swarm's bound on what a server keeps, if the model needs that. Only the founder can."""
    rules, needed = folder.swarm_state().succession, server.kept_bytes(folder.manifest())
    if rules is not None and 0 < rules.weights_bytes < needed:
        set_rules(folder, weights_bytes=needed)


def _written(name: str, value: int) -> str:
    return str(Rate(value) if name == "limits.relay" else Size(value))
