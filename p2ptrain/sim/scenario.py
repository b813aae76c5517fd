"""Runs a simulation from a `Scenario` and summarises the result, for `p2ptrain simulate` and the tests."""

import gc
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from statistics import fmean
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination.contract import Rules, tested_on
from p2ptrain.membership.report_store import ReportStore, SignedReport, rank
from p2ptrain.node.lifecycle import State
from p2ptrain.node.node import NodeSetup
from p2ptrain.node.strategies import node_setup
from p2ptrain.protocol.effects import Note, Split
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.types import Seconds, short
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import CERTIFICATE, Host, Observer, peer_number
from p2ptrain.sim.invariants import InvariantChecker
from p2ptrain.sim.toy import ToyBlobs, ToyLearner
from p2ptrain.sim.trainer import Learner
from p2ptrain.sim.world import MakeLearner, World
from p2ptrain.trainer.file_tasks import with_traits

NEWS_AGE_S = 15.0
"""`informed_share` counts the peers that know the best report from this long ago."""

FIRST_REPORTS_S = 0.5
"""Shorter runs use the best report at this time, when all peers have evaluated their initial weights."""

ALONE_MAX = 64
"""The most peers to train alone as a baseline: enough for a mean."""

ENDING_TRANSFERS = 40
"""The time limit allows for this many transfers of a large model in f32."""

TOY = "toy"

OnProgress = Callable[[str], None]
"""A callback for progress messages."""

LINEAGE_EVENTS = ("restarted", "adopted", "result")

LINEAGE_MAX = 1000
"""The most lineage events in a summary (guess)."""

Start = tuple[int, int]
"""A peer's index, and which of its random starts is meant, counting from 1."""


class LineageEvent(Struct, frozen=True, omit_defaults=True):
    """A peer restarted, adopted another peer's weights, or chose its result.

    event: `restarted`, `adopted` or `result`.
    how: `fresh`, `shrunken` or `perturbed`; empty if the weights were adopted unchanged.
    parents: peer indices, including the peer's own if its result mixes its weights with others.
    """

    at: Seconds
    peer: int
    event: str
    loss: float
    how: str = ""
    parents: tuple[int, ...] = ()


def silent(text: str) -> None:
    """Discard a progress message."""


class Scenario(Struct, frozen=True, kw_only=True):
    """What to simulate.

    for_s: virtual seconds; 0 runs until every live peer has finished.
    step_s: virtual seconds per optimiser step.
    alone: whether to also train each peer alone, as a baseline.
    checks: whether to check the invariants after each input.
    like: charge transfers as if the model had this many parameters; 0 for its true size.
    budget: each peer's bytes a day; 0 is unlimited, and None leaves the node's default.
    speeds: the peers' speeds as multiples of 1 / `step_s`, repeated if there are more peers.
    """

    manifest: Manifest
    peers: int
    faults: Faults = Faults()
    seed: int = 0
    for_s: Seconds = 60.0
    step_s: Seconds = 0.2
    introduce: bool = False
    alone: bool = True
    checks: bool = True
    like: int = 0
    budget: int | None = None
    speeds: tuple[float, ...] = ()


class SimSummary(Struct, frozen=True):
    """The result of a run. Times are virtual except `cpu_s`. Accuracy is the peers' mean on test data.

    alone_accuracy, alone_accuracy_best: for the peers that were trained alone.
    lineage: the first `LINEAGE_MAX` restarts and adoptions.
    is_personal: whether each peer's result is meant for, and tested on, data like its own part.
    balance: the mean class balance of the parts, from 0 to 1; None if the parts are alike.
    rounds: the local loss and the global loss and accuracy per round, if the strategy has a coordinator.
    """

    seed: int
    peers: int
    strategy: str
    virtual_s: float
    cpu_s: float
    trace_digest: str
    messages_per_peer: float
    bytes_per_peer: float
    informed_share: float
    finished_share: float
    loss: float
    best_loss: float
    accuracy: float | None = None
    accuracy_worst: float | None = None
    accuracy_best: float | None = None
    alone_accuracy: float | None = None
    alone_accuracy_best: float | None = None
    alone_loss: float | None = None
    is_personal: bool = False
    balance: float | None = None
    notes: dict[str, int] = {}
    rounds: tuple[dict[str, Any], ...] = ()
    lineage: tuple[LineageEvent, ...] = ()


def build(scenario: Scenario, learner: MakeLearner | None = None, rules: Rules | None = None) -> World:
    """Build a scenario's world. `learner` and `rules` replace the manifest's task and strategy."""
    contact = Contact(CERTIFICATE, ("simulated",)) if scenario.introduce else None
    first = node_setup(with_traits(scenario.manifest), peer_number(0), contact=contact, rules=rules)
    setups = [replace(first, me=peer_number(n), seed=own_seed(scenario, n)) for n in range(scenario.peers)]
    learner = learner or learners(scenario)
    return World(
        setups,
        scenario.faults,
        scenario.seed,
        learner,
        step_s=scenario.step_s,
        introduce=scenario.introduce,
        like=scenario.like,
        budget=scenario.budget,
        speeds=scenario.speeds,
    )


