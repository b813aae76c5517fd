"""Talks to the daemon of a home. Free of asyncio: a command line must answer at once; see `live` for that."""

import contextlib
import http.client
from collections.abc import Iterator
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec import Struct

from p2ptrain.control import routes
from p2ptrain.control.api import (
    AdmitCommand,
    Checkup,
    Done,
    Endpoint,
    Frame,
    InviteCommand,
    Invited,
    PauseCommand,
    PeerCommand,
    Refused,
    Requests,
    Sample,
    SampleCommand,
    SetCommand,
    Settings,
    Status,
    StopCommand,
)
from p2ptrain.control.recording import frames_of
from p2ptrain.control.routes import Route
from p2ptrain.protocol.errors import ControlError, NoAnswerError, NotRunningError

TIMEOUT_S = 5.0
CHECKUP_S = 20.0
"""Members are asked, who may be slow and far."""

SAMPLE_S = 60.0
"""A large text model on a CPU writes some letters a second."""

START = "`p2ptrain start` starts it"
STRANGE = (
    "the daemon answers in a way that this version does not know",
    "restart it: `p2ptrain stop`, then `p2ptrain start`",
)

T = TypeVar("T")


class Client:
    """One daemon, found by its `control.json`.

    Raises:
        NotRunningError: no daemon runs in this home, or the file cannot be read.
    """

    def __init__(self, control: Path) -> None:
        try:
            self.endpoint = msgspec.json.decode(control.read_bytes(), type=Endpoint)
        except FileNotFoundError:
            raise NotRunningError("p2ptrain is not running", START) from None
        except PermissionError:
            home = "choose a home of yours: `--home DIR`"
            raise NotRunningError(f"{control} belongs to somebody else", home) from None
        except (OSError, msgspec.DecodeError) as error:
            raise NotRunningError(f"{control} cannot be read: {error}", START) from None

    def status(self) -> Status:
        """Ask how things are."""
        return self._call(routes.STATUS)

    def stop(self, *, now: bool = False) -> Done:
        """Ask the daemon to end."""
        return self._call(routes.STOP, StopCommand(now))

    def pause(
        self, reason: str = PauseCommand().reason, seconds: float | None = None, *, stays_loaded: bool = False
    ) -> Done:
        """Ask the daemon to stop the work for so long, or until `resume`; see `PauseCommand`."""
        return self._call(routes.PAUSE, PauseCommand(reason, seconds, stays_loaded))

    def resume(self) -> Done:
        """Ask the daemon to go on."""
        return self._call(routes.RESUME)

    def reload(self) -> Done:
        """Ask the daemon to take what a command wrote into its swarm's folder."""
        return self._call(routes.RELOAD)

    def requests(self) -> Requests:
        """Ask who wants to join."""
        return self._call(routes.REQUESTS)

    def admit(self, code: str) -> Done:
        """Make a member of whoever shows that code."""
        return self._call(routes.ADMIT, AdmitCommand(code))

    def checkup(self) -> Checkup:
        """Ask the daemon to find out how others see it: takes seconds."""
        return self._call(routes.CHECKUP, None, CHECKUP_S)

    def settings(self) -> Settings:
        """Ask what the settings are, and why."""
        return self._call(routes.SETTINGS)

    def set(self, name: str, value: str | None) -> Done:
        """Have a setting changed in the owner's file, and obeyed; None: the default."""
        return self._call(routes.SET, SetCommand(name, value))

    def invite(self, command: InviteCommand) -> Invited:
        """Have an invite made for the swarm that is trained."""
        return self._call(routes.INVITE, command)

    def peer(self, command: PeerCommand) -> Done:
        """Say something of one peer."""
        return self._call(routes.PEER, command)

    def sample(self, prompt: str = "") -> Sample:
        """Ask what the net makes of something now."""
        return self._call(routes.SAMPLE, SampleCommand(prompt), SAMPLE_S)

    def watch(self, every_s: float = 1.0) -> Iterator[Frame]:
        """Follow the daemon until it ends, a frame every so many seconds; the first one brings the past.

        Raises:
            ControlError: it does not answer any more, or is of another version.
        """
        return frames_of(self.lines(every_s))

    def lines(self, every_s: float = 1.0) -> Iterator[bytes]:
        """Follow the daemon as `watch` does; a file of these lines is a recording."""
        with self._ask(routes.WATCH, None, every_s + TIMEOUT_S, f"?every={every_s}") as answer:
            self._check(answer)
            while line := answer.readline():
                yield line

    def _call(self, route: Route[T], body: Struct | None = None, timeout_s: float = TIMEOUT_S) -> T:
        with self._ask(route, body, timeout_s) as answer:
            self._check(answer)
            data = answer.read()
        try:
            return msgspec.json.decode(data, type=route.gives)
        except msgspec.DecodeError:
            raise ControlError(*STRANGE) from None

    @contextlib.contextmanager
    def _ask(
        self, route: Route[T], body: Struct | None, timeout_s: float, query: str = ""
    ) -> Iterator[http.client.HTTPResponse]:
        connection = http.client.HTTPConnection("127.0.0.1", self.endpoint.port, timeout=timeout_s)
        headers = {"Authorization": f"Bearer {self.endpoint.token}"}
        try:
            connection.request(
                route.method, route.path + query, msgspec.json.encode(body) if body else None, headers
            )
            yield connection.getresponse()
        except ConnectionRefusedError:
            raise NotRunningError("p2ptrain is not running (it was killed)", START) from None
        except (OSError, http.client.HTTPException) as error:
            raise NoAnswerError(f"the daemon does not answer: {error}", "look at `p2ptrain logs`") from None
        finally:
            connection.close()

    def _check(self, answer: http.client.HTTPResponse) -> None:
        if answer.status == 200:
            return
        try:
            refused = msgspec.json.decode(answer.read(), type=Refused)
        except msgspec.DecodeError:
            raise ControlError(*STRANGE) from None
        raise ControlError(refused.message, refused.hint)
