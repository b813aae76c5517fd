"""Conformance: the requirements that every strategy must meet, checked on small simulated swarms.

The tests run them on the built-in strategies, and `p2ptrain strategy check` runs them on any other.
"""

import math
import traceback
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from statistics import fmean
from types import TracebackType
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from p2ptrain.coordination.contract import Rules
from p2ptrain.membership.report_gossip import ReportGossipConfig
from p2ptrain.node.lifecycle import State
from p2ptrain.node.strategies import load
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import Checkpoint, Fetch, Send, Train
from p2ptrain.protocol.errors import Offence, P2PTrainError
from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.protocol.messages import Message, News
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.sim.faults import Faults, Poison, draw
from p2ptrain.sim.faulty_learners import DivergingLearner, FullDiskLearner, LossyLearner
from p2ptrain.sim.host import Host
from p2ptrain.sim.invariants import BrokenInvariantError, InvariantChecker
from p2ptrain.sim.scenario import Scenario, alone_score, build, run, time_limit
from p2ptrain.sim.toy import ToyBlobs, ToyLearner
from p2ptrain.sim.world import World

STEPS = 300

GAIN = 0.85
"""A swarm's loss must be below this fraction of the loss that its peers reach alone."""

LOSSY_MAX = 1.1
"""Compression may raise the loss by this factor."""

SEEDS = range(5)

DEATH_PEERS = 4
"""The swarm size for the check that kills each peer after each of its messages."""

DEATH_STEPS = 150
"""Three rounds of most strategies: a first, a middle and a last."""

LATE_MAX_S = 120.0
"""How much the loss of a peer may delay the finish: a few deadlines (guess)."""

MESSAGES_PER_S_MAX = 2 * ReportGossipConfig().rate_max / ReportGossipConfig().period_s
"""Gossip at its highest rate with a reply to each message. A strategy must fit in what gossip leaves."""

ALL = "all faults at once"

FAULT_PROFILES = {
    "calm": Faults(),
    "30 % loss": Faults(loss=0.3, until_s=100),
    "duplicated and reordered messages": Faults(duplicate=0.3, reorder=0.5),
    "a partition that heals": Faults(partition=0.5, partition_s=20, until_s=90),
    "30 % churn": Faults(churn=0.3, session_s=20, until_s=120),
    "slow peers": Faults(slow=0.3),
    "slow connections": Faults(upload=300.0, latency_s=0.3),
    "liars": Faults(liars=0.25),
    "clocks that jump": Faults(clock_jumps=0.002, until_s=100),
    ALL: Faults(
        loss=0.2,
        duplicate=0.1,
        reorder=0.2,
        partition=0.2,
        churn=0.2,
        slow=0.2,
        liars=0.2,
        clock_jumps=0.001,
        until_s=120,
    ),
}


class StrategyVariant(NamedTuple):
    """A strategy with non-default settings."""

    strategy: str
    settings: Settings


def scenario(
    strategy: str | StrategyVariant,
    *,
    peers: int = 8,
    steps: int = STEPS,
    seed: int = 1,
    faults: Faults | None = None,
    **options: Any,
) -> Scenario:
    """Describe a short run on the toy task that lasts until every peer has finished."""
    variant = StrategyVariant(strategy, {}) if isinstance(strategy, str) else strategy
    manifest = Manifest(
        name="t", task="toy", strategy=variant.strategy, strategy_config=variant.settings, steps=steps
    )
    return Scenario(
        manifest=manifest, peers=peers, faults=faults or Faults(), seed=seed, for_s=0, alone=False, **options
    )


