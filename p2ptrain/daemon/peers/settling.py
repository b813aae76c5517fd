"""Decides when the founder has heard the swarm's newest state. See `home/decisions.py` for why."""

from collections.abc import Callable, Iterable

from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.swarm_state import SwarmState
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import PeerId, Seconds

SERVER_WAIT_S: Seconds = 600.0
"""A member may have been off for days, so its word counts only if no server answers for this long (guess)."""


class Settler:
    """Settles the founder's decisions. It does nothing on a computer without the root key.

    Args:
        members: returns the other known members.
    """

    def __init__(self, folder: SwarmFolder, members: Callable[[], Iterable[PeerId]]) -> None:
        self._folder = folder
        self._members = members
        self._root = folder.root()
        self._started = loop_time()
        self._has_heard = False

    def on_compared(self, peer: PeerId, state: SwarmState) -> bool:
        """Note that a peer has no newer state than this node. Return whether `settle` is now possible."""
        if self._root is None or self._has_heard:
            return False
        servers = (self._folder.decisions().base() or state).delegates.keys()
        just_paired = state.delegates.keys() - servers
        if peer in servers:
            self._has_heard = True
        elif peer in just_paired:  # it knows only what this computer has told it
            self._has_heard = not servers and all(one in just_paired for one in self._members())
        else:
            self._has_heard = not servers or loop_time() - self._started >= SERVER_WAIT_S
        return self._has_heard

    def settle(self) -> None:
        if self._root is None or not self._has_heard:
            return
        try:
            self._folder.decisions().settle(self._root, wall_clock())
        except (OSError, ConfigError) as error:  # they apply all the same
            logger.warning("the founder's decisions stay provisional: %s", error)
