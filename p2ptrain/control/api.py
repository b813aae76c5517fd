"""The requests and replies of the daemon's control server. Fields are only ever added."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.control.overview import Overview as Overview
from p2ptrain.control.result import FetchCommand as FetchCommand
from p2ptrain.control.result import FetchState as FetchState
from p2ptrain.control.result import ResultView as ResultView
from p2ptrain.control.run import Account as Account
from p2ptrain.control.run import Progress as Progress
from p2ptrain.control.run import RecentSample as RecentSample
from p2ptrain.membership.credit.table import CreditTable, OwnCredit
from p2ptrain.node.lifecycle import NodeView
from p2ptrain.protocol.scorecard import Scorecard

SCHEMA = 1
TOKEN_BYTES = 32

PAUSE_S_MAX = 366 * 86400.0
"""For a longer pause, give no duration: it then lasts until `resume`."""

TEMPERATURE_MAX = 2.0

INVITE_S_MAX = 10 * 366 * 86400.0
INVITE_USES_MAX = 65_535
"""An invite stores its number of uses in two bytes."""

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
"""Why a node is paused or throttled, in machine-readable form; empty if it is neither."""


class RuleView(Struct, frozen=True):
    """The state of one rule of the resource policy.

    verdict: `unknown` if the reading that the rule needs is unavailable, which never pauses training.
    seen: the reading as text, such as `on mains` or `idle for 41 min`.
    """

    reason: Reason
    verdict: Literal["allows", "lowers", "pauses", "unknown"]
    seen: str


class Manners(Struct, frozen=True):
    """The combined outcome of the resource policy's rules.

    reason, sentence: the rule with the strictest verdict, as a code and as text.
    until: when the verdict ends (UTC, ISO 8601); empty if unknown.
    next: the next scheduled change, such as `pauses at 07:00`; may be empty.
    """

    reason: Reason = ""
    sentence: str = ""
    until: str = ""
    next: str = ""
    rules: tuple[RuleView, ...] = ()


class DeviceView(Struct, frozen=True):
    """A CPU or GPU. Memory is in bytes. None means unavailable or unlimited.

    name, place: for example `RTX 3060` and `cuda:0`.
    busy: utilisation by all programs over the last few seconds, from 0 to 1.
    duty: the fraction of time for which this node may use the device.
    own: this node's part of `busy`.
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
    """Network usage: recent rates in bytes per second, and totals in bytes. None means unlimited."""

    up: float = 0.0
    down: float = 0.0
    up_max: float | None = None
    down_max: float | None = None
    today: int = 0
    today_max: int | None = None
    month: int = 0


class DiskView(Struct, frozen=True):
    """Space on the home folder's disk, in bytes. `used` counts this node only. None means unlimited."""

    used: int
    free: int
    used_max: int | None = None


class Endpoint(Struct, frozen=True):
    """The address and token of the control server, as stored in `control.json`."""

    pid: int
    port: int
    token: str
    version: str
    started_at: str
    started_by: str


class SwarmView(Struct, frozen=True):
    """The active swarm.

    best_by: the task's own metric that chooses the result, as in `Task`.
    examples: what its task calls the examples.
    """

    id: str
    name: str
    task: str
    strategy: str
    slot: int
    parts: int
    codec: str
    issuer: bool
    certificate_expires: str = ""
    best_by: str = ""
    examples: str = "examples"


class PeerTraffic(Struct, frozen=True):
    """The connection to one peer, and the payload bytes exchanged with it.

    up, down: recent rates in bytes per second.
    rtt_s: round-trip time; None until it has been measured.
    """

    peer: str
    path: str
    bytes_sent: int
    bytes_received: int
    up: float = 0.0
    down: float = 0.0
    rtt_s: float | None = None


class RoleView(Struct, frozen=True):
    """How this computer helps the swarm.

    name: `trainer`, `light`, `evaluator`, `keeper` or `relay`; empty for a server or an attached loop.
    why: what it does in that role, and the measurement or setting behind it.
    advice: what would help, if its work is not reaching the swarm; usually empty.
    """

    name: str = ""
    why: str = ""
    advice: str = ""


