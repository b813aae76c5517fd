"""The swarm that the running command is about: its damaged files are told once, and errors name it."""

from contextlib import suppress
from typing import TYPE_CHECKING

from p2ptrain.operations.frontend import warn
from p2ptrain.protocol.errors import P2PTrainError

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder

_met: list[SwarmFolder] = []


def begin_command() -> None:
    _met.clear()


def turn_to(folder: SwarmFolder) -> None:
    if all(one.path != folder.path for one in _met):
        tell_damage(folder)
    _met.append(folder)


def current() -> SwarmFolder | None:
    return _met[-1] if _met else None


def tell_damage(folder: SwarmFolder) -> None:
    from p2ptrain.home import damage

    for found in damage.find(folder):
        warn(f"{found.seen}; {found.repair}")


def named_in(message: str) -> str:
    """Add the swarm's name to an error, if the computer has several swarms and the message names none."""
    if not _met:
        return message
    from p2ptrain.home.swarms import Swarms

    with suppress(P2PTrainError):
        swarms = Swarms(_met[-1].path.parent).all()
        if len(swarms) > 1 and not any(f"`{one.manifest().name}" in message for one in swarms):
            return f"in the swarm `{_met[-1].title}`: {message}"
    return message
