import math
from collections.abc import Callable
from statistics import fmean
from typing import Any, NamedTuple

from p2ptrain.protocol.effects import Adopt, Combine, Effect, Fresh, Publish, Stage, Train
from p2ptrain.protocol.inputs import Input, LearnFailed
from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import OWN, PeerId, Seconds
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.invariants import Checks
from p2ptrain.sim.scenario import Scenario, build, patience
from p2ptrain.sim.toy import ToyBlobs, ToyLearner, Vector
from p2ptrain.sim.world import World
from p2ptrain.strategy.contract import Rules

STEPS = 300


class Variant(NamedTuple):
    """A strategy with non-default settings."""

    strategy: str
    settings: Settings


def scenario(
    strategy: str | Variant,
    *,
    peers: int = 8,
    steps: int = STEPS,
    seed: int = 1,
    faults: Faults | None = None,
    **options: Any,
) -> Scenario:
    """Describe a short run on the toy task that lasts until every peer has finished."""
    tried = Variant(strategy, {}) if isinstance(strategy, str) else strategy
    manifest = Manifest(
        name="t", task="toy", strategy=tried.strategy, strategy_config=tried.settings, steps=steps
    )
    return Scenario(
        manifest=manifest, peers=peers, faults=faults or Faults(), seed=seed, for_s=0, alone=False, **options
    )


class Swarm:
    """A world whose invariants are checked after every input."""

    def __init__(
        self,
        described: Scenario,
        learner: Callable[[int], ToyLearner] | None = None,
        rules: Rules | None = None,
    ) -> None:
        self.world: World = build(described, learner, rules)
        self.hosts: list[Host] = list(self.world.hosts.values())
        self._limit_s: Seconds = patience(described)
        Checks(self.world)

    def die(self, host: Host, messages: int) -> None:
        """Crash a host for good as soon as it has sent this many messages."""
        world = self.world
        send = world.send

        def send_until_then(source: Host, target: PeerId, frame: Verified[Message] | bytes) -> None:
            if source is not host or host.messages_sent < messages:
                send(source, target, frame)

        def end(one: Host, _: Seconds) -> None:
            if one is host and host.alive and host.messages_sent >= messages:
                host.crash()

        world.send = send_until_then  # type: ignore[method-assign]
        world.observers.append(end)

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


def changes_weights(effect: Effect) -> bool:
    """Return whether an effect changes the local weights."""
    if isinstance(effect, Combine):
        return effect.out == OWN
    return isinstance(effect, Train | Stage | Fresh | Adopt)


class DivergingLearner(ToyLearner):
    """A learner whose training diverges once, at a given step."""

    def __init__(self, seed: int, own_seed: int, blobs: ToyBlobs, breaks_at: int) -> None:
        super().__init__(seed, own_seed, blobs)
        self._breaks_at = breaks_at

    def perform(self, effect: Effect) -> Input | None:
        before = self._step
        answer = super().perform(effect)
        if before < self._breaks_at <= self._step:
            self._own: Vector = (math.nan,) * len(self._own)
        return answer


class FullDiskLearner(ToyLearner):
    """A learner whose disk is full after it has published `room` blobs."""

    def __init__(self, seed: int, own_seed: int, blobs: ToyBlobs, room: int) -> None:
        super().__init__(seed, own_seed, blobs)
        self._room = room

    def perform(self, effect: Effect) -> Input | None:
        if isinstance(effect, Publish):
            self._room -= 1
            if self._room < 0:
                return LearnFailed(effect.tag, "no space left on device")
        return super().perform(effect)
