"""What `GET /v1/watch` sends, one JSON object a line: the life of a daemon, for curves and logs.

A file of such lines is a recording: `p2ptrain top --recorded FILE` shows it without any daemon.

What front ends see of a daemon: the answers of its control server. Keys are only ever added.

What this computer gives, and what its owner's rules say about it right now.
"""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.node.view import NodeView

Reason = Literal[
    "",
    "user",
    "schedule",
    "battery",
    "in_use",
    "gpu_busy",
    "app_running",
    "metered",
    "quota",
    "thermal",
    "disk_full",
    "awake",
]
"""Why a node rests or works less, for programs; empty: nothing holds it back."""


class RuleView(Struct, frozen=True):
    """One of the owner's rules.

    verdict: `unknown`: this computer does not say what the rule needs, which never pauses anything.
    seen: in words, `on mains`, `idle for 41 min`.
    """

    reason: Reason
    verdict: Literal["allows", "lowers", "pauses", "unknown"]
    seen: str


class Manners(Struct, frozen=True):
    """What all rules come to.

    reason: of the strictest verdict; sentence: the same for people.
    until: UTC, ISO 8601, or empty: nobody knows.
    next: what the clock will change, in words, `pauses at 07:00`; may be empty.
    """

    reason: Reason = ""
    sentence: str = ""
    until: str = ""
    next: str = ""
    rules: tuple[RuleView, ...] = ()


class DeviceView(Struct, frozen=True):
    """A device that computes. None: it cannot be read here, or has no bound.

    name: `RTX 3060`; place: `cuda:0`, `cpu`. busy: share of the last seconds that it worked, for anybody.
    duty: share of the time that this node may use it. Memory in bytes.
    own: the part of `busy` that is this node's.
    """

    name: str
    place: str
    busy: float | None = None
    duty: float = 1.0
    memory_used: int | None = None
    memory_total: int | None = None
    memory_max: int | None = None
    temperature_c: float | None = None
    power_w: float | None = None
    own: float | None = None


class LineView(Struct, frozen=True):
    """The line to the internet: bytes a second over the last seconds, and bytes a day. None: no bound."""

    up: float = 0.0
    down: float = 0.0
    up_max: float | None = None
    down_max: float | None = None
    today: int = 0
    today_max: int | None = None
    month: int = 0


class DiskView(Struct, frozen=True):
    """The disk under the home folder, in bytes. used: by this node. used_max None: no bound."""

    used: int
    free: int
    used_max: int | None = None


SCHEMA = 1

TOKEN_BYTES = 32

PAUSE_S_MAX = 366 * 86400.0
"""Whoever wants more means: until `resume`."""

INVITE_S_MAX = 10 * 366 * 86400.0
INVITE_USES_MAX = 65_535
"""An invite counts in two bytes."""


class Endpoint(Struct, frozen=True):
    """Where the daemon's control server is: the content of `control.json`."""

    pid: int
    port: int
    token: str
    version: str
    started_at: str
    started_by: str


class SwarmView(Struct, frozen=True):
    """The swarm that is being trained."""

    id: str
    name: str
    task: str
    strategy: str
    slot: int
    parts: int
    codec: str
    issuer: bool
    certificate_expires: str = ""


class PeerTraffic(Struct, frozen=True):
    """Bytes of payload to and from one peer, and how it is connected.

    up, down: bytes a second over the last seconds. rtt_s: there and back, None: not measured yet.
    """

    peer: str
    path: str
    bytes_sent: int
    bytes_received: int
    up: float = 0.0
    down: float = 0.0
    rtt_s: float | None = None


class Status(Struct, frozen=True):
    """Everything about a running daemon. Times are UTC, ISO 8601; bytes since the start.

    started_by: `terminal`, `program`, or the system that runs the service: `systemd`.
    lan: how the search on the local network goes, in words.
    outside: whether others reach this node, in words; router: what the home's router does for that.
    asking: how many on the local network ask to join; see `Requests`.
    listens: at which address other programs on this computer find this node, `127.0.0.1:7070`.
    warnings: what makes training worth less without stopping it: a GPU that is not used, data that differ.
    """

    schema: int
    version: str
    pid: int
    trainer_pid: int | None
    home: str
    peer: str
    name: str
    started_at: str
    uptime_s: float
    addresses: tuple[str, ...]
    swarm: SwarmView
    node: NodeView
    bytes_sent: int
    bytes_received: int
    traffic: tuple[PeerTraffic, ...]
    notes: dict[str, int]
    log: str
    lan: str = ""
    outside: str = ""
    router: str = ""
    manners: Manners = Manners()
    devices: tuple[DeviceView, ...] = ()
    line: LineView = LineView()
    disk: DiskView | None = None
    started_by: str = ""
    asking: int = 0
    listens: str = ""
    warnings: tuple[str, ...] = ()


class Done(Struct, frozen=True):
    """A command was carried out, in words."""

    message: str


class Refused(Struct, frozen=True):
    """A command was not carried out: why, and what to do."""

    message: str
    hint: str = ""


class StopCommand(Struct, frozen=True):
    """End the daemon. `now`: without waiting for a checkpoint."""

    now: bool = False


