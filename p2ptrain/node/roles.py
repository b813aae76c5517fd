"""Chooses how a computer can help its swarm most, and performs the evaluator's role; see TOP.md."""

import math
from functools import partial
from statistics import median_low
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination.averaging_rule import UNLIKE
from p2ptrain.coordination.budget import DAY_S
from p2ptrain.coordination.claims import TOLERANCE, claim_limit
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.download_queue import OfferBackoff
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.coordination.pacing import SPEED_WINDOW_S
from p2ptrain.coordination.progress import Progress
from p2ptrain.coordination.stats import Stats
from p2ptrain.protocol.effects import Adopt, Drop, Effect, Evaluate, Finish, Note, OptimizerState, SetTimer
from p2ptrain.protocol.inputs import Assigned, Evaluated, LearnFailed, TimerFired, TrainerReady
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import OWN, PeerId, Seconds, short

WorkRole = Literal["trainer", "light", "evaluator", "keeper"]

WAITING = ("federated", "allreduce", "parameter_server")
"""Strategies whose rounds wait for slow members."""

DISPENSING = (*WAITING, "gossip", "layerwise", "polytope", "restart")
"""Strategies that can do without any one member. A pipeline cannot, and a user's own strategy may not."""

SLOW_IF_AWAITED = 0.4
"""Below this speed, waiting for a member costs more steps than it adds (simulated)."""

WAIT_FACTOR = 1.5
"""A peer that reports no step time would be about this much faster if it did not wait (simulated)."""

TOO_SLOW = 0.1
"""Below this speed a member adds nothing measurable, even if nobody waits for it (simulated)."""

HYSTERESIS = 1.5
"""A member moves back up at this multiple of the speed at which it moved down (guess)."""

STEADY_S: Seconds = 120.0
"""A change of role must be called for this long without a break (guess)."""

RETRY_FIRST_S: Seconds = 3600.0
RETRY_MAX_S: Seconds = 86_400.0
"""A member that does not train tries again after this time: another program may have been the cause."""

HEADROOM = 0.8
"""A light member fills this much of a round with steps, because it also evaluates more slowly (guess)."""

SHORTENS_FROM = 0.2
"""Shorter rounds help in `allreduce` from this speed. Slower members, and those of other strategies, are
better cut off by the round's deadline (simulated)."""


TAG = "node:check"

CHECK_EVERY_S: Seconds = 30.0
BYTES_PER_DAY = 10**9
"""Checks are spaced out to stay within both, because each costs a training member an upload (guess)."""


def has_run_ended(ctx: Context) -> bool:
    """Return whether no peer is working, and one that can be reached has run out of steps or finished."""
    peers = [entry.report.sender for entry in ctx.reports.entries() if entry.report.sender != ctx.me]
    return not any(map(ctx.is_working, peers)) and any(
        not ctx.still_trains(peer) and ctx.trusts(peer) and ctx.membership.reachable(peer, ctx.now)
        for peer in peers
    )


class Circumstances(Struct, frozen=True):
    """What the node itself cannot measure.

    setting: the role that the user chose, if any.
    fits: whether the model fits into memory.
    has_trainer: false while the trainer loads or keeps failing, when speeds mean nothing.
    is_ignored: whether peers have long taken none of this node's work.
    data: see `Contact`.
    """

    setting: WorkRole | None = None
    fits: bool = True
    has_trainer: bool = True
    is_ignored: bool = False
    data: str = ""


def has_one_model(manifest: Manifest) -> bool:
    """Return whether a member can use the weights of another as they are."""
    return not manifest.by_columns and manifest.strategy_config.get("mode") != "transfer"