class Milestone(Struct, frozen=True):
    """A mark that the run has passed.

    key: a stable name, such as `accuracy:90`.
    time: when this node first saw it, as Unix time in seconds.
    quote: the model's output that earned it, if any.
    """

    key: str
    time: float
    text: str
    quote: str = ""


class Contribution(Struct, frozen=True):
    """This node's part of the samples in all members' latest reports, including members that have left.

    samples: this node's count at the time of the others' reports.
    percent: rounded to a tenth by largest remainder, as on every other member.
    """

    samples: int
    total: int
    percent: float


class OtherVersion(Struct, frozen=True):
    """A member that is refused, because its protocol has another number. The older side must update.

    short: the first 8 characters of its id.
    """

    short: str
    name: str
    is_server: bool
    is_newer: bool


class Status(Struct, frozen=True):
    """The state of a running daemon. Times are UTC, ISO 8601. Bytes are counted from its start.

    started_by: `terminal`, `program`, or a service manager such as `systemd`.
    lan, outside, router: the state of local discovery, reachability and port mapping, as text.
    asking: the number of pending join requests; see `Requests`.
    listens: the address at which local programs reach this node, such as `127.0.0.1:7070`.
    warnings: problems that do not stop training, such as an unused GPU or mismatched data.
    milestones: oldest first.
    away: what has happened since the last `POST /v1/seen`; empty if that was recent or nothing has.
    is_stalled: the node's state is `training`, but it takes no steps, as while it waits for data.
    is_failing: the trainer cannot run. The state is `recovering`, or `finished` if the run ended without it.
    build: a digest of the daemon's source files, which tells two commits of one version apart.
    result: the model that `export` takes; null while that is simply the newest, or there is none.
    scorecard: of a table's or a picture's result on this member's test data, once the run has finished.
    caveats: why this member's scores may not be those on new data, in sentences.
    other_versions: the members that cannot connect until they, or this computer, have updated.
    overview: the swarm in brief, as its page has it.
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
    role: RoleView = RoleView()
    milestones: tuple[Milestone, ...] = ()
    away: str = ""
    credit: OwnCredit | None = None
    progress: Progress | None = None
    sample: RecentSample | None = None
    contribution: Contribution | None = None
    is_stalled: bool = False
    build: str = ""
    account: Account | None = None
    result: ResultView | None = None
    scorecard: Scorecard | None = None
    caveats: tuple[str, ...] = ()
    other_versions: tuple[OtherVersion, ...] = ()
    is_failing: bool = False
    overview: Overview | None = None


class Credit(Struct, frozen=True):
    """The members' credit. `is_current` is false if no other member could be asked for news."""

    own: OwnCredit
    table: CreditTable
    is_current: bool


class Done(Struct, frozen=True):
    """The reply to a successful command."""

    message: str


class Refused(Struct, frozen=True):
    """The reply to a failed command: the error, and a hint on how to fix it."""

    message: str
    hint: str = ""


class StopCommand(Struct, frozen=True):
    """Stop the daemon; with `now`, without waiting for a checkpoint."""

    now: bool = False


class PauseCommand(Struct, frozen=True):
    """Pause training for `seconds`, or until `resume`. The pause survives a restart.

    stays_loaded: keep the trainer in memory to resume at once; otherwise it is unloaded within seconds.
    """

    reason: str = "paused by its owner"
    seconds: Annotated[float, Meta(gt=0, le=PAUSE_S_MAX)] | None = None
    stays_loaded: bool = False


class InviteCommand(Struct, frozen=True):
    """Create an invite that admits `uses` computers; None means the maximum.

    reuses: give the last invite that was asked for in this way again, while it is still of use.
    """

    expires_s: Annotated[float, Meta(gt=0, le=INVITE_S_MAX)] = 7 * 86400.0
    uses: Annotated[int, Meta(ge=1, le=INVITE_USES_MAX)] | None = 20
    reuses: bool = False


class Invited(Struct, frozen=True):
    """An invite. `expires` is in UTC, ISO 8601. `link` is empty unless the swarm has a public page."""

    invite: str
    swarm: str
    expires: str
    uses: int | None
    link: str = ""
    is_endless: bool = False