class SimSwarm:
    """A world whose invariants are checked after every input.

    Slow peers recover when the failures stop, or most of a run would be a calm wait for them. In the profile
    "slow peers" they never do.
    """

    def __init__(
        self,
        described: Scenario,
        learner: Callable[[int], ToyLearner] | None = None,
        rules: Rules | None = None,
    ) -> None:
        self.world: World = build(described, learner, rules)
        self.hosts: list[Host] = list(self.world.hosts.values())
        self._limit_s: Seconds = time_limit(described)
        InvariantChecker(self.world)
        if described.faults.slow and math.isfinite(described.faults.until_s):
            self.world.after(described.faults.until_s, self._set_speed, described.step_s)

    def _set_speed(self, step_s: Seconds) -> None:
        for host in self.hosts:
            host.step_s = host.trainer.whole_step_s = step_s

    def die(self, host: Host, messages: int) -> None:
        """Crash a host for good as soon as it has sent this many messages."""
        world = self.world
        send = world.send

        def send_until_then(source: Host, target: PeerId, frame: Verified[Message] | bytes) -> None:
            if source is not host or host.messages_sent < messages:
                send(source, target, frame)

        def crash(one: Host, _: Seconds) -> None:
            if one is host and host.alive and host.messages_sent >= messages:
                host.crash()

        world.send = send_until_then  # type: ignore[method-assign]
        world.observers.append(crash)

    @property
    def honest(self) -> list[Host]:
        return self.world.honest

    def finish(self) -> bool:
        """Run until every live honest peer has finished. Return False on timeout."""
        return self.world.run_until(self.world.has_finished, self._limit_s)

    def has_finished(self) -> bool:
        return self.world.has_finished()

    def losses(self) -> list[float]:
        """Return the test losses of all honest peers, including crashed ones."""
        return [host.learner.score()[0] for host in self.hosts if not host.lies]

    def loss(self) -> float:
        return fmean(self.losses())


class NotMetError(P2PTrainError):
    """A strategy does not meet a requirement."""


class Requirement(NamedTuple):
    """A named check. It takes a strategy's name or a variant, and raises NotMetError on failure."""

    name: str
    try_: Callable[[str | StrategyVariant], None]


def require(holds: bool, message: str) -> None:
    if not holds:
        raise NotMetError(message)


