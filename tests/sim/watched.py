"""Wraps a node, and checks what it does with each input."""

import math

from msgspec.structs import replace

from p2ptrain.coordination.contract import Rules, Strategy
from p2ptrain.membership.directory import Members
from p2ptrain.node.lifecycle import State
from p2ptrain.node.node import Node, NodeSetup
from p2ptrain.node.strategies import load, settings
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import (
    Adopt,
    Combine,
    Drop,
    Effect,
    Evaluate,
    Fetch,
    Fresh,
    Halt,
    Send,
    SetTimer,
    Sign,
    Stage,
    Train,
)
from p2ptrain.protocol.inputs import Input, Published, Trained, TrainerLost, TrainerReady
from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.protocol.types import OWN, is_blob
from tests.chaos import ME, Chaos
from tests.helpers import codec, peer

SENDS_MAX = 32
"""Enough for a reply, a few forwards, or introductions to all members."""


class Watched:
    """A node whose effects are checked."""

    def __init__(self, strategy: str, seed: int, *, wild: bool, config: Settings | None = None) -> None:
        rules = load(strategy)
        self._config = config or {}
        self.chaos = Chaos(rules, seed, wild=wild)
        self._wild = wild
        self._built: list[Strategy] = []

        def build(config: object) -> Strategy:
            self._built.append(rules.build(config))
            return self._built[-1]

        self.node = self._node(replace(rules, build=build), seed)
        self.trainer_runs = False
        self.step = 0
        self.finished = False
        self._trains = False
        self._measured: dict[str, None] = {}
        self._own: dict[str, None] = {}
        self._held: set[str] = set()
        self._fetching: set[str] = set()
        self._codec = codec(rules.messages)

    def _node(self, rules: Rules, seed: int) -> Node:
        manifest = Manifest(
            name="t",
            task="toy",
            strategy=rules.name,
            strategy_config=self._config,
            steps=300,
            target_loss=1e-9,
        )
        setup = NodeSetup(
            me=peer(ME),
            manifest=manifest,
            rules=rules,
            settings=settings(rules, manifest),
            seed=seed,
        )
        return Node(setup, Members(map(peer, range(2, 18))))

    def run(self, count: int) -> None:
        self.feed(inputs.Started())
        for _ in range(count):
            self.feed(self._next())
        self._check_bounds()

    def _next(self) -> Input:
        """Draw an input, restarting a dead trainer now and then."""
        if not self.trainer_runs and self.chaos.rng.random() < 0.3:
            return TrainerReady(self.step, self.step, 8, 64, self._memory())
        return self.chaos.draw()

    def _memory(self) -> bytes:
        strategy = self.chaos.rules.build(self.node.setup.settings)
        return strategy.memory() if self.chaos.rng.random() < 0.5 else b""

    def feed(self, event: Input) -> None:
        if isinstance(event, TrainerReady | TrainerLost):
            self.trainer_runs = isinstance(event, TrainerReady)
            self.chaos.forget_trainer()
        if isinstance(event, Published):
            self._own[event.blob] = None
            self._held.add(event.blob)
        if isinstance(event, inputs.Fetched | inputs.FetchFailed) and event.blob in self._fetching:
            self._fetching.remove(event.blob)
            if isinstance(event, inputs.Fetched):
                self._held.add(event.blob)
        if isinstance(event, Trained | TrainerLost):
            self._trains = False
        effects = self.node.handle(self.chaos.now, event)
        self.chaos.after(effects)
        assert sum(isinstance(effect, Send) for effect in effects) <= SENDS_MAX
        for effect in effects:
            self._check(effect)
        self.finished = self.finished or self.node.state is State.FINISHED
        if self.chaos.rng.random() < 0.005:
            self._check_bounds()

    def _check(self, effect: Effect) -> None:
        match effect:
            case Send(to=to, message=message):
                assert to != peer(ME)
                assert self._codec.decode(*self._codec.encode(message)) == message
            case Sign(statement=statement):
                kind, data = self._codec.encode(statement)
                assert self._codec.decode(kind, data) == statement, "peers must accept our statements"
            case SetTimer(after_s=after_s):
                assert 0 <= after_s < math.inf
            case Fetch(sources=sources, timeout_s=timeout_s):
                self._fetching.add(effect.blob)
                assert sources
                assert peer(ME) not in sources
                assert 0 < timeout_s < math.inf
            case Drop():
                self._held.remove(effect.blob)
            case Evaluate(refs=refs):
                self._measured.update(dict.fromkeys(refs))
            case Adopt(ref=ref) if is_blob(ref) and not self._wild:
                assert ref in self._measured or ref in self._own, "adopts unevaluated weights"
            case _:
                pass
        if self.finished and isinstance(effect, Train | Stage | Fresh | Adopt | Combine):
            assert isinstance(effect, Combine), "after the end nothing changes the result"
            assert effect.out != OWN, "after the end nothing changes the result"
        if isinstance(effect, Train):
            assert self.node.state is State.TRAINING
            assert effect.steps > 0
            self._trains = True
        if isinstance(effect, Halt):
            assert self._trains or self.node.state is not State.TRAINING, "halts while not training"

    def _check_bounds(self) -> None:
        node = self.node
        assert len(list(node.reports.entries())) <= limits.REPORTS_MAX
        assert len(self._held) <= limits.HELD_BLOBS_MAX + 1
        assert len(self._fetching) <= limits.FETCHES_MAX
        if self._built:
            assert len(self._built[-1].memory()) <= limits.MEMORY_BYTES_MAX
        assert node.view(self.chaos.now).state == node.state
