"""Takes one member's trainer through all that `diloco` asks of it, and prints its peaks of memory as JSON.

    python -m tests.hollow --python -m tests.hollow.member Qwen3-0.6B FOLDER

It is a process of its own, since RAM is counted for a whole one. A second run resumes from the first.
"""

import json
import sys
from functools import partial
from pathlib import Path

import torch

from lab.hollow import models
from p2ptrain.coordination.bookkeeping import copy_to
from p2ptrain.planning import continuing, rounds
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol import shared_effects as shared
from p2ptrain.protocol.effects import OptimizerState
from p2ptrain.protocol.spot_check import Claim, SpotCheck
from p2ptrain.protocol.types import OWN, SNAPSHOT
from p2ptrain.system.allocator import keep_freed_memory
from p2ptrain.trainer.diloco.weights import UNDO, SharedWeights
from p2ptrain.trainer.training.memory import peak_bytes
from p2ptrain.trainer.weights.blobs import FolderBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints

EXAMPLES = 6
FRAGMENTS = rounds.FRAGMENTS
SPANS = (0, shared.WHOLE // 2), (shared.WHOLE // 2, shared.WHOLE)


class Member:
    """Of a pair, whose slices are the largest. `peaks` has the GPU's and the RAM's after each part."""

    def __init__(self, shape, folder):
        self.engine = models.engine(
            shape,
            compiles=True,
            checkpoints=FolderCheckpoints(folder),
            blobs=FolderBlobs(folder / "blobs"),
            share=partial(SharedWeights.beside, folder / "blobs"),
            folder=folder,
            batch_size=EXAMPLES,
            new_tokens=0 if shape in models.SIZES else continuing.NEW_TOKENS,
        )
        self.peaks = {}

    def do(self, effect):
        outcome = self.engine.perform(effect)
        assert not isinstance(outcome, inputs.LearnFailed), outcome
        return outcome

    def train(self):
        models.step(self.engine)

    def exchange(self):
        """Untouched memory is not resident, so every fragment takes an outer step."""
        self.do(shared.OpenShared("", FRAGMENTS))
        for at in range(FRAGMENTS):
            means = ()
            if at < 2 or at >= FRAGMENTS - UNDO:
                self.pieces = self.do(shared.Encode("", at, SPANS)).pieces
                pair = ((EXAMPLES, self.pieces[0].blob),) * 2
                means = ((SPANS[0], self.do(shared.Aggregate("", at, SPANS[0], pair)).pieces[0].blob),)
            means = means or ((SPANS[0], self.pieces[0].blob),)
            self.do(shared.Apply("", at, means, 1.3, 0.6, shared.LocalChange.SENT, b""))

    def evaluate(self):
        self.do(copy_to("", SNAPSHOT, OWN))
        self.best = self.do(effects.Publish("", SNAPSHOT)).blob
        self.do(shared.ReadShared("", SNAPSHOT))
        self.do(effects.Evaluate("", (OWN, SNAPSHOT, self.best), examples_max=4))

    def check_a_stranger(self):
        claim = Claim("stranger", 0, EXAMPLES, tuple(one.blob for one in self.pieces), slot=1)
        slices = tuple((FRAGMENTS - 1, span) for span in SPANS)
        assert not self.do(SpotCheck("", 1, FRAGMENTS, slices, (claim,), controls=3)).is_waiting

    def save(self):
        self.do(effects.Checkpoint(b""))

    def roll_back(self):
        """To its best weights, to the first ones, and to a snapshot as a newcomer gets it."""
        self.do(effects.Adopt("", self.best, OptimizerState.RESET))
        self.train()
        self.do(effects.Fresh(1))
        self.train()
        parts = tuple(self.do(shared.WriteSnapshot("", at)).pieces[0].blob for at in range(FRAGMENTS))
        self.do(shared.ReadShared("", SNAPSHOT, parts[0], parts))
        self.do(shared.OpenShared("", FRAGMENTS, snapshot=parts[0], snapshot_parts=parts))
        self.train()

    def live(self):
        is_resumed = self.engine.step > 0
        way = str(models.settled(self.engine).tuner)
        self.engine.tuner = None  # a trial that fails fills the card
        failures = self.engine.trainer.accumulation.failures
        parts = self.train, self.exchange, self.evaluate, self.check_a_stranger, self.save, self.roll_back
        for part in parts[:1] if is_resumed else parts:
            torch.cuda.reset_peak_memory_stats()
            part()
            self.peaks[part.__name__] = torch.cuda.max_memory_allocated(), peak_bytes()
            print(part.__name__, *self.peaks[part.__name__], file=sys.stderr)  # noqa: T201
        assert self.engine.trainer.accumulation.failures == failures
        return {"way": way, "peaks": self.peaks, "step": self.engine.step}


if __name__ == "__main__":
    keep_freed_memory()  # as a daemon's trainer does
    print(json.dumps(Member(sys.argv[1], Path(sys.argv[2])).live()))  # noqa: T201
