"""Plays a schedule against the real node, and compares what it shows with the books."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import ceil, inf
from random import Random
from statistics import fmean

from msgspec.structs import replace

from lab.days import books, schedules
from lab.days.computers import Computer, Internet
from lab.days.learner import BATCH, CONTEXT, STEP_TOKENS, Learner, Model
from lab.days.mishaps import SERVER, Mishap
from lab.days.schedules import ENDINGS, HOUR
from p2ptrain.node.strategies import node_setup
from p2ptrain.planning.costs import Costs
from p2ptrain.planning.group import Group, GroupCosts, with_cycles, with_dates
from p2ptrain.planning.rounds import sending_s
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.protocol.messages import Contact
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import CERTIFICATE, peer_number
from p2ptrain.sim.invariants import InvariantChecker
from p2ptrain.trainer.file_tasks import with_traits

MBIT = 125_000
USUAL_MBIT = 20


@dataclass(frozen=True)
class Settings:
    """visits: a schedule for `schedules.parse`. Without one, the next four fields draw `schedules.evenings`.

    ending: one of `ENDINGS`, or `any` to draw one for each visit.
    server: its uplink in Mbit/s; 0 for no server.
    step_s, uplink: by member, and the last for all further ones. The plan has the first step time.
    fragments: the product's 32 take eight times as long to simulate.
    plan: `line` has cycles as short as the lines allow, and `alone` those of `start` without options. `group`
        is that of `--people`, `--hours` and `--days`: it sets the tokens, and people come until the end.
    budget: each member's `limits.budget` in GB, like `step_s`; 0 for what the plan sets, if any.
    done: the tokens in the founder's first weights.
    text: under `group`, the tokens that the text bears, as a multiple of the planned ones.
    mishaps: separated by spaces; see `Mishap.parse`.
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
    plan: str = "line"
    budget: tuple[float, ...] = (0.0,)
    done: float = 0.0
    text: float = 100.0
    mishaps: str = ""


