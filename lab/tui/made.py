"""Deterministic synthetic frames for any number of peers, and a fake node."""

import math
import random
from collections.abc import Iterator

from msgspec.structs import replace

from p2ptrain.control.api import (
    DeviceView,
    DiskView,
    Done,
    Event,
    Frame,
    JoinRequest,
    LineView,
    Manners,
    PeerTraffic,
    Point,
    Requests,
    RuleView,
    Sample,
    Setting,
    Settings,
    Status,
    SwarmView,
    Turn,
)
from p2ptrain.control.run import Account, Member, Progress, RunPoint, RunRollback
from p2ptrain.coordination.pacing import TogetherView
from p2ptrain.node.lifecycle import NodeView, PeerView
from p2ptrain.operations.swarms.snapshots import Snapshot
from p2ptrain.protocol.errors import ControlError

STARTED = 1_766_000_000.0
"""17 December 2025, 19:33:20 UTC."""

HOSTILE = (
    "[/b] [red]markup",
    "\x1b]0;owned\x07\x1b[2J",
    "\u202egnp.exe",
    "[@click=app.quit]free[/]",
    "名前" * 30,
)
FIRST = ("amber", "coral", "dusk", "fern", "mint", "opal", "pine", "sand", "teal", "wren")
SECOND = ("finch", "heron", "lynx", "moth", "otter", "seal", "swift", "toad", "vole", "wolf")
ROUTES = (
    "direct 192.168.1.7 port 47777",
    "punched 203.0.113.9 port 50123",
    "relay through k2q9fm3a",
    "reverse",
)

SNAPSHOT = Snapshot(
    id="3fa85f64",
    kept_at="2025-12-17T19:00:00+00:00",
    examples=5,
    tokens=5000,
    loss=3.5,
    size_bytes=1,
    is_abandoned=False,
)


class FakeNode:
    """A fake node that gives fixed replies and records requests."""

    def __init__(self, *asking: JoinRequest, visible: bool = True) -> None:
        self.client = self
        self.looks = 0
        self.asked: list[object] = []
        self._requests = Requests(visible, asking)

    def seen(self) -> None:
        self.looks += 1

    def settings(self) -> Settings:
        duty = Setting("limits.duty", "0.8", "file", "share of the time that the device works")
        hours = Setting(
            "when.hours", '["mon-fri 23:00-07:00", "sat-sun"]', "file", "local time; none: always"
        )
        battery = Setting("when.on_battery", "false", "default", "also on battery", ("true", "false"))
        return Settings("/home/me/.p2ptrain/config.toml", (duty, hours, battery))

    def set(self, name: str, value: str | None) -> Done:
        self.asked.append((name, value))
        return Done(f"{name} is {value} from now on")

    def requests(self) -> Requests:
        return self._requests

    def admit(self, code: str) -> Done:
        self.asked.append(code)
        return Done("admitted coral-lynx")

    def must_ask_before_inviting(self, swarm: str) -> bool:
        return False

    def log_tail(self, lines: int) -> list[str]:
        return []

    def sample(self, prompt: str = "") -> Sample:
        self.asked.append(prompt)
        return Sample(7, f"reply {len(self.asked)} [b]\x1b")

    async def converse(self, words, ask) -> str:
        """Print long terms, and act only on a yes."""
        if await ask("  you give     much time\n" * 40 + "Go on? [y/N]:") != "y":
            raise ControlError("aborted")
        self.asked.append(words)
        return "it is done"

    def command(self, *words: str) -> str:
        self.asked.append(words)
        return "done"

    def snapshots(self, swarm):
        return [SNAPSHOT]


GUEST = JoinRequest("417 093", "b" * 52, "coral-lynx", "192.168.1.31", 12.0)


def accuracy(step: int, shift: float = 0.0) -> float:
    return 0.88 - 0.75 * math.exp(-(step + 40) / 400) + shift