class FailureReporter:
    """Converts a broken invariant or a strategy's exception into a one-line NotMetError."""

    def __enter__(self) -> None: ...

    def __exit__(self, _: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if isinstance(error, BrokenInvariantError):
            raise NotMetError(str(error)) from error
        if isinstance(error, Exception) and not isinstance(error, P2PTrainError):
            frame = traceback.extract_tb(trace)[-1]
            text = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
            raise NotMetError(f"{text} (line {frame.lineno} of {frame.filename})") from error


def examine(strategy: str) -> Iterator[tuple[str, str]]:
    """Yield each requirement's name and failure message, which is empty if the requirement is met.

    Raises:
        ManifestError: the strategy does not exist.
    """
    for requirement in (*_rule_requirements(load(strategy)), *REQUIREMENTS):
        try:
            with FailureReporter():
                requirement.try_(strategy)
        except NotMetError as error:
            yield requirement.name, error.message
        else:
            yield requirement.name, ""


def _rule_requirements(rules: Rules) -> list[Requirement]:
    if rules.name != "diloco":
        return []
    from p2ptrain.sim.rule_checks import RULE_CHECKS  # no other strategy needs numpy here

    def try_(check: Callable[[], str], _: object) -> None:
        require(not (fault := check()), fault)

    return [Requirement(name, partial(try_, check)) for name, check in RULE_CHECKS.items()]


# -- progress --------------------------------------------------------------------------------------


def solo_loss(strategy: str | StrategyVariant, seed: int) -> float:
    """Return the mean loss that the same peers reach alone in the same number of steps."""
    manifest = scenario(strategy).manifest
    return _solo_loss(load(manifest.strategy), manifest.encode(), seed)


@lru_cache(maxsize=64)
def _solo_loss(rules: Rules, manifest: bytes, seed: int) -> float:
    """Cached, since every fault profile needs it. `rules` distinguishes strategies that share a name."""
    described = scenario(rules.name, seed=seed)
    described = replace(described, manifest=msgspec.msgpack.decode(manifest, type=Manifest))
    return fmean(alone_score(described, host)[0] for host in SimSwarm(described).hosts)


def ended(swarm: SimSwarm, what: str = "") -> SimSwarm:
    """Run a swarm and require that it finishes."""
    where = f" ({what})" if what else ""
    require(swarm.finish(), f"after {swarm.world.now:.0f} s not every peer has ended with `Finish`{where}")
    return swarm


def accused(swarm: SimSwarm) -> int:
    """Count the accusations of bad weights or false claims made by honest peers."""
    notes = (note for host in swarm.honest for _, note in host.notes if note.event == "peer_charged")
    return sum(note.fields["offence"] in (Offence.FALSE_CLAIM, Offence.BAD_WEIGHTS) for note in notes)


def gains(strategy: str | StrategyVariant) -> None:
    """Compare mean losses after equal steps, over five seeds."""
    swarms = [ended(SimSwarm(scenario(strategy, seed=seed)), f"seed {seed}") for seed in SEEDS]
    require(not any(map(accused, swarms)), "an honest peer was accused")
    together = fmean(swarm.loss() for swarm in swarms)
    alone = fmean(solo_loss(strategy, seed) for seed in SEEDS)
    require(
        together < GAIN * alone, f"loss {together:.3f} together, {alone:.3f} alone: the gain is below 15 %"
    )


def survives(profile: str, strategy: str | StrategyVariant) -> None:
    """Require that all live peers finish, with a better mean loss than they reach alone."""
    seeds, faults = SEEDS if profile == ALL else SEEDS[1:3], FAULT_PROFILES[profile]  # ALL varies the most
    losses: list[float] = []
    for seed in seeds:
        swarm = ended(SimSwarm(scenario(strategy, seed=seed, faults=faults)), f"seed {seed}")
        losses += swarm.losses()
        require(bool(faults.liars) or not accused(swarm), f"an honest peer was accused (seed {seed})")
    together, alone = fmean(losses), fmean(solo_loss(strategy, seed) for seed in seeds)
    require(together < alone, f"loss {together:.3f} together, {alone:.3f} alone")


def compresses(strategy: str | StrategyVariant) -> None:
    """Compare `--codec auto` with exact values. Broken error feedback piles up what the codec drops."""

    def loss(codec: str, seed: int) -> float:
        kind = LossyLearner if codec == "auto" else ToyLearner
        described, blobs = scenario(strategy, peers=4, seed=seed), ToyBlobs()
        described = replace(described, manifest=replace(described.manifest, codec=codec))
        return ended(SimSwarm(described, lambda number: kind(seed, number, blobs))).loss()

    lossy, exact = (fmean(loss(codec, seed) for seed in SEEDS[:2]) for codec in ("auto", "f32"))
    require(lossy < LOSSY_MAX * exact, f"loss {lossy:.3f} with compression, {exact:.3f} without")


def works_with_few(strategy: str | StrategyVariant) -> None:
    for peers in (1, 2, 3, 5):
        swarm = ended(SimSwarm(scenario(strategy, peers=peers)), f"{peers} peers")
        steps = min(host.learner.step for host in swarm.hosts)
        require(steps >= STEPS, f"with {peers} peers, one took only {steps} of {STEPS} steps")


def keeps_to_the_plan(strategy: str | StrategyVariant) -> None:
    swarm = SimSwarm(scenario(strategy, faults=FAULT_PROFILES[ALL]))
    most = 0

    def observe(host: Host, _: Seconds) -> None:
        nonlocal most
        most = max(most, host.learner.step) if not host.lies else most

    swarm.world.observers.append(observe)
    ended(swarm)
    require(most == STEPS, f"the busiest peer took {most} steps, but {STEPS} were planned")


# -- bad weights -------------------------------------------------------------------------------------


def recovers(strategy: str | StrategyVariant) -> None:
    """Turn the weights of two of eight peers into NaN during training."""
    blobs: ToyBlobs = {}

    def learner(number: int) -> ToyLearner:
        return DivergingLearner(0, number, blobs, breaks_at=120 if number < 2 else 10**9)

    swarm = ended(SimSwarm(scenario(strategy), learner))
    require("diverged" in swarm.hosts[0].note_counts, 'a NaN loss was not reported with `Note("diverged")`')
    worst = max(swarm.losses(), key=lambda loss: loss if loss == loss else float("inf"))
    require(worst < 2.0, f"NaN weights on two peers left a peer with a loss of {worst:.3g}")


def survives_full_disk(strategy: str | StrategyVariant) -> None:
    for room in (0, 1, 5):
        blobs: ToyBlobs = {}

        def learner(number: int, room: int = room, blobs: ToyBlobs = blobs) -> ToyLearner:
            return FullDiskLearner(0, number, blobs, room if number == 0 else 10**9)

        ended(SimSwarm(scenario(strategy), learner), f"`Publish` fails after {room} times")


def distrusts(strategy: str | StrategyVariant) -> None:
    """Forbid fetching from distrusted peers, which could saturate every connection with bad weights."""
    swarm = SimSwarm(scenario(strategy, peers=12))
    for host in swarm.hosts[2::3]:
        host.lies, host.learner.poison = True, Poison.NAN

    def observe(host: Host, now: Seconds) -> None:
        for effect in host.effects:
            if isinstance(effect, Fetch) and not host.lies:
                trusted = host.node.trusts(effect.sources[0], now)
                require(trusted, f"peer {host.number} at {now:.1f} s: check `ctx.trusts` before `ctx.fetch`")

    swarm.world.observers.append(observe)
    ended(swarm)
    charged = sum(host.note_counts.get("peer_charged", 0) for host in swarm.honest)
    require(charged > 0, "four of twelve peers offered NaN, and no peer noticed")


# -- interruptions -----------------------------------------------------------------------------------


def pauses(strategy: str | StrategyVariant) -> None:
    swarm = SimSwarm(scenario(strategy))
    world, host = swarm.world, swarm.hosts[0]
    world.run(10.0)
    host.feed(inputs.Paused("a game runs"))
    world.run(10.1)
    paused_at = host.node.view(0.0).step
    world.run(100.0)
    require(host.node.view(0.0).step == paused_at, "a paused peer kept training")
    others = all(other.node.state is State.FINISHED for other in swarm.hosts[1:])
    require(others, "the other peers wait for ever for a paused peer")
    host.feed(inputs.Resumed())
    ended(swarm, "after a pause")
    require(host.node.view(0.0).step == STEPS, "a resumed peer did not take its remaining steps")


def resumes(strategy: str | StrategyVariant) -> None:
    swarm = SimSwarm(scenario(strategy))
    world, host = swarm.world, swarm.hosts[0]
    world.run(20.0)
    host.lose_trainer("out of memory", 3.0)
    ended(swarm, "after a trainer died")
    steps = host.node.view(0.0).step
    require(steps == STEPS, f"a peer whose trainer died finished after {steps} of {STEPS} steps")


def survives_deaths(strategy: str | StrategyVariant, reports_apart: int = 1) -> None:
    """Kill each peer after each of its messages. The others must finish in time and still gain.

    Most messages only gossip reports. Of those, one in `reports_apart` is followed by a death.
    """
    described = scenario(strategy, peers=DEATH_PEERS, steps=DEATH_STEPS)
    usual, sent = SimSwarm(described), list[list[Send]]([] for _ in range(DEATH_PEERS))
    usual.world.observers.append(
        lambda host, _: sent[host.number].extend(one for one in host.effects if type(one) is Send)
    )
    rules = ended(usual).hosts[0].setup.rules
    alone = fmean(alone_score(described, host)[0] for host in usual.hosts)
    losses: list[float] = []
    for number, sends in enumerate(sent):
        counts = [
            messages
            for messages, last in enumerate(sends[:-1], 1)
            if type(last.message) is not News or messages % reports_apart == 0
        ]
        losses += _losses_after_deaths(
            partial(SimSwarm, described, rules=rules), number, counts, usual.world.now
        )
    together = fmean(losses)
    require(together < alone, f"loss {together:.3f} for the survivors, {alone:.3f} alone")


def _losses_after_deaths(
    make: Callable[[], SimSwarm], number: int, counts: list[int], usual_s: Seconds
) -> list[float]:
    """Return the survivors' losses from one run for each count of messages after which a peer dies."""
    losses = []
    for messages in counts:
        swarm = make()
        swarm.die(swarm.hosts[number], messages)
        losses += _losses_in_time(swarm, usual_s, f"peer {number} died after {messages} messages")
    return losses


def _losses_in_time(swarm: SimSwarm, usual_s: Seconds, what: str) -> list[float]:
    late = ended(swarm, what).world.now - usual_s
    require(late < LATE_MAX_S, f"the swarm finished {late:.0f} s late ({what})")
    return [one.learner.score()[0] for one in swarm.honest]


# -- limits ------------------------------------------------------------------------------------------


def limits_messages(strategy: str | StrategyVariant) -> None:
    swarm = ended(SimSwarm(scenario(strategy, peers=16)))
    most = max(host.messages_sent / swarm.world.now for host in swarm.hosts)
    require(most <= MESSAGES_PER_S_MAX, f"{most:.1f} messages a second, more than {MESSAGES_PER_S_MAX:.1f}")


def limits_memory(strategy: str | StrategyVariant) -> None:
    """Require that the saved state with 64 peers leaves room for a much larger swarm."""
    swarm = SimSwarm(scenario(strategy, peers=64))

    def observe(host: Host, _: Seconds) -> None:
        for effect in host.effects:
            if type(effect) is Checkpoint:
                size = len(effect.memory)
                require(size <= limits.MEMORY_BYTES_MAX // 4, f"`memory()` is {size} bytes with 64 peers")

    swarm.world.observers.append(observe)
    swarm.world.run(50.0)


# -- the result --------------------------------------------------------------------------------------


def stays_finished(strategy: str | StrategyVariant) -> None:
    """Keep running after the finish, and restart a trainer, while the invariants are checked."""
    swarm = ended(SimSwarm(scenario(strategy, faults=FAULT_PROFILES["30 % loss"])))
    results = swarm.losses()
    swarm.hosts[0].lose_trainer("killed", 1.0)
    swarm.world.run(swarm.world.now + 120.0)
    require(swarm.losses() == results, "the result changed after `Finish`")
    trains = any(isinstance(effect, Train) for host in swarm.hosts for effect in host.effects)
    require(not trains, "training continued after `Finish`")


def is_deterministic(strategy: str | StrategyVariant) -> None:
    described = replace(scenario(strategy, peers=12, steps=150, seed=6, faults=draw(6)), for_s=90.0)
    same = run(described).trace_digest == run(described).trace_digest
    require(same, "two runs with the same seed differ: take all randomness from `ctx.rng`")


REQUIREMENTS = (
    Requirement("finishes with 1, 2, 3 and 5 peers", works_with_few),
    Requirement("learns more together than alone", gains),
    *(Requirement(f"survives {profile}", partial(survives, profile)) for profile in FAULT_PROFILES),
    Requirement("learns as much with compression", compresses),
    Requirement("takes exactly the planned steps", keeps_to_the_plan),
    Requirement("recovers from NaN without harming peers", recovers),
    Requirement("finishes with a full disk", survives_full_disk),
    Requirement("fetches nothing from distrusted peers", distrusts),
    Requirement("can be paused", pauses),
    Requirement("resumes after its trainer dies", resumes),
    Requirement("survives the death of any peer at any message", survives_deaths),
    Requirement("stays within its message budget", limits_messages),
    Requirement("keeps its saved state small", limits_memory),
    Requirement("changes nothing after finishing", stays_finished),
    Requirement("is deterministic for a given seed", is_deterministic),
)
