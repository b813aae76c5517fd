"""Plays a schedule against the real node, and compares what it shows with the books."""

from dataclasses import dataclass
from random import Random

from benchmarks.days import books, schedules
from benchmarks.days.computers import Computer, Internet
from benchmarks.days.learner import BATCH, CONTEXT, STEP_TOKENS, Learner, Model
from benchmarks.days.schedules import ENDINGS, HOUR
from p2ptrain.planning.rounds import sending_s
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.protocol.messages import Contact
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import CERTIFICATE, peer_number
from p2ptrain.sim.invariants import InvariantChecker
from p2ptrain.strategies import node_setup

MBIT = 125_000
USUAL_MBIT = 20


@dataclass(frozen=True)
class Settings:
    """visits: a schedule for `schedules.parse`. Without one, the next four fields draw `schedules.evenings`.

    ending: one of `ENDINGS`, or `any` to draw one for each visit.
    server: its uplink in Mbit/s; 0 for no server.
    step_s, uplink: by member, and the last for all further ones. The plan has the first step time.
    fragments: the product's 32 take eight times as long to simulate.
    """

    visits: str = ""
    members: int = 8
    days: int = 2
    hours: float = 4.0
    zones: float = 24.0
    ending: str = "stop"
    server: float = 100.0
    tokens: float = 10e9
    parameters: float = 125e6
    step_s: tuple[float, ...] = (1.8,)
    uplink: tuple[float, ...] = (USUAL_MBIT,)
    fragments: int = 4
    seed: int = 1


class Run:
    """The invariants are checked after every event."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.visits = _visits(settings)
        count = 1 + max(one.member for one in self.visits)
        self.world = _world(settings, count)
        hosts: list[Computer] = list(self.world.hosts.values())
        self.members = hosts[:count]
        self.server = hosts[count] if settings.server else None
        trusted = tuple(host.peer for host in (hosts[0], *hosts[count:]))
        for host in hosts:
            line = self.world.transfers.uplink(host)
            line.line = MBIT * (settings.server if host is self.server else _of(settings.uplink, host.number))
            line.throttle(0.0)
            host.step_s = _of(settings.step_s, host.number)
            host.settings = [inputs._Briefed(trusted), inputs.Budgeted(0, 0.0, line.line)]
        InvariantChecker(self.world)
        self.world.handlers[effects.Note] = self._on_note
        if self.server:
            self.server.start()
        for visit in self.visits:
            self.world.after(visit.begin, hosts[visit.member].arrive, visit)

    def _on_note(self, host: Computer, note: effects.Note) -> None:
        if note.event not in ("shared", "saved", "peer_up", "peer_down"):
            host._note(note)
        if note.event == "finished" and self.tokens >= 0.98 * self.settings.tokens:
            host.learner.visit.left = self.world.now

    def until(self, hours: float) -> "Run":
        self.world.run(HOUR * hours)
        return self

    def finish(self) -> "Run":
        last = max(one.end for one in self.visits)
        self.world.run(last)
        self.world.run_until(lambda: all(one.left is not None for one in self.visits), last + HOUR)
        return self

    # -- the figures -----------------------------------------------------------------------------------

    @property
    def model(self) -> books.Marks:
        """The weights with the most work: the server's, if there is one, since only those are in reach."""
        if self.server and not any(host.note_counts.get("finished") for host in self.members):
            return self.server.learner.books.shared
        return max((host.learner.books.local for host in self.members), key=books.count)

    @property
    def tokens(self) -> float:
        return STEP_TOKENS * books.count(self.model)

    @property
    def shown(self) -> int:
        """The tokens on the server's page, or else the most that a member's `status` showed."""
        if self.server:
            return STEP_TOKENS * self.server.node.view(self.world.now, with_peers=False).swarm_step
        return STEP_TOKENS * max(host.shown for host in self.members)

    def share(self, member: int | None = None) -> float:
        """Return the share of the donated time that is in the model."""
        visits = [one for one in self.visits if member in (None, one.member)]
        model = self.model
        kept_s = sum(books.count(model, one.batches) * self.members[one.member].step_s for one in visits)
        return kept_s / sum(one.left - one.begin for one in visits)

    def figures(self) -> dict[str, float]:
        hours = sum(one.left - one.begin for one in self.visits) / HOUR
        return {
            "donated_h": round(hours, 1),
            "share": round(self.share(), 4),
            "limit": round(schedules.limit(self.visits, has_server=bool(self.server)), 4),
            "tokens": round(self.tokens),
            "shown": self.shown,
            "shown_by_members": STEP_TOKENS * max(host.shown for host in self.members),
            "gb_an_hour": round(sum(host.bytes_sent for host in self.members) / 1e9 / hours, 2),
            "server_gb": round(self.server.bytes_sent / 1e9, 2) if self.server else 0.0,
        }


def _of(values: tuple[float, ...], member: int) -> float:
    return values[min(member, len(values) - 1)]


def _visits(settings: Settings) -> list[schedules.Visit]:
    rng = Random(settings.seed)
    if settings.visits:
        visits = schedules.parse(rng, settings.visits)
    else:
        visits = schedules.evenings(rng, settings.members, settings.days, settings.hours, settings.zones)
    for visit in visits:
        visit.ending = rng.choice(ENDINGS) if settings.ending == "any" else settings.ending
    return sorted(visits, key=lambda one: one.begin)


def _world(settings: Settings, members: int) -> Internet:
    model = Model(int(settings.parameters), settings.fragments, settings.seed)
    exchange_s = sending_s(model.parameters, USUAL_MBIT * MBIT)
    manifest = Manifest(
        name="days",
        task="text",
        task_config={"batch_size": BATCH, "context": CONTEXT},
        strategy="diloco",
        strategy_config={"fragments": settings.fragments},
        spread_config={"period_s": 10.0},  # rarer gossip saves time
        tokens=int(settings.tokens),
        plan=Plan(
            parameters=model.parameters, device="card", step_s=settings.step_s[0], exchange_s=exchange_s
        ),
    )
    setups = []
    for number in range(members + bool(settings.server)):
        name = 1000 * settings.seed + number
        contact = Contact(CERTIFICATE, ("simulated",), trains=number < members)
        setups.append(node_setup(manifest, peer_number(name), 1000 * name, contact))
    faults = Faults(upload=USUAL_MBIT * MBIT)
    return Internet(setups, faults, settings.seed, lambda number: Learner(model, number))
