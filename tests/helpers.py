"""Shared test helpers: numbered peers, signed messages, and a node that is driven by hand."""

import math
from collections.abc import Callable, Iterable
from functools import cache
from random import Random
from typing import Any

import pytest

from lab.sim.no_config import NoConfig
from p2ptrain.coordination.contract import Context, Event, Rules, Strategy
from p2ptrain.membership.directory import Members
from p2ptrain.membership.report_gossip import ReportGossipConfig
from p2ptrain.membership.report_store import SignedReport
from p2ptrain.node.ending.weight_evaluator import TAG as END_TAG
from p2ptrain.node.node import Node, NodeSetup
from p2ptrain.node.strategies import load, settings
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.protocol.messages import Contact, Message, News, Offer, Report
from p2ptrain.protocol.signed_envelope import MessageCodec, Opener, Sealer, Verified
from p2ptrain.protocol.types import BlobId, PeerId, Ref
from p2ptrain.sim.host import SWARM, SimSigner, SimVerifier

RELEASED_STRATEGIES = (
    "allreduce", "federated", "gossip", "layerwise", "parameter_server", "pipeline", "polytope", "restart",
)  # fmt: skip
"""For tests that go beyond what every strategy must do, so that a new one does not fail them."""

READY = inputs.TrainerReady(step=0, samples=0, parameters=8, blob_bytes=64)
TRAINED = inputs.Trained(50, 1600, 0.5, 1.0)
LOSS = ("own", (0.5,), (0.0,), (0.5,), (0.0,), 128)
"""The fields of an `Evaluated` for the local weights."""

NOW = inputs.TimerFired("strategy:now")


def peer(number: int) -> PeerId:
    """Return a peer id that sorts by its number."""
    return PeerId(number.to_bytes(32, "big"))


def blob(number: int) -> BlobId:
    return BlobId(Ref(f"{number:064x}"))


def offer(loss: float, number: int | None = None) -> Offer:
    """Return an offer with this loss."""
    return Offer(blob(round(abs(loss) * 1e6) if number is None else number), 64, loss)


codec = cache(MessageCodec)


class Author:
    """A peer with a simulated signing key."""

    def __init__(self, number: int, *, boot: int = 1, private: tuple[type[Message], ...] = ()) -> None:
        self.peer = peer(number)
        self._codec = codec(private)
        self._sealer = Sealer(SimSigner(self.peer), SWARM, self._codec, boot)

    def says(self, message: Message) -> Verified[Any]:
        """Sign a message."""
        return self._sealer.seal(message)

    def reports(self, loss: float, *, step: int = 0, finished: bool = False) -> SignedReport:
        """Sign a report that offers weights with this loss."""
        return self.says(Report(step, 32 * step, loss, None, offer(loss), finished))

    def news(
        self, *reports: SignedReport, held: tuple[bool, ...] = (), reply: bool = False, hops: int = 0
    ) -> inputs.Received:
        """Deliver reports as `News`."""
        carried = tuple(report.raw for report in reports)
        return self.sends(News(carried, held or (True,) * len(carried), reply, hops))

    def sends(self, message: Message) -> inputs.Received:
        """Deliver a message through signature verification."""
        opened = Opener(SimVerifier(), SWARM, self._codec).receive(self.says(message).raw, self.peer)
        assert opened is not None
        return inputs.Received(self.peer, opened)

    def contact(self, *addresses: str, name: str = "", trains: bool = True) -> Verified[Any]:
        """Sign a contact."""
        return self.says(Contact(b"member", addresses, name, trains=trains))


Answer = Callable[[Context, Event], list[Effect]]


class Scripted:
    """A strategy that follows a script and records its events."""

    def __init__(
        self, start: Iterable[Effect] = (), answer: Answer | None = None, keeps: bytes = b""
    ) -> None:
        self.seen: list[Event] = []
        self.resumed_from: bytes | None = None
        self._start = list(start)
        self._answer = answer
        self._keeps = keeps

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        self.resumed_from = ready.memory
        return self._start

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        self.seen.append(event)
        return self._answer(ctx, event) if self._answer else []

    def memory(self) -> bytes:
        return self._keeps

    def activity(self) -> str:
        return "as written"


class Table:
    """A node with a scripted strategy and a manual clock."""

    def __init__(
        self,
        *strategies: Strategy,
        me: int = 1,
        others: Iterable[int] = (2, 3),
        spread: ReportGossipConfig | None = None,
        contact: Contact | None = None,
        steps: int = 0,
        target: float | None = None,
        strategy: str = "",
        messages: tuple[type[Message], ...] = (),
        config: Settings | None = None,
        skew: float = 0.0,
    ) -> None:
        waiting = list(strategies or [Scripted()])
        manifest = Manifest(
            name="t",
            task="toy",
            strategy=strategy or "scripted",
            strategy_config=config or {},
            steps=steps,
            target_loss=target,
            skew=skew,
        )
        scripted = Rules(
            "scripted", NoConfig, messages, lambda _: waiting.pop(0) if len(waiting) > 1 else waiting[0]
        )
        rules = load(strategy) if strategy else scripted
        setup = NodeSetup(
            me=peer(me),
            manifest=manifest,
            rules=rules,
            settings=settings(rules, manifest),
            seed=7,
            contact=contact,
            spread=spread or ReportGossipConfig(),
        )
        self.now = 0.0
        self.node = Node(setup, Members(map(peer, others)))
        self._signer = Author(me, private=rules.messages)

    def feed(self, *events: Input, at: float | None = None) -> list[Effect]:
        """Feed inputs and return all effects."""
        self.now = self.now if at is None else at
        return [effect for event in events for effect in self.node.handle(self.now, event)]

    def settle(self, loss: float) -> list[Effect]:
        """Play the trainer at the end of the run, and wait for the others in vain. Return all effects."""
        written = inputs.Published(END_TAG, blob(99), 64)
        effects = self.feed(written, inputs.Evaluated(END_TAG, (loss,), (0.0,), (math.nan,), (0.0,), 9))
        for _ in range(3):
            effects += self.feed(inputs.TimerFired(END_TAG), at=self.now + 100)
        return effects

    def signed(self, message: Message) -> inputs.Signed:
        """Sign for the node, as its driver does."""
        return inputs.Signed(self._signer.says(message))


def only(kind: type, effects: Iterable[Effect]) -> list[Any]:
    """Keep the effects of one kind."""
    return [effect for effect in effects if isinstance(effect, kind)]


def notes(effects: Iterable[Effect]) -> list[str]:
    """Return the event names of the notes."""
    return [effect.event for effect in effects if type(effect).__name__ == "Note"]


def rng(seed: int = 0) -> Random:
    """Return a seeded generator."""
    return Random(seed)


def first_of(cases, count):
    """Return test parameters. All but the first `count` run only with `pytest -m thorough`."""
    rows = [case if isinstance(case, tuple) else (case,) for case in cases]
    return [
        pytest.param(*row, marks=pytest.mark.thorough if at >= count else ()) for at, row in enumerate(rows)
    ]
