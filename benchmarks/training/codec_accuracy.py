"""Measure the accuracy and traffic of codecs with error feedback.

python -m benchmarks.training.codec_accuracy

Each peer trains on its part and publishes its delta from the shared weights, which move by the mean delta.
The codec's residual either stays in the local weights (`own`) or is kept separately and added, decayed, to
the next delta (`beside`, as in SparseLoCo). Only the effects available to strategies are used.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from statistics import mean
from typing import Any

import torch

from benchmarks.store import store
from p2ptrain.protocol.effects import Combine, Drop, Effect, Evaluate, Publish, Split, Train
from p2ptrain.protocol.inputs import Combined, Evaluated, Published
from p2ptrain.protocol.types import OWN, BlobId, Ref, Slot
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.codecs import CODECS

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


def report(plan: Plan, codecs: Sequence[str], seeds: Sequence[int]) -> list[Result]:
    """Train with each codec and seed."""
    sys.stdout.write(f"{plan}\n")
    results: list[Result] = []
    for codec in codecs:
        same = [train(plan, codec, seed) for seed in seeds]
        results += same
        accuracy = mean(result.accuracy for result in same)
        first = [result for result in results if result.codec == codecs[0]]
        behind = accuracy - mean(result.accuracy for result in first)
        fewer = first[0].sent_bytes / same[0].sent_bytes
        each = [result.accuracy for result in same]
        store({"codec": codec, "accuracies": each, "above_the_first": behind, "times_fewer_bytes": fewer})
    return results


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.training.codec_accuracy", description=__doc__)
    parser.add_argument("--task", default="fashion")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--codecs", nargs="+", choices=list(CODECS), default=["f32", "topk"])
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--steps", type=int, default=1500, help="steps per peer")
    parser.add_argument("--local-steps", type=int, default=2, help="between two exchanges")
    parser.add_argument("--skew", type=float, default=0.0, help="Dirichlet; 0: parts are alike")
    parser.add_argument("--feedback", choices=["own", "beside"], default="own")
    parser.add_argument("--decay", type=float, default=0.95, help="decay of the residual for `beside`")
    parser.add_argument("--set", nargs="+", default=[], metavar="NAME=NUMBER", help="settings of the task")
    parser.add_argument("--json", metavar="FILE")
    args = parser.parse_args()
    torch.set_num_threads(1)
    pairs = (setting.partition("=") for setting in args.set)
    settings = tuple((name, json.loads(value)) for name, _, value in pairs)
    plan = Plan(
        args.task,
        args.peers,
        args.steps,
        args.local_steps,
        args.skew,
        args.feedback,
        args.decay,
        settings,
    )
    seeds = range(args.first_seed, args.first_seed + args.seeds)
    results = report(plan, args.codecs, seeds)
    if args.json:
        with open(args.json, "w", encoding="utf-8") as file:
            json.dump({"plan": asdict(plan), "results": [asdict(one) for one in results]}, file, indent=2)
    return 0


if __name__ == "__main__":
    sys.exit(main())
