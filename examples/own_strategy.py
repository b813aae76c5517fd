"""A custom strategy: after each round, average with a random peer if that lowers the validation loss.

Peers' weights are a round old, so it rarely averages while the loss falls fast. `gossip` swaps fresh ones.
Simulate it with `cd examples; p2ptrain simulate toy --strategy own_strategy:Strategy --peers 16`.
Test it under faults with `p2ptrain strategy check own_strategy:Strategy`.
"""

import math

from msgspec import Struct

from p2ptrain.coordination import progress
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Adopt, Combine, Evaluate, Finish, Note
from p2ptrain.protocol.inputs import Adopted, Evaluated, Fetched, FetchFailed, LearnFailed, Published, Trained
from p2ptrain.protocol.types import OWN, Slot

MESSAGES = ()  # gossiped reports are all it needs


class Config(Struct, frozen=True, forbid_unknown_fields=True):
    """Settings shared by the swarm.

    round_steps: optimiser steps between exchanges.
    """

    round_steps: int = 20


class Strategy:
    def __init__(self, config):
        self.config, self.own, self.theirs = config, Progress(), None

    def start(self, ctx, ready):
        self.own.resume(ctx, ready)
        return [Evaluate("own", (OWN,))]

    def memory(self):
        return self.own.memory()

    def activity(self):
        return "evaluating a peer's weights" if self.theirs else "training"

    def handle(self, ctx, event):
        match event:
            case Trained() | Adopted(tag="back" | "fresh"):  # the replies to `train` and `recover`
                if isinstance(event, Trained):
                    self.own.update(event)
                return [Evaluate("own", (OWN,))]
            case Evaluated(tag="own") if self.own.measure(event):
                return self.own.keep.propose(self.own.loss) or self.announce(ctx)
            case Evaluated(tag="own"):  # roll back to the last good weights
                return self.own.recover(ctx)
            case Published(tag=progress.TAG) | LearnFailed(tag=progress.TAG):  # fails on a full disk
                self.own.keep.on_written(event)
                return self.announce(ctx)
            case Fetched(blob=blob) if self.theirs == blob:
                return [Combine("mix", Slot("mix"), ((0.5, OWN), (0.5, blob))), Evaluate("mix", (OWN, "mix"))]
            case Evaluated(tag="mix", losses=(mine, mixed)):
                better = [Adopt("mixed", "mix"), Note("averaged")] if mixed < mine else []
                return [*better, *self.train(ctx)]
            case FetchFailed() | LearnFailed(tag="mix") if self.theirs:
                return self.train(ctx)
        return []

    def announce(self, ctx):
        if self.own.is_done(ctx):
            return [*self.own.report(), Finish("all steps done")]
        known = [one for one in ctx.reports.ranked(ctx.now, math.inf, ctx.me) if ctx.trusts(one[0].sender)]
        if not known:
            return [*self.own.report(), *self.train(ctx)]
        report, offer = ctx.rng.choice(known)
        self.theirs = offer.blob
        return [*self.own.report(), ctx.fetch(report.sender, offer)]

    def train(self, ctx):
        self.theirs = None
        return [self.own.train(ctx, self.config.round_steps)]