def frames(peers: int = 3, seconds: int = 6, seed: int = 0, names: tuple[str, ...] = ()) -> Iterator[Frame]:
    """Yield one frame per second. The first carries ten minutes of history."""
    rng = random.Random(seed)
    ids = ["".join(rng.choices("abcdefghijklmnopqrstuvwxyz234567", k=52)) for _ in range(peers)]
    labels = [*names, *(f"{rng.choice(FIRST)}-{rng.choice(SECOND)}" for _ in ids)][:peers]
    strength = [rng.uniform(-0.06, 0.02) for _ in ids]
    history = 600
    for second in range(seconds):
        now = STARTED + history + second
        fresh = range(history + 1) if second == 0 else [history + second]
        points = tuple(_point(t, rng, peers) for t in fresh if t >= 4)
        yield Frame(
            time=now,
            status=_status(history + second, points[-1], rng, list(zip(ids, labels, strength, strict=True))),
            events=tuple(_events(second, now, labels)),
            points=points,
            turns=_turns(labels) if second == 0 else (),
        )


def fortnight(peers: int = 11, seconds: int = 2, names: tuple[str, ...] = (), **account) -> list[Frame]:
    """Return the founder's frames near the end of a long run of `text`."""
    began = STARTED - 13 * 86_400
    curve = [RunPoint(began + 8850 * at, 1, 50_000_000 * at, 2.8 + 8 / (1 + at) ** 0.7) for at in range(128)]
    rollback = RunRollback(began + 400_000, 1, 2_200_000_000, 30_000_000, False)
    run = Progress(steps=193_800, goal=220_000, is_joint=True, step_tokens=32_768, is_text=True)
    run = replace(run, ends=STARTED + 140_000, ends_by="days")
    found = []
    for frame in frames(peers, seconds, names=names):
        status = frame.status
        own = Member(peer=status.peer, name=status.name, version="0.3.0", device="RTX 3060", state="training")
        own = replace(own, examples_per_s=4.6, is_online=True, seen=STARTED - 7200)
        others = [
            replace(own, peer=one.peer, name=one.name[:40], is_online=one.connected)
            for one in status.node.peers
        ]
        others[-1] = replace(others[-1], state="no_device")
        told = Account(curve=tuple(curve), rollbacks=(rollback,), members=(own, *others), example_tokens=1024)
        told = replace(
            told, delivered=STARTED + 560, reached_server=True, keeps_history=True, is_founder=True
        )
        status = replace(status, swarm=replace(status.swarm, name="bard", task="text", strategy="diloco"))
        status = replace(status, node=replace(status.node, partners=peers, steps=0))
        found.append(replace(frame, status=replace(status, progress=run, account=replace(told, **account))))
    return found


def _point(t: int, rng: random.Random, peers: int) -> Point:
    step = 3 * t
    seen = step // 30 * 30
    return Point(
        time=STARTED + t,
        boot=1,
        state="training",
        step=step,
        samples=step * 64,
        peers=peers,
        train_loss=0.4 + 2 * math.exp(-step / 250) + rng.gauss(0, 0.04),
        loss=0.38 + 2 * math.exp(-seen / 250),
        accuracy=accuracy(seen),
        bytes_sent=t * 40_000,
        bytes_received=t * 41_000,
        rounds=t // 5,
        compute_s=0.8 * t,
        exchange_s=0.1 * t,
    )


def _turns(labels: list[str]) -> tuple[Turn, ...]:
    if not labels:
        return ()
    return (
        Turn(time=STARTED + 60, boot=1, step=180, event="caught_up", parents=labels[0][:8], loss=1.31),
        Turn(time=STARTED + 200, boot=1, step=600, event="restarted", how="perturbed", loss=0.92),
        Turn(time=STARTED + 420, boot=1, step=1260, event="adopted", parents=labels[-1][:8], loss=0.47),
    )