def learners(scenario: Scenario) -> MakeLearner:
    """Return a factory of learners for the scenario's task. Only a real task imports torch."""
    if scenario.manifest.task == TOY:
        return partial(toy_learner, scenario, blobs={})
    from p2ptrain.sim.torch_learner import TorchLearner

    return partial(TorchLearner, scenario.manifest)


def own_seed(scenario: Scenario, number: int) -> int:
    """Return the n-th peer's private seed."""
    return scenario.seed * 1_000_003 + number


def toy_learner(scenario: Scenario, number: int, blobs: ToyBlobs) -> ToyLearner:
    return ToyLearner(scenario.manifest.seed, own_seed(scenario, number), blobs)


def run(scenario: Scenario, progress: OnProgress = silent) -> SimSummary:
    """Run a scenario and summarise it.

    Raises:
        ManifestError: the strategy, the task or a setting is unknown.
        BrokenInvariantError: a node broke an invariant.
    """
    toy = scenario.manifest.task == TOY
    with gc_disabled() if toy else nullcontext():  # torch creates large cyclic garbage
        began = time.process_time()
        world = build(scenario)
        if scenario.checks:
            InvariantChecker(world)
        informed = run_to_end(world, scenario, progress)
        cpu_s = time.process_time() - began
        return summarise(world, scenario, informed, cpu_s, progress)


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable the garbage collector, which would scan millions of live objects for nothing."""
    collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if collecting:
            gc.enable()


def run_to_end(world: World, scenario: Scenario, progress: OnProgress = silent) -> float:
    """Run to the end. Return the fraction of peers that know the best report from `NEWS_AGE_S` ago."""

    def wait(most: Seconds, done: Callable[[], bool] = lambda: False) -> None:
        def observe() -> bool:
            progress(f"{scenario.peers} peers, {world.now:.0f} s of virtual time")
            return done()

        world.run_until(observe, most)

    if scenario.for_s:
        wait(max(FIRST_REPORTS_S, scenario.for_s - NEWS_AGE_S))
        known = best_known(world)
        wait(scenario.for_s)
    else:
        wait(time_limit(scenario), world.has_finished)
        if math.isfinite(scenario.faults.until_s):
            wait(max(world.now, scenario.faults.until_s + 1.0))
            wait(world.now + time_limit(scenario), world.has_finished)  # returning peers have steps left
        known = best_known(world)
        world.run(world.now + NEWS_AGE_S)
    return informed_share(world, known)


def time_limit(scenario: Scenario) -> Seconds:
    """Return the time limit for a run without a fixed length."""
    manifest, slowest = scenario.manifest, min(scenario.speeds, default=1.0)
    line = scenario.faults.upload
    ending_s = ENDING_TRANSFERS * 4 * scenario.like / line if line else 0.0
    return 40 * (manifest.steps or manifest.swarm_steps) * scenario.step_s / slowest + 600 + ending_s


def best_known(world: World) -> SignedReport | None:
    """Return the best of the honest peers' own current reports."""
    own = [host.node.reports.of(host.peer) for host in world.honest]
    offering = [entry.report for entry in own if entry is not None and entry.report.message.offer]
    return min(offering, key=rank, default=None)


def informed_share(world: World, known: SignedReport | None) -> float:
    """Return the fraction of live honest peers that are informed of this report."""
    living = world.honest
    return fmean(is_informed(host.node.reports, known) for host in living) if living and known else 0.0


def is_informed(ledger: ReportStore, known: SignedReport) -> bool:
    """Return whether the store has this report, a newer one by its author, or a better one."""
    best, entry = ledger.best(), ledger.of(known.sender)
    if best is not None and rank(best) <= rank(known):
        return True
    return entry is not None and (entry.report.boot, entry.report.sequence) >= (known.boot, known.sequence)


def summarise(
    world: World, scenario: Scenario, informed: float, cpu_s: float, progress: OnProgress = silent
) -> SimSummary:
    hosts = list(world.hosts.values())
    honest = [host for host in hosts if not host.lies]
    living = world.honest
    scores = [host.learner.score(tested_on(host.setup.settings)) for host in honest]
    accuracies = [accuracy for _, accuracy in scores if accuracy is not None]
    alone: list[tuple[float, float | None]] = []
    for host in honest[:ALONE_MAX] if scenario.alone else []:
        progress(
            f"training each peer alone as a baseline: {len(alone)} of {min(len(honest), ALONE_MAX)} done"
        )
        alone.append(alone_score(scenario, host))
    alone_accuracies = [accuracy for _, accuracy in alone if accuracy is not None]
    balances = [balance for host in hosts if (balance := getattr(host.learner, "balance", None)) is not None]
    best = best_known(world)
    notes = Counter[str]()
    for host in hosts:
        notes.update(host.note_counts)
    return SimSummary(
        seed=scenario.seed,
        peers=scenario.peers,
        strategy=scenario.manifest.strategy,
        virtual_s=world.now,
        cpu_s=cpu_s,
        trace_digest=world.trace_digest,
        messages_per_peer=fmean(host.messages_sent for host in hosts),
        bytes_per_peer=fmean(host.bytes_sent for host in hosts),
        informed_share=informed,
        finished_share=fmean(host.node.state is State.FINISHED for host in living) if living else 0.0,
        loss=fmean(loss for loss, _ in scores),
        best_loss=best.message.offer.loss if best and best.message.offer else math.nan,
        accuracy=fmean(accuracies) if accuracies else None,
        accuracy_worst=min(accuracies, default=None),
        accuracy_best=max(accuracies, default=None),
        alone_accuracy=fmean(alone_accuracies) if alone_accuracies else None,
        alone_accuracy_best=max(alone_accuracies, default=None),
        alone_loss=fmean(loss for loss, _ in alone) if alone else None,
        is_personal=tested_on(hosts[0].setup.settings) is Split.ALIKE,
        balance=fmean(balances) if balances else None,
        notes=dict(sorted(notes.items())),
        rounds=recorded_rounds(hosts),
        lineage=lineage(hosts)[:LINEAGE_MAX],
    )