class RoleChooser:
    """Follows one node's measurements.

    speed: the steps that this node can take per step of the median working peer; None if not known.
    partners: the working peers.
    step_s: this node's step time when it last trained.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.role: WorkRole = "trainer"
        self.speed: float | None = None
        self.partners: list[PeerId] = []
        self._retries = 0
        self._peers = Stats()
        self.step_s: Seconds = 0.0
        self._steady_at: Seconds = 0.0
        self._retry_at: Seconds = math.inf
        self._is_set, self._data = False, ""
        self._round: tuple[Seconds, int] = math.inf, 1

    @property
    def assignment(self) -> Assigned:
        """The input that makes the node act on its role."""
        speed = self.speed or 0.0
        if self.role == "light" and self._ctx.manifest.strategy == "allreduce" and speed >= SHORTENS_FROM:
            return Assigned(share=min(1.0, round(HEADROOM * speed, 2)))
        return Assigned(trains=self.role in ("trainer", "light"))

    @property
    def step_us(self) -> int:
        """The step time to report. Where members wait for each other, their progress does not show it."""
        return round(1e6 * self._ctx.pacing.stats.step_s) if self._ctx.manifest.strategy in WAITING else 0

    def on_train(self, steps: int) -> None:
        """Record the start of a round. On a very slow computer, the first one can take hours."""
        self._round = self._ctx.now, max(1, steps)

    def update(self, now: Seconds, given: Circumstances) -> None:
        """Reconsider the role. Call this every few seconds."""
        ctx, was_set, self._is_set = self._ctx, self._is_set, given.setting is not None
        self._data = given.data
        self._measure(now)
        if given.setting is not None:
            is_possible = given.setting != "evaluator" or has_one_model(ctx.manifest)
            self.role = given.setting if is_possible else "keeper"
        elif was_set or (now >= self._retry_at and not has_run_ended(ctx)):
            self._change(now, "trainer")
            self._peers, self.speed = Stats(), None
        elif self.role == "keeper":
            return
        elif not given.fits and len(ctx.membership.members) > 1:  # alone, the error is more useful
            self._change(now, "keeper")
        elif ctx.paused or not given.has_trainer or (wanted := self._wanted(given)) == self.role:
            self._steady_at = now
        elif now - self._steady_at >= STEADY_S:
            self._change(now, wanted)

    def retry_soon(self) -> None:
        """Try training again at the next update, because the user changed a limit."""
        if not self.assignment.trains:
            self._retry_at, self._retries = -math.inf, 0

    def has_other_data(self) -> bool:
        """Return whether the working peers that describe their data all have other data than this node."""
        contacts = filter(None, map(self._ctx.membership.contact, self.partners))
        digests = [one.data.partition(":")[0] for one in contacts if one.data]
        return bool(self._data and digests) and self._data.partition(":")[0] not in digests

    def _change(self, now: Seconds, role: WorkRole) -> None:
        self.role, self._steady_at, self._retry_at = role, now, math.inf
        if not self.assignment.trains:
            self._retry_at = now + backoff(self._retries, RETRY_FIRST_S, RETRY_MAX_S)
            self._retries += 1

    def _measure(self, now: Seconds) -> None:
        ctx = self._ctx
        working = [entry for entry in ctx.reports.entries() if ctx.is_working(entry.report.sender)]
        if self.assignment.trains:
            began, steps = self._round
            self.step_s = ctx.pacing.stats.step_s or max(0.0, now - began) / steps
        # Speeds are claims, so most peers must agree. One that has just arrived makes no claim yet.
        rates, factor = [], WAIT_FACTOR if ctx.manifest.strategy in WAITING else 1.0
        for entry, rate in zip(working, self._peers.rates(working, SPEED_WINDOW_S), strict=True):
            if step_us := entry.report.message.step_us:
                rates.append(1e6 / step_us)
            elif rate is not None:
                rates.append(factor * rate)
        self.partners, self.speed = [entry.report.sender for entry in working], None
        if rates and self.step_s:
            self.speed = 1 / max(median_low(rates) * self.step_s, 1e-3)

    def _wanted(self, given: Circumstances) -> WorkRole:
        manifest, speed = self._ctx.manifest, self.speed
        if speed is None:
            return self.role if self.partners or has_run_ended(self._ctx) else "trainer"
        is_awaited = manifest.strategy in WAITING
        slow = SLOW_IF_AWAITED if is_awaited else 1 / UNLIKE
        has_unique_data = manifest.parts > 1 or manifest.has_own_data or self.has_other_data()
        if manifest.strategy in DISPENSING and has_one_model(manifest) and not has_unique_data:
            if self.role == "evaluator":
                return "evaluator" if speed < HYSTERESIS * slow else "trainer"
            if speed < (slow if is_awaited or given.is_ignored else TOO_SLOW):
                return "evaluator"
        return "light" if speed < slow * (HYSTERESIS if self.role == "light" else 1) else "trainer"


class OfferEvaluator:
    """Replaces the strategy, whose memory it keeps, on a slow node: it checks the swarm's best weights.

    It offers those that pass with the loss that it measured, which gives peers a second source that outlasts
    the author, and it stops forwarding false claims. It also adopts the weights, so that its samples and
    exports show the swarm's model, and so that it can take over if the faster members leave.
    """

    def __init__(self) -> None:
        self._own = Progress()
        self._memory = b""
        self._check = OfferCheck()
        self._backoff = OfferBackoff()
        self._due: Seconds = 0.0
        self._has_failed = False

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        self._memory = ready.memory
        self._own.update(ready)
        self._own.restore(ctx, None, 1.0)
        return [Evaluate(TAG, (OWN,))]

    def memory(self) -> bytes:
        return self._memory

    def activity(self) -> str:
        author = self._check.author
        return f"checking the weights of {short(author)}" if author else "waiting for better weights"

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        if self._check.is_busy:
            return self._check.handle(event) or []
        match event:
            case Evaluated() if event.tag == TAG:
                self._own.measure(event)
                return [*self._own.report(), *self._next(ctx)]
            case TimerFired(key=name) | LearnFailed(tag=name) if name == TAG:
                return self._next(ctx)
            case _:
                return []

    def _next(self, ctx: Context) -> list[Effect]:
        better = [
            (signed.sender, offer)
            for signed, offer in ctx.reports.ranked(ctx.now, math.inf, ctx.me)
            if offer.loss < self._own.loss
            and ctx.trusts(signed.sender)
            and self._backoff.may_try(offer.blob, ctx.now)
        ]
        is_over = has_run_ended(ctx) and all(map(ctx.has_finished, ctx.trusted_partners()))
        if is_over and not better and not ctx.paused:
            return [Finish("the others have finished; kept the best weights that passed the check")]
        if ctx.paused or not better or (ctx.now < self._due and (self._has_failed or not is_over)):
            return [SetTimer(TAG, CHECK_EVERY_S)]
        # A peer that keeps claiming the best loss must not get every turn.
        author, offer = ctx.rng.choice(better) if self._has_failed else better[0]
        self._has_failed = True
        decide = partial(self._on_checked, ctx, author, offer)
        return self._check.begin(ctx, author, offer, Evaluate(TAG, (offer.blob,)), decide)

    def _on_checked(
        self, ctx: Context, author: PeerId, offer: Offer, event: Evaluated | None
    ) -> list[Effect]:
        if self._check.has_arrived:
            self._due = ctx.now + DAY_S * offer.size_bytes / BYTES_PER_DAY
        if event is None:
            self._backoff.on_lost(offer.blob, ctx.now)
        return [*(self._judge(ctx, event, author, offer) if event else []), SetTimer(TAG, CHECK_EVERY_S)]

    def _judge(self, ctx: Context, event: Evaluated, author: PeerId, offer: Offer) -> list[Effect]:
        own, loss = self._own, event.losses[0]
        self._backoff.on_lie(offer.blob)  # true or not, a second evaluation would give the same result
        note = Note("checked", {"peer": short(author), "loss": loss, "claimed": offer.loss})
        if not loss <= claim_limit(offer.loss, TOLERANCE, event.errors[0]):
            return [note, *ctx.refute(author, offer, loss), Drop(offer.blob)]
        if loss >= own.loss:
            return [note, Drop(offer.blob)]
        own.measure(event)
        self._has_failed = False
        if own.keep.offer is None or loss < own.keep.offer.loss:
            own.keep.offer = replace(offer, loss=loss)
        return [note, Adopt("checked", offer.blob, OptimizerState.RESET), *own.report()]
