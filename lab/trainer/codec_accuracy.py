"""Trains peers that exchange deltas under a codec with error feedback."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from p2ptrain.protocol.effects import Combine, Drop, Effect, Evaluate, Publish, Split, Train
from p2ptrain.protocol.inputs import Combined, Evaluated, Published
from p2ptrain.protocol.types import OWN, BlobId, Ref, Slot
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.weights.blobs import MemoryBlobs

COMMON, SUM, RESIDUAL = Slot(Ref("common")), Slot(Ref("sum")), Slot(Ref("residual"))


@dataclass(frozen=True)
class Plan:
    """An experiment. feedback: `own` or `beside`. decay: the residual's factor for `beside`."""

    task: str = "fashion"
    peers: int = 4
    steps: int = 1500
    local_steps: int = 2
    skew: float = 0.0
    feedback: str = "own"
    decay: float = 0.95
    settings: tuple[tuple[str, Any], ...] = ()


@dataclass(frozen=True)
class Result:
    """The test accuracy of the shared weights, and the bytes that one peer published."""

    codec: str
    seed: int
    accuracy: float
    sent_bytes: int


class Peer:
    def __init__(self, plan: Plan, seed: int, slot: int) -> None:
        self.blobs = MemoryBlobs()
        self.sent_bytes = 0
        self._beside = plan.feedback == "beside"
        self._decay = plan.decay
        self._engine = Engine(
            Setup(
                task=plan.task,
                task_config=dict(plan.settings),
                seed=seed,
                peer_seed=slot,
                slot=slot,
                parts=plan.peers,
                skew=plan.skew,
                steps=plan.steps,
                device="cpu",
                threads=1,
            ),
            self.blobs,
        )
        self._base = self._perform(Publish("base"), Published).blob
        self._feedback: tuple[tuple[float, Ref], ...] = ()

    def work(self, steps: int, codec: str) -> BlobId:
        """Train, then publish the encoded delta."""
        self._engine.perform(Train(steps))
        self._combine(SUM, (1.0, OWN), *self._feedback)
        published = self._perform(Publish("delta", SUM, self._base, codec), Published)
        self._combine(RESIDUAL, (1.0, SUM), (-1.0, published.blob))
        self._feedback = ((self._decay, RESIDUAL),) if self._beside else ()
        self.sent_bytes += published.size_bytes
        return published.blob

    def gather(self, deltas: Sequence[BlobId]) -> None:
        """Move the shared weights by the mean delta and continue from them."""
        for blob in deltas:
            self._engine.accept(blob)
        self._combine(COMMON, *((1 / len(deltas), blob) for blob in deltas))
        for blob in (*deltas, self._base):
            self._engine.perform(Drop(blob))
        self._base = self._perform(Publish("base", COMMON), Published).blob
        self._combine(OWN, (1.0, COMMON), *(() if self._beside else ((1.0, RESIDUAL),)))

    def accuracy(self) -> float:
        return self._perform(Evaluate("test", (COMMON,), Split.TEST), Evaluated).accuracies[0]

    def _combine(self, out: Slot, *terms: tuple[float, Ref]) -> None:
        self._perform(Combine("combine", out, terms), Combined)

    def _perform[T](self, effect: Effect, kind: type[T]) -> T:
        reply = self._engine.perform(effect)  # type: ignore[arg-type]
        assert isinstance(reply, kind), reply
        return reply


def train(plan: Plan, codec: str, seed: int) -> Result:
    peers = [Peer(plan, seed, slot) for slot in range(plan.peers)]
    for _ in range(plan.steps // plan.local_steps):
        deltas = [peer.work(plan.local_steps, codec) for peer in peers]
        for peer in peers:
            for blob, author in zip(deltas, peers, strict=True):
                peer.blobs.share_from(blob, author.blobs)
        for peer in peers:
            peer.gather(deltas)
    return Result(codec, seed, peers[0].accuracy(), peers[0].sent_bytes)
