"""A blocking client for the control server. It avoids asyncio so that commands start fast; see `live`."""

import contextlib
import http.client
from collections.abc import Iterator
from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.control import api, routes
from p2ptrain.control.recording import frames_of
from p2ptrain.control.routes import Route
from p2ptrain.protocol.errors import ControlError, NoAnswerError, NotRunningError
from p2ptrain.system import portable

TIMEOUT_S = 5.0
CHECKUP_S = 20.0
"""A checkup queries other members, which may be slow or distant."""

SAMPLE_S = 60.0
"""A large language model on a CPU generates only a few characters per second."""

NOT_RUNNING = "p2ptrain is not running"
_SAVE_S = 150.0
"""Longer than the daemon waits for its trainer."""

START_HINT = "start it with `p2ptrain start`"


class Client:
    """A client for the daemon that a `control.json` describes.

    Raises:
        NotRunningError: no daemon runs in this home, or the file cannot be read.
    """

    def __init__(self, control: Path) -> None:
        try:
            self.endpoint = msgspec.json.decode(
                portable.retry_while_locked(control.read_bytes), type=api.Endpoint
            )
        except FileNotFoundError:
            raise NotRunningError(NOT_RUNNING, START_HINT) from None
        except PermissionError:
            hint = "choose your own home folder with `--home DIR`"
            raise NotRunningError(f"{control} belongs to another user", hint) from None
        except (OSError, msgspec.DecodeError) as error:
            raise NotRunningError(f"{control} cannot be read: {error}", START_HINT) from None

    def status(self) -> api.Status:
        return self._call(routes.STATUS)

    def stop(self, *, now: bool = False) -> api.Done:
        """Stop the daemon; with `now`, without waiting for a checkpoint."""
        return self._call(routes.STOP, api.StopCommand(now))

    def pause(
        self,
        reason: str = api.PauseCommand().reason,
        seconds: float | None = None,
        *,
        stays_loaded: bool = False,
    ) -> api.Done:
        """Pause training for `seconds`, or until `resume`; see `PauseCommand`."""
        return self._call(routes.PAUSE, api.PauseCommand(reason, seconds, stays_loaded))

    def resume(self) -> api.Done:
        return self._call(routes.RESUME)

    def save(self) -> api.Done:
        return self._call(routes.SAVE, None, _SAVE_S)

    def reload(self) -> api.Done:
        """Make the daemon reread its swarm folder."""
        return self._call(routes.RELOAD)

    def seen(self) -> api.Done:
        """Record that a person has read the status, which restarts `Status.away`."""
        return self._call(routes.SEEN)

    def requests(self) -> api.Requests:
        """Return the pending join requests."""
        return self._call(routes.REQUESTS)

    def admit(self, code: str) -> api.Done:
        """Admit the computer that displays this code."""
        return self._call(routes.ADMIT, api.AdmitCommand(code))

    def refuse(self, code: str) -> api.Done:
        """Turn away the computer that displays this code."""
        return self._call(routes.REFUSE, api.AdmitCommand(code))

    def checkup(self) -> api.Checkup:
        """Check how other members see this node. This takes a few seconds."""
        return self._call(routes.CHECKUP, None, CHECKUP_S)

    def settings(self) -> api.Settings:
        return self._call(routes.SETTINGS)

    def set(self, name: str, value: str | None) -> api.Done:
        """Write a setting to the settings file and apply it. None restores the default."""
        return self._call(routes.SET, api.SetCommand(name, value))

    def invite(self, command: api.InviteCommand) -> api.Invited:
        """Create an invite to the active swarm."""
        return self._call(routes.INVITE, command)

    def peer(self, command: api.PeerCommand) -> api.Done:
        """Ban, unban or rename a peer."""
        return self._call(routes.PEER, command)

    def sample(self, prompt: str = "", temperature: float | None = None) -> api.Sample:
        """Run the current model on a prompt."""
        return self._call(routes.SAMPLE, api.SampleCommand(prompt, temperature), SAMPLE_S)

    def snapshot(self, id_: str) -> api.SnapshotDownload:
        """Download a dated snapshot from the server, or say how far that is."""
        return self._call(routes.SNAPSHOT, api.SnapshotCommand(id_))

    def fetch(self, bytes_max: int) -> api.FetchState:
        """Fetch the swarm's model if a member is ahead of this one, or say how far that is."""
        return self._call(routes.FETCH, api.FetchCommand(bytes_max))

    def credit(self) -> api.Credit:
        """Fetch the newest credit from a server, and return it."""
        return self._call(routes.CREDIT, None, CHECKUP_S)

    def page(self) -> api.Done:
        """Serve the swarm's page on this computer. The reply's message is its URL."""
        return self._call(routes.PAGE)

    def watch(self, every_s: float = 1.0) -> Iterator[api.Frame]:
        """Yield a frame every `every_s` seconds until the daemon stops. The first carries the history.

        Raises:
            ControlError: the daemon stops responding, or its version is incompatible.
        """
        return frames_of(self.lines(every_s))

    def lines(self, every_s: float = 1.0) -> Iterator[bytes]:
        """Yield the frames of `watch` as JSON lines. Saved to a file, they make a recording."""
        with self._request(routes.WATCH, None, every_s + TIMEOUT_S, f"?every={every_s}") as response:
            yield from response

    def _call[T](self, route: Route[T], body: Struct | None = None, timeout_s: float | None = None) -> T:
        with self._request(route, body, timeout_s or TIMEOUT_S) as response:
            return msgspec.json.decode(response.read(), type=route.gives)

    @contextlib.contextmanager
    def _request[T](
        self, route: Route[T], body: Struct | None, timeout_s: float, query: str = ""
    ) -> Iterator[http.client.HTTPResponse]:
        connection = http.client.HTTPConnection("127.0.0.1", self.endpoint.port, timeout=timeout_s)
        headers = {"Authorization": f"Bearer {self.endpoint.token}"}
        with control_errors(), contextlib.closing(connection):
            connection.request(
                route.method, route.path + query, msgspec.json.encode(body) if body else None, headers
            )
            response = connection.getresponse()
            if response.status != 200:
                raise refusal(response.read())
            yield response


def refusal(body: bytes) -> ControlError:
    """Return the error that the daemon has replied with."""
    refused = msgspec.json.decode(body, type=api.Refused)
    return ControlError(refused.message, refused.hint)


@contextlib.contextmanager
def control_errors() -> Iterator[None]:
    """Turn the failure of a request into a ControlError."""
    try:
        yield
    except msgspec.DecodeError:
        hint = "restart it: `p2ptrain stop`, then `p2ptrain start`"
        raise ControlError("this version cannot read the daemon's reply", hint) from None
    except ConnectionRefusedError:
        raise NotRunningError(f"{NOT_RUNNING} (it was killed)", START_HINT) from None
    except (OSError, http.client.HTTPException, EOFError, ValueError) as error:  # TimeoutError is an OSError
        raise NoAnswerError(f"the daemon is not responding: {error}", "see `p2ptrain logs`") from None