def recorded_rounds(hosts: list[Host]) -> tuple[dict[str, Any], ...]:
    """Return the fields of the coordinators' `round` events in time order."""
    notes = [(when, host.number, note) for host in hosts for when, note in host.notes]
    rounds = [one for one in notes if one[2].event == "round"]
    return tuple(note.fields for _, _, note in sorted(rounds, key=lambda one: one[:2]))


def alone_score(scenario: Scenario, host: Host) -> tuple[float, float | None]:
    """Train a copy of the host alone, on the same data, and return its loss and accuracy.

    It takes as many steps as the host did, or the planned number if the host has not run yet.
    """
    manifest = scenario.manifest.alone()
    learner = learners(replace(scenario, manifest=manifest))(host.number)
    steps = host.learner.step or manifest.steps or manifest.swarm_steps
    steps = steps or int(scenario.for_s / scenario.step_s)
    return run_alone(host.setup, learner, steps).learner.score(tested_on(host.setup.settings))


def run_alone(setup: NodeSetup, learner: Learner, steps: int, watch: Observer | None = None) -> Host:
    """Run a single node until it has taken its steps."""
    setup = replace(setup, manifest=replace(setup.manifest, steps=steps, tokens=0))
    world = World([setup], Faults(), 0, lambda _: learner, step_s=1.0)
    host = world.hosts[setup.me]
    if watch is not None:
        world.observers.append(watch)
    world.run_until(lambda: host.alive and host.node.state is State.FINISHED, 100.0 * steps + 100.0)
    return host


# -- lineage ---------------------------------------------------------------------------------------


def lineage(hosts: Sequence[Host]) -> tuple[LineageEvent, ...]:
    """Collect the hosts' lineage events in time order."""
    numbers = {short(host.peer): host.number for host in hosts}
    found = [
        _lineage_event(at, host.number, note, numbers)
        for host in hosts
        for at, note in host.notes
        if note.event in LINEAGE_EVENTS
    ]
    return tuple(sorted(found, key=lambda step: (step.at, step.peer)))


def _lineage_event(at: Seconds, peer: int, note: Note, numbers: dict[str, int]) -> LineageEvent:
    fields = note.fields
    named = fields.get("from", ())
    parents = [numbers[name] for name in ((named,) if isinstance(named, str) else named) if name in numbers]
    own = [peer] if fields.get("with_own") else []
    return LineageEvent(at, peer, note.event, fields["loss"], fields.get("how", ""), (*own, *parents))


def starts_of_results(events: Iterable[LineageEvent], peers: Iterable[int]) -> dict[int, tuple[Start, ...]]:
    """Return the random starts that each peer's result descends from.

    Adopted weights are attributed to their author's latest start, though they may be from an earlier one.
    """
    counts = dict.fromkeys(peers, 1)
    roots = {peer: (peer, 1) for peer in counts}
    results = {}
    for step in events:
        if step.event == "result":  # choosing a result does not change what the peer offers
            results[step.peer] = step.parents
        elif step.parents:
            roots[step.peer] = roots[step.parents[0]]
        elif step.how == "fresh":
            counts[step.peer] += 1
            roots[step.peer] = (step.peer, counts[step.peer])
    return {
        peer: tuple(dict.fromkeys(roots[parent] for parent in results.get(peer) or (peer,))) for peer in roots
    }


def describe_lineage(events: Sequence[LineageEvent], peers: int) -> str:
    """Describe how many results descend from which starts."""
    of_results = starts_of_results(events, range(peers))
    count = peers + sum(step.how == "fresh" for step in events)
    shares = Counter(start for roots in of_results.values() for start in roots)
    listed = [f"peer {peer}'s {_ordinal(number)} in {n}" for (peer, number), n in shares.most_common(4)]
    more = f" and {len(shares) - 4} more" if len(shares) > 4 else ""
    return f"{peers} results come from {len(shares)} of {count} starts: {', '.join(listed)}{more}"


def _ordinal(number: int) -> str:
    return {1: "1st", 2: "2nd", 3: "3rd"}.get(number, f"{number}th")
