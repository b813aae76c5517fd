"""Saves the swarm's signed state, so that a founder with an old copy of its files undoes no later decision.

The highest version wins everywhere, and a founder cannot know that its files were restored. So a decision is
first *provisional*: its version is only one higher, and the file `state.base` holds the state before it.

- Once the daemon has compared states with the swarm, it *settles* the decision, with a far higher version.
- Until then, any state that was settled after the base beats it. When such a state arrives, the
  provisional changes are applied to it and signed again.
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from filelock import FileLock
from msgspec.structs import replace

from p2ptrain.net.admission.rebase import rebase
from p2ptrain.net.admission.swarm_state import SwarmState, is_newer, read_state, sign_state
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.identity import read_private
from p2ptrain.protocol.errors import ConfigError, RemoteProtocolError
from p2ptrain.system import durable

SETTLED_LEAD = 1000
"""Settling adds at least this to the version: more decisions than a founder takes while offline (guess)."""

NO_TIME = datetime.fromtimestamp(0, UTC)


class Decisions:
    """The files `state` and `state.base` of a swarm. Commands and the daemon change them under one lock.

    Args:
        read: returns the verified content of `state`.
    """

    def __init__(self, folder: Path, root_key: bytes, read: Callable[[], bytes]) -> None:
        self._state = folder / "state"
        self._base = folder / "state.base"
        self._lock = FileLock(folder / "state.lock")
        self._root_key = root_key
        self._read = read

    def base(self) -> SwarmState | None:
        """Return the state before the provisional decisions, or None if all are settled."""
        with suppress(FileNotFoundError, RemoteProtocolError):
            return read_state(self._root_key, read_private(self._base))
        return None

    def decide(self, root: Root, change: Callable[[SwarmState], SwarmState], now: datetime) -> SwarmState:
        """Apply a change, and sign and save the result if it differs. Raises ConfigError if it is full."""
        with self._lock:
            raw = self._read()
            before = read_state(self._root_key, raw)
            after = change(before)
            if after != before:
                dated = replace(after, decided_at=int(now.timestamp()))
                signed = sign_state(root, dated, before, NO_TIME)
                read_state(self._root_key, signed)
                if self.base() is None:
                    durable.write(self._base, raw)
                durable.write(self._state, signed)
        return after

    def settle(self, root: Root, now: datetime) -> None:
        """Make the provisional decisions final, if there are any."""
        with self._lock:
            if self.base() is None:
                return
            state = read_state(self._root_key, self._read())
            leading = replace(state, version=state.version + SETTLED_LEAD)
            durable.write(self._state, sign_state(root, state, leading, now))
            durable.remove(self._base)

    def receive(self, raw: bytes, root: Callable[[], Root | None]) -> None:
        """Save a signed state unless a newer one is on disk, and apply the provisional decisions to it."""
        with self._lock:
            own = self._read()
            if not is_newer(self._root_key, raw, own):
                return
            base = self.base()
            if base is None or (key := root()) is None:
                durable.write(self._state, raw)
                return
            durable.write(self._state, self._rebased(key, base, own, raw))
            durable.write(self._base, raw)

    def _rebased(self, root: Root, base: SwarmState, own: bytes, received: bytes) -> bytes:
        theirs = read_state(self._root_key, received)
        merged = rebase(base, read_state(self._root_key, own), theirs)
        try:
            signed = sign_state(root, merged, theirs, NO_TIME)
            read_state(self._root_key, signed)
        except ConfigError, RemoteProtocolError:  # together they overfill a list
            return received
        return signed
