"""The requests that a daemon answers: the client makes them from this list, the server answers by it.

The last word of a path is also the name of the method that does it, in `daemon/commands.py`.
"""

from typing import Any, Generic, Literal, TypeVar

from msgspec import Struct

from p2ptrain.control import api
from p2ptrain.control.api import Frame

T = TypeVar("T")


class Route(Struct, Generic[T], frozen=True):
    """One request.

    takes: what its body holds, in JSON; None: there is none.
    gives: what the answer holds, if it is a good one; else it holds `Refused`.
    does: for people.
    """

    method: Literal["GET", "POST"]
    path: str
    takes: type[Struct] | None
    gives: type[T]
    does: str

    @property
    def name(self) -> str:
        """Return what the method is called that does it."""
        return self.path.rpartition("/")[2]


STATUS = Route("GET", "/v1/status", None, api.Status, "Shows everything.")
WATCH = Route("GET", "/v1/watch", None, Frame, "Follows the daemon: a frame a line, until it ends.")
STOP = Route("POST", "/v1/stop", api.StopCommand, api.Done, "Ends the daemon.")
PAUSE = Route("POST", "/v1/pause", api.PauseCommand, api.Done, "Stops the work.")
RESUME = Route("POST", "/v1/resume", None, api.Done, "Goes on with the work.")
RELOAD = Route("POST", "/v1/reload", None, api.Done, "Takes what was written into the home folder.")
REQUESTS = Route("GET", "/v1/requests", None, api.Requests, "Shows who asks to join.")
ADMIT = Route("POST", "/v1/admit", api.AdmitCommand, api.Done, "Makes a member of somebody who asks.")
CHECKUP = Route("POST", "/v1/checkup", None, api.Checkup, "Asks members how they see this node.")
SETTINGS = Route("GET", "/v1/settings", None, api.Settings, "Explains the settings.")
SET = Route("POST", "/v1/set", api.SetCommand, api.Done, "Changes a setting.")
INVITE = Route("POST", "/v1/invite", api.InviteCommand, api.Invited, "Makes an invite.")
PEER = Route("POST", "/v1/peer", api.PeerCommand, api.Done, "Bans a peer, or names it.")
SAMPLE = Route("POST", "/v1/sample", api.SampleCommand, api.Sample, "Shows what the net can do now.")
METRICS = Route("GET", "/metrics", None, str, "The same numbers for Prometheus, as text.")

ROUTES: tuple[Route[Any], ...] = (
    STATUS,
    WATCH,
    STOP,
    PAUSE,
    RESUME,
    RELOAD,
    REQUESTS,
    ADMIT,
    CHECKUP,
    SETTINGS,
    SET,
    INVITE,
    PEER,
    SAMPLE,
    METRICS,
)
