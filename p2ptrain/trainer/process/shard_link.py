"""How a task asks the daemon for the swarm's data, through the trainer's pipe."""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from threading import Lock

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer import activity
from p2ptrain.trainer.process.messages import ShardReply, ShardRequest

WAIT_S = 5.0


class DaemonLink:
    """Lets any thread ask the daemon for a shard and wait. The thread that reads the pipe calls the rest."""

    def __init__(self, send: Callable[[ShardRequest], None]) -> None:
        self._send = send
        self._lock = Lock()
        self._waiting: dict[str, Future[str]] | None = {}

    def fetch(self, reference: str) -> str:
        """Return why the shard was not fetched, or "". Raises ConfigError if the daemon is gone."""
        with self._lock:
            if self._waiting is None:
                raise ConfigError("the daemon is gone")
            reply = self._waiting.setdefault(reference, Future())
        self._send(ShardRequest(reference))
        while True:
            activity.has_waited.set()
            with suppress(TimeoutError):
                return reply.result(WAIT_S)

    def on_reply(self, reply: ShardReply) -> None:
        with self._lock:
            if self._waiting and (waiting := self._waiting.pop(reply.reference, None)):
                waiting.set_result(reply.reason)

    def close(self) -> None:
        with self._lock:
            for waiting in (self._waiting or {}).values():
                waiting.set_exception(ConfigError("the daemon is gone"))
            self._waiting = None


daemon: DaemonLink | None = None
"""Set in a daemon's trainer process."""