class Run:
    """The invariants are checked after every event."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.visits = self.make_visits()
        count = 1 + max(one.member for one in self.visits)
        self.manifest = self.make_manifest()
        self.world = self.make_world(count)
        self.ended_at: float | None = None
        hosts: list[Computer] = list(self.world.hosts.values())
        self.members = hosts[:count]
        self.server = hosts[count] if settings.server else None
        trusted = tuple(host.peer for host in (hosts[0], *hosts[count:]))
        for host in hosts:
            line = self.world.transfers.uplink(host)
            line.line = MBIT * (settings.server if host is self.server else _of(settings.uplink, host.number))
            line.throttle(0.0)
            host.step_s = _of(settings.step_s, host.number)
            host.settings = [inputs.Briefed(trusted), inputs.Budgeted(self.budget(host), 0.0, line.line)]
        InvariantChecker(self.world)
        self.world.handlers[effects.Note] = self._on_note
        if self.server:
            self.server.start()
        for visit in self.visits:
            self.world.after(visit.begin, hosts[visit.member].arrive, visit)
        self.mishaps = list(map(Mishap.parse, settings.mishaps.split()))
        for mishap in self.mishaps:
            self.world.after(mishap.begin, self._begin, mishap)

    def make_visits(self) -> list[schedules.Visit]:
        return _visits(self.settings)

    def make_manifest(self) -> Manifest:
        return _manifest(self.settings)

    def make_world(self, members: int) -> Internet:
        settings = self.settings
        done = int(settings.done / STEP_TOKENS)
        model = Model(
            int(settings.parameters), settings.fragments, settings.seed, done, bool(settings.mishaps)
        )
        return world_of(settings, self.manifest, members, lambda number: Learner(model, number))

    def _begin(self, mishap: Mishap) -> None:
        hosts = [self.server if one == SERVER else self.members[one] for one in mishap.who]
        host = hosts[0]
        later = partial(self.world.after, mishap.end - mishap.begin)
        if mishap.is_of_gpu:
            name, value = ("harm", mishap.strength) if mishap.kind == "harm" else ("gives_nan", True)
            setattr(host.learner, name, value)
            later(setattr, host.learner, name, False)
        elif mishap.kind == "outage":
            host.crash()
            later(host.start)
        elif mishap.divides:
            self.world.set_apart([one.peer for one in hosts], passes_messages=mishap.kind == "stall")
            later(self.world.set_apart, [])
        else:
            later(host.restore, host.disk())

    @property
    def tainted(self) -> int:
        """The batches that bad GPUs have trained."""
        return sum(host.learner.tainted for host in self.members)

    def budget(self, host: Computer) -> int:
        planned = 0 if self.settings.plan == "line" else Costs(self.manifest).budget
        return round(1e9 * _of(self.settings.budget, host.number)) or planned

    def _on_note(self, host: Computer, note: effects.Note) -> None:
        if note.event not in ("shared", "saved", "peer_up", "peer_down"):
            host._note(note)
        if note.event == "finished" and self.tokens >= 0.98 * self.manifest.tokens:
            self.ended_at = self.ended_at or self.world.now
            host.learner.visit.left = self.world.now

    def until(self, hours: float) -> Run:
        self.world.run(HOUR * hours)
        return self

    def finish(self) -> Run:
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
        return STEP_TOKENS * books.count(self.model) + self.settings.done

    @property
    def shown(self) -> int:
        """The tokens on the server's page, or else the most that a member's `status` showed."""
        if self.server:
            steps = self.server.node.view(self.world.now, with_peers=False).swarm_step
            return STEP_TOKENS * (steps + self.server.node.context.shared_state.surplus_steps)
        return STEP_TOKENS * max(host.shown for host in self.members)

    def share(self, member: int | None = None) -> float:
        """Return the share of the donated time that is in the model."""
        visits = [one for one in self.visits if member in (None, one.member)]
        model = self.model
        kept_s = sum(books.count(model, one.batches) * self.members[one.member].step_s for one in visits)
        return kept_s / sum(one.left - one.begin for one in visits)

    def figures(self) -> dict[str, object]:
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
            "budget_used": round(self.budget_used(), 3),
        } | (self.totals() if self.settings.plan == "group" else {})

    def budget_used(self) -> float:
        """Return the largest share of its budget that any member has sent on any day."""
        sent = self.world.meters.sent_by_day
        return max(max(sent[host].values()) / (self.budget(host) or inf) for host in self.members)

    def totals(self) -> dict[str, list[float]]:
        """Return what a plan foretells. For members, these are the least, the mean and the most."""
        sent = [host.bytes_sent for host in self.members]
        received = [host.bytes_received for host in self.members]
        found = {
            "sent_gb": [min(sent), fmean(sent), max(sent)],
            "received_gb": [min(received), fmean(received), max(received)],
        }
        if self.server:
            found["server_sent_gb"] = [self.server.bytes_sent]
            found["server_received_gb"] = [self.server.bytes_received]
        in_gb = {name: [round(one / 1e9, 1) for one in values] for name, values in found.items()}
        return {"last_day": [ceil(self.ended_at / HOUR / 24) if self.ended_at else 0], **in_gb}


def planned_totals(settings: Settings) -> dict[str, float]:
    plan = GroupCosts(_manifest(settings))
    names = "sent", "received", "server_sent", "server_received"
    return {"last_day": plan.whole_days} | {f"{one}_gb": round(getattr(plan, one) / 1e9, 1) for one in names}


def _of(values: tuple[float, ...], member: int) -> float:
    return values[min(member, len(values) - 1)]


def _visits(settings: Settings) -> list[schedules.Visit]:
    rng = Random(settings.seed)
    if settings.visits:
        visits = schedules.parse(rng, settings.visits)
    else:
        days = ceil(1.25 * settings.days) if settings.plan == "group" else settings.days
        visits = schedules.evenings(rng, settings.members, days, settings.hours, settings.zones)
    for visit in visits:
        visit.ending = rng.choice(ENDINGS) if settings.ending == "any" else settings.ending
    return sorted(visits, key=lambda one: one.begin)


def _manifest(settings: Settings) -> Manifest:
    exchange_s = sending_s(settings.parameters, USUAL_MBIT * MBIT)
    plan = Plan(
        parameters=int(settings.parameters), device="card", step_s=settings.step_s[0], exchange_s=exchange_s
    )
    tokens = settings.tokens
    if settings.plan == "group":
        apart = min(24, settings.zones + 2)  # each comes up to an hour early or late
        plan = replace(plan, people=settings.members, hours=settings.hours, apart=apart)
        tokens = STEP_TOKENS * Group(settings.members, settings.hours, settings.days).steps(plan.step_s)
    manifest = Manifest(
        name="days",
        task="text",
        task_config={"batch_size": BATCH, "context": CONTEXT},
        strategy="diloco",
        strategy_config={"fragments": settings.fragments},
        spread_config={"period_s": 10.0},  # rarer gossip saves time
        tokens=int(tokens),
        plan=plan,
    )
    if settings.plan == "group":
        manifest = with_dates(manifest, 0.0, settings.text * tokens)
    return manifest if settings.plan == "line" else with_cycles(manifest)


def world_of(settings: Settings, manifest: Manifest, members: int, learner: Callable) -> Internet:
    setups = []
    for number in range(members + bool(settings.server)):
        name = 1000 * settings.seed + number
        contact = Contact(CERTIFICATE, ("simulated",), trains=number < members)
        setups.append(node_setup(with_traits(manifest), peer_number(name), 1000 * name, contact))
    faults = Faults(upload=USUAL_MBIT * MBIT)
    return Internet(setups, faults, settings.seed, learner)