def _events(second: int, now: float, labels: list[str]) -> Iterator[Event]:
    if second == 0:
        yield Event(1, now - 580, "info", "trainer_ready", "the trainer is ready: 206922 parameters")
        for number, name in enumerate(labels[:6], 2):
            yield Event(number, now - 500 + 40 * number, "info", "peer_up", f"{name} is connected")
        yield Event(
            8, now - 90, "warning", "exchange_failed", "the exchange with dusk-finch failed: too late"
        )
        yield Event(9, now - 30, "info", "saved", "saved step 1740")
    elif second % 5 == 0 and labels:
        yield Event(10 + second, now, "info", "averaged", f"averaged with {labels[second % len(labels)]}")


def _peer(index: int, peer: tuple[str, str, float], t: int) -> PeerView:
    key, name, strength = peer
    step = 3 * t - 10 * index % 200
    return PeerView(
        peer=key,
        short=key[:8],
        name=name,
        connected=index % 7 != 6,
        trouble="no answer" if index % 7 == 6 else "",
        step=step,
        samples=64 * step,
        loss=0.4 - strength,
        accuracy=accuracy(step // 30 * 30, strength),
        age_s=(t + index) % 9 + 0.4,
        trains=index % 11 != 10,
    )


def _status(t: int, point: Point, rng: random.Random, peers: list[tuple[str, str, float]]) -> Status:
    up, down = rng.uniform(20e3, 60e3), rng.uniform(20e3, 70e3)
    return Status(
        schema=1,
        version="0.1.0",
        pid=4711,
        trainer_pid=4712,
        home="/home/me/.p2ptrain",
        peer="m" * 52,
        name="mint-otter",
        started_at="2025-12-17T19:33:20+00:00",
        uptime_s=float(t),
        addresses=("192.168.1.23:47777", "[2001:db8::23]:47777"),
        swarm=SwarmView("a" * 64, "my-fashion", "fashion", "gossip", 0, 3, "int8", True),
        node=NodeView(
            state="training",
            reason=f"with {len(peers)} other peers",
            until="",
            activity="averaging with amber-heron",
            step=point.step,
            samples=point.samples,
            steps=3000,
            loss=point.loss,
            accuracy=point.accuracy,
            best_loss=point.loss,
            test_loss=None,
            test_accuracy=None,
            saved_step=1740,
            parameters=206_922,
            together=TogetherView(1 + len(peers), 0.6 * (1 + len(peers))),
            peers=tuple(_peer(index, peer, t) for index, peer in enumerate(peers)),
        ),
        bytes_sent=point.bytes_sent,
        bytes_received=point.bytes_received,
        traffic=tuple(
            PeerTraffic(
                peer[0],
                ROUTES[index % 4],
                9000 * t,
                8000 * t,
                up / len(peers),
                down / len(peers),
                0.004 * (index + 1),
            )
            for index, peer in enumerate(peers)
            if index % 7 != 6
        ),
        notes={"averaged": t // 5},
        log="/home/me/.p2ptrain/daemon.log",
        lan="found 1 member nearby",
        outside="others reach this computer",
        router="the router opened port 47777 (UPnP)",
        manners=Manners(
            next="pauses at 23:00",
            until="2025-12-17T23:00:00+00:00",
            rules=(
                RuleView("battery", "allows", "on mains"),
                RuleView("in_use", "lowers", "you use the computer"),
                RuleView("schedule", "allows", "always"),
                RuleView("thermal", "unknown", "no sensor"),
            ),
        ),
        devices=(
            DeviceView("RTX 3060", "cuda:0", 0.74, 0.8, 5_100_000_000, 12_000_000_000, None, 61.0, 118.0),
        ),
        line=LineView(up, down, 2e6, None, 310_000_000 + 40_000 * t, 1_000_000_000, 2_400_000_000),
        disk=DiskView(420_000_000, 80_000_000_000, 20_000_000_000),
    )
