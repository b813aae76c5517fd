"""Distributed Nelder-Mead polytope: chains carry a mean of weights and a list of losses from peer to peer.

A peer whose loss is worse than those in the chain searches the line from its weights through the mean for a
better point, using its own validation data:

    w(t) = own + t (mean - own)     t = 2 reflects, 3 expands, 1.5 and 0.5 contract, 1 is the mean itself

It adopts a better point, adds its weights to the mean, mean <- mean + (w - mean) / n, and forwards the chain.
A chain ends after a fixed number of hops, and a peer that sees none for a while starts one. The evaluation is
essential: without it, reflection leaves 8 peers at 0.19 accuracy on 10,000 MNIST digits, where each alone
reaches 0.88 (measured).

Source: Nelder and Mead 1965.
"""

import math
from enum import StrEnum
from functools import partial
from random import Random
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.coordination import progress
from p2ptrain.coordination.base_strategy import RESULT_CHOSEN, STEPS_DONE, BaseStrategy
from p2ptrain.coordination.bookkeeping import RequestTags, copy_to, finite_or_inf, remember
from p2ptrain.coordination.claims import TOLERANCE
from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.coordination.deadlines import FailureDetector
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.coordination.setting_types import NonNegative, Positive, PositiveInt
from p2ptrain.membership import report_gossip
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import (
    Adopt,
    Combine,
    Effect,
    Evaluate,
    Fresh,
    Note,
    OptimizerState,
    Publish,
    Send,
)
from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Number, Offer, PeerName
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ref, Seconds, Slot, peer_text, short

STANDARD_ERRORS = 0.5
"""A point must be better by this many standard errors of the difference (guess)."""

BASE = Slot(Ref("base"))

MET_MAX = 32
"""The most recent losses that a chain carries (guess)."""

SEEN_MAX = 256
"""Recent chains that a node recognises (guess)."""

COUNT_MAX = 1000

NEWEST = 0.5
"""With `line`, the latest weights have at least this share in the mean."""

SILENCE = 3.0
"""A peer starts a chain after seeing none for this many typical intervals."""


class LineSearch(StrEnum):
    """The order in which points on the line are tried."""

    SIMPLEX = "simplex"
    """Reflection first, as in Nelder-Mead. Keeps peers with different starting points apart."""
    LINE = "line"
    """The best of four points. Suits weights with a common start, or that were averaged before."""


class LinePoints(Struct):
    """The points evaluated so far on the line local + t (mean - local).

    gain: the smallest drop in loss that counts.
    losses: by t, including 0 and 1.
    errors: the standard error of each loss's difference from t = 0; NaN if unknown.
    """

    ladder: LineSearch
    gain: float
    losses: dict[float, float] = {}
    errors: dict[float, float] = {}

    def is_better(self, t: float) -> bool:
        """Return whether a point is significantly better than the local weights."""
        error = self.errors.get(t, math.nan)
        needed = max(self.gain, STANDARD_ERRORS * error) if math.isfinite(error) else self.gain
        return self.losses.get(t, math.inf) < self.losses[0.0] - needed

    def next(self, lowest: float) -> tuple[float, ...]:
        """Return the values of t to evaluate next, if any. `lowest` is the best loss along the chain."""
        if self.ladder is LineSearch.LINE:
            return () if 2.0 in self.losses else (0.5, 1.5, 2.0)
        if 2.0 not in self.losses:
            return (2.0,)
        if len(self.losses) > 3:
            return ()
        if self.is_better(2.0):
            return (3.0,) if self.losses[2.0] < lowest else ()
        return (1.5, 0.5)

    def best(self) -> float:
        """Return the t to move to; 0 means stay."""
        if self.ladder is LineSearch.LINE:
            order = [min(self.losses, key=lambda t: (self.losses[t], t))]
        else:
            far = self.losses.get(3.0, math.inf) < self.losses.get(2.0, math.inf)
            order = [3.0 if far else 2.0, 1.5, 0.5]
        return next(filter(self.is_better, order), 0.0)