class Setting(Struct, frozen=True):
    """One setting, such as `limits.upload`, with its value in TOML syntax.

    origin: where the value comes from.
    choices: the allowed values, if there are only a few.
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
    """Write a setting to the settings file and apply it. A value of None restores the default."""

    name: str
    value: str | None = None


class PeerCommand(Struct, frozen=True):
    """Ban, unban or rename a peer, given by its id or a prefix of it. None leaves a field unchanged.

    alias: the name to display; empty restores the peer's own name.
    """

    peer: str
    ban: bool | None = None
    alias: str | None = None


class SampleCommand(Struct, frozen=True):
    """Run the current model on a prompt. If it is empty, the task chooses an example.

    temperature: a language model's; None for the usual one.
    """

    prompt: str = ""
    temperature: Annotated[float, Meta(ge=0, le=TEMPERATURE_MAX)] | None = None


class Sample(Struct, frozen=True):
    """The model's output as text. Images are drawn as ASCII art."""

    step: int
    text: str


class JoinRequest(Struct, frozen=True):
    """A join request from the local network. The requesting computer displays the same `code`."""

    code: str
    peer: str
    name: str
    address: str
    waiting_s: float


class Requests(Struct, frozen=True):
    """The pending join requests, and whether the swarm is visible on the local network."""

    visible: bool
    requests: tuple[JoinRequest, ...] = ()


class AdmitCommand(Struct, frozen=True):
    """Admit the computer that displays this code."""

    code: str


class SnapshotCommand(Struct, frozen=True):
    """Download the dated snapshot whose id starts so. Repeat the command to see how far that is."""

    id: str


class SnapshotDownload(Struct, frozen=True):
    """The download is complete when both are equal."""

    done_bytes: int
    size_bytes: int


class Finding(Struct, frozen=True):
    """The result of one check by `p2ptrain doctor`.

    state: `skipped` if the check could not run or does not apply.
    seen: what the check found.
    repair: advice or a command; empty if no action is needed.
    """

    name: str
    state: Literal["ok", "warning", "failure", "skipped"]
    seen: str
    repair: str = ""


class Checkup(Struct, frozen=True):
    """The checks that need a running daemon. They query other members and take a few seconds."""

    findings: tuple[Finding, ...]


class Point(Struct, frozen=True, kw_only=True):
    """One point of the training history. None means unknown.

    time: Unix time in seconds.
    boot: the daemon's start count. Bytes and seconds are counted from that start.
    train_loss: the mean since the previous point.
    loss, accuracy: validation metrics at step `measured_step`, as last reported to peers.
    rounds: how often peers' weights have been mixed in or adopted since the start.
    compute_s: time spent training.
    exchange_s: time spent fetching, evaluating or mixing weights instead. The remainder was spent waiting.
    speedup: the speed of all `computers` relative to this one alone; see `TogetherView`.
    metrics: the task's own, beside `loss`, as a JSON object; empty if it has none.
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
    metrics: str = ""


class Turn(Struct, frozen=True, kw_only=True):
    """A lineage event: the local weights were reinitialised or replaced by those of peers.

    event: `restarted`, `adopted`, `caught_up` or `result`.
    how: details; may be empty.
    parents: comma-separated short ids of the peers that the weights came from; may be empty.
    """

    time: float
    boot: int
    step: int
    event: str
    how: str = ""
    parents: str = ""
    loss: float | None = None


class Sighting(Struct, frozen=True, kw_only=True):
    """A record of a peer connecting, disconnecting or making progress.

    peer, name: its id and its sanitised name.
    samples: the total number of samples that it claims to have trained on.
    trains: false for a server.
    """

    time: float
    boot: int
    peer: str
    name: str
    connected: bool
    samples: int
    trains: bool = True


class Event(Struct, frozen=True):
    """A log entry. `number` is sequential, and `time` is Unix time in seconds.

    name: the event name, such as `peer_up`; empty for other log lines.
    text: the message, with any text from peers sanitised.
    """

    number: int
    time: float
    level: Literal["debug", "info", "warning", "error"]
    name: str
    text: str


class Frame(Struct, frozen=True):
    """One line of `GET /v1/watch`: the current status, and what is new since the previous frame.

    The first frame carries the recent events and a downsampled history of points and turns.
    """

    time: float
    status: Status
    events: tuple[Event, ...] = ()
    points: tuple[Point, ...] = ()
    turns: tuple[Turn, ...] = ()
