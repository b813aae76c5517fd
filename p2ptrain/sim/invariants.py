"""Invariants that honest nodes must keep after every input, under any faults."""

import math
from collections.abc import Callable
from typing import Any

from msgspec import Struct

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import (
    REOPENED,
    Adopt,
    Combine,
    Effect,
    Evaluate,
    Fetch,
    Fresh,
    Reduce,
    Send,
    Sign,
    Stage,
    Train,
)
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ref, Seconds, is_blob, short
from p2ptrain.sim.history_checks import HistoryChecks, was_ordered_back
from p2ptrain.sim.host import Host
from p2ptrain.sim.world import World

FINISHED = State.FINISHED  # looking up an enum member is slow, and this runs for every input

BLOBS_MAX = limits.HELD_BLOBS_MAX + 1 + limits.FETCHES_MAX
"""Held, pinned and just downloaded."""


class BrokenInvariantError(AssertionError):
    """A node broke an invariant, which is a bug."""


class HostHistory(Struct):
    """What one host has done since it booted.

    mixtures: the blob ids and reduction names that went into each slot.
    """

    boot: int = 0
    finished: bool = False
    best_offer: float = math.inf
    own_blobs: dict[BlobId, None] = {}
    evaluated: dict[str, None] = {}
    mixtures: dict[Ref, tuple[str, ...]] = {}

    def sources(self, ref: Ref) -> tuple[str, ...]:
        """Return the blobs and reductions that these weights derive from."""
        return (ref,) if is_blob(ref) else self.mixtures.get(ref, ())


class InvariantChecker:
    """Observes a world, and raises BrokenInvariantError at the first violation."""

    def __init__(self, world: World) -> None:
        self._histories: dict[PeerId, HostHistory] = {}
        self._rules: dict[type[Effect], Callable[[Host, HostHistory, Any], None]] = {
            Send: self._check_send,
            Train: self._check_end,
            Stage: self._check_end,
            Fresh: self._check_end,
            Adopt: self._check_adopt,
            Combine: self._check_combine,
            Reduce: self._check_reduce,
            Evaluate: self._check_evaluate,
            Sign: self._check_sign,
            Fetch: self._check_fetch,
        }
        world.observers.append(self.observe)
        if any(host.setup.manifest.has_history for host in world.hosts.values()):
            world.observers.append(HistoryChecks(self._fail).observe)

    def observe(self, host: Host, now: Seconds) -> None:
        """Check the effects of the host's last input."""
        if host.lies:
            return
        if len(host.blobs) > BLOBS_MAX:
            self._fail(host, f"holds {len(host.blobs)} blobs")
        if not host.effects:
            return
        history = self._histories.get(host.peer)
        if history is None or history.boot != host.boot:
            own_blobs = history.own_blobs if history else {}  # its best weights are still on its disk
            history = self._histories[host.peer] = HostHistory(boot=host.boot, own_blobs=own_blobs)
        if history.finished and REOPENED in host.effects:
            history.finished = False
        for effect in host.effects:
            if type(effect) in self._rules:
                self._rules[type(effect)](host, history, effect)
        if host.node.state is FINISHED:
            history.finished = True

    def _check_send(self, host: Host, history: HostHistory, effect: Send) -> None:
        if effect.to == host.peer:
            self._fail(host, "sends to itself")

    def _check_fetch(self, host: Host, history: HostHistory, effect: Fetch) -> None:
        if host.peer in effect.sources:
            self._fail(host, "fetches from itself")

    def _check_end(self, host: Host, history: HostHistory, effect: Effect) -> None:
        if history.finished:
            self._fail(host, f"requests {type(effect).__name__} after finishing")

    def _check_adopt(self, host: Host, history: HostHistory, effect: Adopt) -> None:
        self._check_end(host, history, effect)
        for source in history.sources(effect.ref):
            self._check_trust(host, history, source)

    def _check_combine(self, host: Host, history: HostHistory, effect: Combine) -> None:
        sources = tuple(dict.fromkeys(one for _, ref in effect.terms for one in history.sources(ref)))
        if effect.out != OWN:
            kept = history.sources(effect.out) if effect.ranges else ()
            history.mixtures[effect.out] = (*kept, *sources)
            return
        self._check_end(host, history, effect)
        for source in sources:
            self._check_trust(host, history, source)

    def _check_reduce(self, host: Host, history: HostHistory, effect: Reduce) -> None:
        """Treat a ring's mean as untrusted, like a downloaded blob."""
        if effect.out == OWN:
            self._fail(host, "adopts the mean of a ring without evaluating it")
        kept = history.sources(effect.out) if effect.ranges else ()
        history.mixtures[effect.out] = (*kept, effect.name)

    def _check_evaluate(self, host: Host, history: HostHistory, effect: Evaluate) -> None:
        for ref in effect.refs:
            history.evaluated.update(dict.fromkeys(history.sources(ref)))

    def _check_sign(self, host: Host, history: HostHistory, effect: Sign) -> None:
        report = effect.statement
        if not isinstance(report, Report) or report.offer is None:
            return
        if report.offer.blob not in host.blobs:
            self._fail(host, f"offers {report.offer.blob[:12]} but does not have it")
        history.own_blobs[report.offer.blob] = None
        result = host.node.context.result
        if (
            result.settled and result.kept
        ):  # the swarm's result has replaced its best, and a restart offers it
            history.best_offer = max(history.best_offer, result.kept.offer.loss)
        is_by_own_loss = not host.node.context.scores.has_mixed
        if report.offer.loss > history.best_offer and is_by_own_loss and not was_ordered_back(host):
            self._fail(host, "offers worse weights than before")
        history.best_offer = min(history.best_offer, report.offer.loss)

    def _check_trust(self, host: Host, history: HostHistory, source: str) -> None:
        """Require that a peer's weights were evaluated, alone or in a mixture, before adoption."""
        if source not in history.evaluated and source not in history.own_blobs:
            self._fail(host, f"adopts the weights {source[:12]} without evaluating them")

    def _fail(self, host: Host, what: str) -> None:
        raise BrokenInvariantError(
            f"peer {host.number} ({short(host.peer)}) at {host.world.now:.3f} s: {what}"
        )