def slot_at(t: float) -> Slot:
    return Slot(Ref(f"at-{t:g}"))


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults were measured on small models unless noted.

    ladder: the line search: `line` for a common start, `simplex` if each peer starts elsewhere.
    round_steps: optimiser steps between two chain visits.
    hops: the length of a chain; 0 means the number of members, at most 16, or 4 with `simplex`.
    examples: validation examples for comparing points.
    broken: a chain ends if its mean's loss exceeds this multiple of the local loss, plus one.
    gain: a move must lower the loss by this much, and by half a standard error of the difference.
    held: the most chains queued at a peer; older ones are dropped.
    lr_spread: peers draw their learning rate factor from exp(U(-lr_spread, lr_spread)).
    report_s, settle_s: as in `gossip` and `restart`.
    """

    ladder: LineSearch = LineSearch.LINE
    round_steps: PositiveInt = 50
    hops: Annotated[int, Meta(ge=0, le=1000)] = 0
    examples: PositiveInt = 128
    broken: Positive = 3.0
    gain: Positive = 1e-4
    held: Annotated[int, Meta(ge=1, le=16)] = 2
    lr_spread: Annotated[float, Meta(ge=0.0, le=10.0)] = 0.0
    report_s: Positive = 2.0
    settle_s: NonNegative = 20.0


class Met(Struct, frozen=True, array_like=True):
    """A peer that the chain visited, and its loss."""

    peer: PeerName
    loss: Number


class Chain(Message, frozen=True):
    """A running mean of weights that passes from peer to peer.

    origin, number: the peer that started the chain, and its id there.
    hop: the number of times it was forwarded.
    count: the number of weights in the mean.
    mean, size_bytes: the mean, to be downloaded from the sender.
    met: the most recently visited peers, oldest first.
    """

    origin: PeerName
    number: Natural
    hop: Natural
    count: Annotated[int, Meta(ge=1, le=COUNT_MAX)]
    mean: BlobName
    size_bytes: BlobBytes
    met: Annotated[tuple[Met, ...], Meta(max_length=MET_MAX)] = ()


MESSAGES: tuple[type[Message], ...] = (Chain,)


class Phase(StrEnum):
    RUN = "training and forwarding chains"
    SETTLE = "local steps done, waiting for peers"
    DONE = "done"


PHASES: dict[tuple[Phase, str], Phase] = {
    (Phase.RUN, STEPS_DONE): Phase.SETTLE,
    (Phase.SETTLE, RESULT_CHOSEN): Phase.DONE,
}


class Visit(Struct):
    """A chain at this node.

    line: runs from the local weights, t = 0, through the mean, t = 1.
    taken: the t that this node moved to; 0 if it stayed.
    """

    chain: Chain
    sender: PeerId
    line: LinePoints
    asked: tuple[float, ...] = ()
    taken: float = 0.0

    @property
    def offer(self) -> Offer:
        return Offer(self.chain.mean, self.chain.size_bytes, 0.0)

    def awaits(self, blob: BlobId) -> bool:
        return self.chain.mean == blob and not self.asked

    def at(self, t: float) -> Ref:
        """Return the weights at a point of the line."""
        return {0.0: BASE, 1.0: self.chain.mean}.get(t, slot_at(t))


class Strategy(BaseStrategy[Phase]):
    """One peer of the polytope."""

    def __init__(self, config: Config) -> None:
        super().__init__(PHASES, Phase.RUN, config.settle_s, TOLERANCE)
        simplex = config.ladder is LineSearch.SIMPLEX
        self._config = config
        self._newest = 0.0 if simplex else NEWEST
        self._held: list[Visit] = []
        self._visit: Visit | None = None
        self._tag, self._check = RequestTags(), OfferCheck()
        self._may_visit = False
        self._seen: dict[tuple[bytes, int], int] = {}
        self._turn = 0
        self._detector = FailureDetector()
        self._round_began: Seconds = 0.0

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        self._own.resume(ctx, ready)
        self._round_began = ctx.now
        self._detector.reset(ctx.now)
        self._turn = ctx.rng.randrange(64)
        return [*(self._begin(ctx) if ready.step == 0 else []), *self._next_round(ctx)]

    def activity(self) -> str:
        if self._visit is not None:
            return f"evaluating a chain from {short(self._visit.sender)}"
        return str(self._phase)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        if self._phase is Phase.SETTLE and not isinstance(event, inputs.Trained):
            return self._settle(ctx, event)
        if (checked := self._check.handle(event)) is not None:
            return checked
        match event:
            case inputs.Trained() if self._phase is Phase.RUN:
                self._own.update(event)
                return self._next_round(ctx)
            case inputs.Evaluated(tag="own") if self._phase is Phase.RUN:
                is_common = self._config.ladder is LineSearch.LINE
                return self._own.on_measured(ctx, event, ctx.manifest.seed if is_common else None)
            case inputs.Published(tag=progress.TAG) | inputs.LearnFailed(tag=progress.TAG):
                return self._own.on_kept(event)
            case PeerMessage(sender=sender, message=Chain() as chain) if self._phase is Phase.RUN:
                return self._on_chain(ctx, sender, chain)
            case inputs.LearnFailed() if event.tag in map(self._tag, ("move", "mean")):
                return self._end_visit(ctx)
            case inputs.Published() if event.tag == self._tag("mean") and self._visit is not None:
                return self._forward(ctx, self._visit, event)
            case inputs.Published() if event.tag.startswith("chain:"):
                return self._send_new(ctx, event)
            case _:
                return []

    # -- local training ----------------------------------------------------------------------------

    def _begin(self, ctx: Context) -> list[Effect]:
        """Choose the starting point. The trainer already holds the common one."""
        spread = self._config.lr_spread
        rng = Random(f"{ctx.manifest.seed} {peer_text(ctx.me)}")  # as in `restart`, so that runs compare
        self._own.lr_scale = math.exp(rng.uniform(-spread, spread))
        if self._config.ladder is LineSearch.SIMPLEX:
            return [Fresh(rng.getrandbits(32), self._own.lr_scale)]
        return [Fresh(ctx.manifest.seed, self._own.lr_scale)] if spread else []

    def _next_round(self, ctx: Context) -> list[Effect]:
        """Visit a queued chain or start one, then keep training."""
        if self._own.is_done(ctx):
            self._visit = None
            self._check.cancel()
            return self._end_training()
        round_s, self._round_began = ctx.now - self._round_began, ctx.now
        self._may_visit = True
        effects = self._own.evaluate_if_due(ctx, self._config.report_s)
        effects += self._visit_next(ctx)
        if self._detector.is_silent(ctx.now, SILENCE, round_s) and self._own.step:
            effects += self._begin_chain(ctx)
        return [*effects, self._own.train(ctx, ctx.pacing.round_steps(ctx, self._config.round_steps))]

    # -- receiving a chain -------------------------------------------------------------------------

    def _on_chain(self, ctx: Context, sender: PeerId, chain: Chain) -> list[Effect]:
        name = (chain.origin, chain.number)
        is_new = self._seen.get(name, -1) < chain.hop < self._hops(ctx)
        if not (is_new and ctx.trusts(sender) and chain.count <= chain.hop + 1):
            return []
        remember(self._seen, name, chain.hop, SEEN_MAX)
        self._detector.record(ctx.now)
        visit = Visit(chain, sender, LinePoints(self._config.ladder, self._config.gain))
        if len(self._held) == self._config.held:  # a flooding sender displaces its own chains first
            self._held.remove(next((held for held in self._held if held.sender == sender), self._held[0]))
        self._held.append(visit)
        return self._visit_next(ctx)

    def _visit_next(self, ctx: Context) -> list[Effect]:
        """Download the oldest queued chain's mean. One visit per round leaves time for training."""
        if self._visit is not None or not self._may_visit or not self._held or not self._own.step:
            return []
        self._may_visit = False
        self._tag.advance()
        visit = self._visit = self._held.pop(0)

        def evaluate() -> list[Effect]:
            return [copy_to(self._tag("look"), BASE, OWN), *self._evaluate(visit, (0.0, 1.0))]

        return self._check.begin(
            ctx, visit.sender, visit.offer, evaluate, partial(self._on_evaluated, ctx, visit)
        )

    # -- line search -------------------------------------------------------------------------------

    def _evaluate(self, visit: Visit, ts: tuple[float, ...]) -> list[Effect]:
        """Evaluate points on the line from the snapshot taken at the start of this visit."""
        visit.asked, mean, tag = ts, visit.chain.mean, self._tag("look")
        points = [Combine(tag, slot_at(t), ((1 - t, BASE), (t, mean))) for t in ts if t not in (0.0, 1.0)]
        refs = (BASE, *(visit.at(t) for t in ts if t))
        return [*points, Evaluate(tag, refs, examples_max=self._config.examples)]

    def _on_evaluated(self, ctx: Context, visit: Visit, event: inputs.Evaluated | None) -> list[Effect]:
        asked = [t for t in visit.asked if t]
        if event is None or len(event.losses) != 1 + len(asked):
            return self._end_visit(ctx)
        losses = finite_or_inf(event.losses)
        visit.line.losses |= dict(zip((0.0, *asked), losses, strict=True))
        visit.line.errors |= dict(zip((0.0, *asked), event.differences, strict=False))
        own, mean = visit.line.losses[0.0], visit.line.losses[1.0]
        if own == math.inf:
            return self._end_visit(ctx)
        if mean > self._loss_limit(own):
            return [*self._break(ctx, visit, own, mean), *self._end_visit(ctx), *self._begin_chain(ctx)]
        others = {met.peer: met.loss for met in visit.chain.met if met.peer != ctx.me}
        better = sum([loss < own for loss in others.values()])
        if better < math.ceil(self._worse_than(ctx) * len(others)):
            return self._extend(visit)
        if more := visit.line.next(min(others.values(), default=math.inf)):
            self._tag.advance()
            decide = partial(self._on_evaluated, ctx, visit)
            return self._check.begin_held(visit.offer, partial(self._evaluate, visit, more), decide)
        return [*self._move(visit), *self._extend(visit)]

    def _worse_than(self, ctx: Context) -> float:
        """Return the share of a chain's peers that must have a lower loss before a move is tried.

        With a target loss only the best member counts, and a mean that is better now can slow it.
        """
        if ctx.manifest.target_loss is not None:
            return 1.0
        return 0.5 if self._config.ladder is LineSearch.SIMPLEX else 0.0

    def _loss_limit(self, loss: float) -> float:
        return self._config.broken * abs(loss) + 1

    def _break(self, ctx: Context, visit: Visit, own: float, mean: float) -> list[Effect]:
        """Drop a chain with a bad mean. With a common start, the sender must have known and is blamed."""
        note = Note("chain_broken", {"from": short(visit.sender), "mean": mean, "loss": own})
        theirs = [met.loss for met in visit.chain.met if met.peer == visit.sender]
        if self._config.ladder is LineSearch.SIMPLEX or not theirs or mean <= self._loss_limit(theirs[-1]):
            return [note]
        detail = f"forwarded a mean with loss {mean:.4g} although its own loss is {theirs[-1]:.4g}"
        return [note, *ctx.blame(visit.sender, detail, mean)]

    def _move(self, visit: Visit) -> list[Effect]:
        """Move to a better point, preserving any training since the snapshot."""
        t, losses = visit.line.best(), visit.line.losses
        if not t:
            return []
        visit.taken = t
        fields = {"t": t, "from": short(visit.sender), "before": losses[0.0], "loss": losses[t]}
        note = Note("moved", fields | {"step": self._own.step})
        step = ((1.0, OWN), (t, visit.chain.mean), (-t, BASE))
        if t <= 1:
            return [note, Combine(self._tag("move"), OWN, step)]
        there = slot_at(t)
        adopt = Adopt(self._tag("move"), there, OptimizerState.RESET)
        return [note, Combine(self._tag("move"), there, step), adopt]

    # -- forwarding a chain ------------------------------------------------------------------------

    def _extend(self, visit: Visit) -> list[Effect]:
        """Add the local weights to the mean, reusing the snapshot's slot."""
        chain = visit.chain
        share = max(1 / (chain.count + 1), self._newest)
        mean = Combine(self._tag("mean"), BASE, ((1 - share, chain.mean), (share, visit.at(visit.taken))))
        return [mean, Publish(self._tag("mean"), BASE)]

    def _forward(self, ctx: Context, visit: Visit, event: inputs.Published) -> list[Effect]:
        chain = visit.chain
        met = [*chain.met, Met(ctx.me, visit.line.losses[visit.taken])][-MET_MAX:]
        longer = replace(
            chain,
            hop=chain.hop + 1,
            count=min(chain.count + 1, COUNT_MAX),
            mean=event.blob,
            size_bytes=event.size_bytes,
            met=tuple(met),
        )
        note = Note("chain_met", {"from": short(visit.sender), "hop": longer.hop, "moved": visit.taken})
        if longer.hop >= self._hops(ctx):
            return [note, *self._end_visit(ctx), *self._begin_chain(ctx)]
        return [note, *self._send(ctx, longer), *self._end_visit(ctx)]

    def _send(self, ctx: Context, chain: Chain) -> list[Effect]:
        """Forward a chain, preferably to a peer that it has not visited recently."""
        members = ctx.membership.trainers
        recent = dict.fromkeys(met.peer for met in chain.met[-(len(members) // 2) :])
        self._turn += 1
        usable = ctx.is_trusted_partner
        to = report_gossip.expo(members, ctx.me, self._turn, lambda peer: usable(peer) and peer not in recent)
        to = to or report_gossip.expo(members, ctx.me, self._turn, usable)
        remember(self._seen, (chain.origin, chain.number), chain.hop, SEEN_MAX)
        return [Send(to, chain)] if to else []

    def _begin_chain(self, ctx: Context) -> list[Effect]:
        """Start a chain from the local weights if there is a peer to send it to."""
        self._detector.reset(ctx.now)
        if not math.isfinite(self._own.loss) or not ctx.partners():
            return []
        return [Publish(f"chain:{ctx.rng.getrandbits(48)}")]

    def _send_new(self, ctx: Context, event: inputs.Published) -> list[Effect]:
        if self._phase is not Phase.RUN or not math.isfinite(self._own.loss):
            return []
        number = int(event.tag.removeprefix("chain:"))
        met = (Met(ctx.me, self._own.loss),)
        chain = Chain(ctx.me, number, 0, 1, event.blob, event.size_bytes, met)
        return [Note("chain_begun"), *self._send(ctx, chain)]

    def _end_visit(self, ctx: Context) -> list[Effect]:
        self._visit = None
        return self._visit_next(ctx)

    def _hops(self, ctx: Context) -> int:
        if self._config.hops:
            return self._config.hops
        simplex = self._config.ladder is LineSearch.SIMPLEX
        return 4 if simplex else max(2, min(16, len(ctx.membership.trainers)))