class PauseCommand(Struct, frozen=True):
    """Stop the work for so long, or until `resume`; a restart does not end it.

    stays_loaded: the trainer keeps its memory, to go on at once; else it gives it back after some seconds.
    """

    reason: str = "paused by its owner"
    seconds: Annotated[float, Meta(gt=0, le=PAUSE_S_MAX)] | None = None
    stays_loaded: bool = False


class InviteCommand(Struct, frozen=True):
    """Make an invite. uses: computers that it admits; None: as many as it can count."""

    expires_s: Annotated[float, Meta(gt=0, le=INVITE_S_MAX)] = 7 * 86400.0
    uses: Annotated[int, Meta(ge=1, le=INVITE_USES_MAX)] | None = 20


class Invited(Struct, frozen=True):
    """An invite to be passed on. expires: UTC, ISO 8601."""

    invite: str
    swarm: str
    expires: str
    uses: int | None


class Setting(Struct, frozen=True):
    """One of the owner's settings, `limits.upload`, as written in TOML.

    origin: where the value comes from. help: a sentence. choices: all that it may be, where these are few.
    """

    name: str
    value: str
    origin: Literal["default", "file", "environment", "flag"]
    help: str
    choices: tuple[str, ...] = ()


class Settings(Struct, frozen=True):
    """All settings, and the file that holds them."""

    path: str
    settings: tuple[Setting, ...]


class SetCommand(Struct, frozen=True):
    """Write one setting into the owner's file, and obey it at once. value None: the default."""

    name: str
    value: str | None = None


class PeerCommand(Struct, frozen=True):
    """Say something of one peer, by its id or the beginning of it.

    ban: have nothing to do with it. alias: show it by this name; empty: by its own. None: as before.
    """

    peer: str
    ban: bool | None = None
    alias: str | None = None


class SampleCommand(Struct, frozen=True):
    """Ask what the net makes of something now; an empty prompt lets the task choose."""

    prompt: str = ""


class Sample(Struct, frozen=True):
    """What the net made of it, in words or letters that stand for pixels."""

    step: int
    text: str


class JoinRequest(Struct, frozen=True):
    """Somebody on the local network who asks to join. `code`: as on that screen."""

    code: str
    peer: str
    name: str
    address: str
    waiting_s: float


class Requests(Struct, frozen=True):
    """Who asks to join. `visible`: whether anybody can."""

    visible: bool
    requests: tuple[JoinRequest, ...] = ()


class AdmitCommand(Struct, frozen=True):
    """Make a member of whoever shows that code."""

    code: str


class Finding(Struct, frozen=True):
    """One thing that `p2ptrain doctor` looked at.

    state: `skipped`: it could not be looked at, or there is nothing to look at.
    seen: in words. repair: a sentence or a command; empty: nothing needs to be done.
    """

    name: str
    state: Literal["ok", "warning", "failure", "skipped"]
    seen: str
    repair: str = ""


class Checkup(Struct, frozen=True):
    """What only a running daemon can find out: it asks other members, which takes seconds."""

    findings: tuple[Finding, ...]


class Point(Struct, frozen=True, kw_only=True):
    """One moment of training. None: not known.

    time: seconds since 1970, UTC. boot: number of the daemon's start; bytes and seconds count from there.
    train_loss: mean since the point before. loss, accuracy: on held out data, as last told to peers, of the
        weights after `measured_step` steps.
    rounds: weights of others that were mixed in or taken over since the start.
    compute_s: the trainer trained; exchange_s: it did not, and weights were fetched, measured or mixed; in
        the rest it waited.
    speedup: of so many `computers` over this one alone, see `TogetherView`.
    """

    time: float
    boot: int
    state: str
    step: int
    samples: int
    train_loss: float | None = None
    loss: float | None = None
    accuracy: float | None = None
    test_loss: float | None = None
    test_accuracy: float | None = None
    bytes_sent: int = 0
    bytes_received: int = 0
    peers: int = 0
    rounds: int = 0
    compute_s: float = 0.0
    exchange_s: float = 0.0
    measured_step: int | None = None
    computers: int = 1
    speedup: float | None = None


class Turn(Struct, frozen=True, kw_only=True):
    """The own weights began anew, or became others'.

    event: `restarted`, `adopted`, `caught_up`, `result`; how: more of that, may be empty.
    parents: peers that they descend from, in short, with commas; may be empty.
    """

    time: float
    boot: int
    step: int
    event: str
    how: str = ""
    parents: str = ""
    loss: float | None = None


class Sighting(Struct, frozen=True, kw_only=True):
    """Another member as this node saw it when it came, went or got further.

    peer: its id; name: cleaned. samples: that it says it trained on, over its whole life.
    """

    time: float
    boot: int
    peer: str
    name: str
    connected: bool
    samples: int


class Event(Struct, frozen=True):
    """Something happened. number: grows by one; time: seconds since 1970, UTC.

    name: of the note, `peer_up`, or empty for other lines of the log.
    text: for people, cleaned of peers' tricks.
    """

    number: int
    time: float
    level: Literal["debug", "info", "warning", "error"]
    name: str
    text: str


class Frame(Struct, frozen=True):
    """A daemon at one moment, and what is new since the frame before.

    The first frame of a watch brings the last events, and points and turns of the whole history, thinned.
    """

    time: float
    status: Status
    events: tuple[Event, ...] = ()
    points: tuple[Point, ...] = ()
    turns: tuple[Turn, ...] = ()
