"""Which strategy fits a task, some computers and their lines: times of rounds, and a reason for each.

How long a round of each strategy takes: what advice rests on. A model of links, no measurement.

All peers are alike, lines are full duplex, and what goes through one line at the same time shares it.
A step takes as long as computing and sending together.
"""

import math
from collections.abc import Callable
from enum import IntEnum
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.cli.output import human_bytes, lasting, percent
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategy.layer_blocks import balanced
from p2ptrain.swarm import report_gossip
from p2ptrain.swarm.report_gossip import turns


class Situation(Struct, frozen=True, kw_only=True):
    """What decides on the time of a round.

    weights_bytes: of one set of weights as it travels.
    peers: that take part, at least 1.
    up, down: bytes per second of each peer's line.
    latency_s: one way.
    step_s: one optimiser step on one peer, with the whole net.
    round_steps: steps between two exchanges.
    """

    weights_bytes: float
    peers: int
    up: float
    down: float
    latency_s: Seconds = 0.03
    step_s: Seconds
    round_steps: int = 1

    @property
    def train_s(self) -> Seconds:
        """Time of the steps of a round."""
        return self.step_s * self.round_steps

    @property
    def slower(self) -> float:
        """Bytes per second where as much is sent as received."""
        return min(self.up, self.down)


class Cost(Struct, frozen=True):
    """A round of one strategy, for one peer.

    train_s: it computes.
    exchange_s: weights, or activations, travel.
    sent_bytes: by whom sends the most.
    overlaps: whether training goes on meanwhile.
    """

    train_s: Seconds
    exchange_s: Seconds
    sent_bytes: float
    overlaps: bool = False

    @property
    def round_s(self) -> Seconds:
        """All of the round."""
        longer = max(self.train_s, self.exchange_s)
        return longer if self.overlaps else self.train_s + self.exchange_s

    @property
    def busy(self) -> float:
        """Share of the time in which a peer computes; 1 where nothing takes time."""
        return self.train_s / self.round_s if self.round_s else 1.0


def central_server(now: Situation) -> Cost:
    """One server that only serves: `2 N M / B`, everything in and everything out."""
    through = now.peers * now.weights_bytes
    return Cost(now.train_s, through / now.down + through / now.up + 4 * now.latency_s, through)


def parameter_server(now: Situation, shards: int = 4, *, waits: bool = True) -> Cost:
    """Workers of which some serve a shard each as well.

    Changes of a shard go to its server from all others, then the new numbers go back the same way; a server
    sends its own changes of the other shards too. Two questions and two answers of latency.

    Args:
        now: the situation.
        shards: servers, if there are so many peers.
        waits: synchronous; else training goes on meanwhile.
    """
    served = min(shards, now.peers)
    to_server = (now.peers - 1) / served * now.weights_bytes
    of_worker = (1.0 if now.peers > served else (served - 1) / served) * now.weights_bytes
    changes_s = max(to_server / now.down, of_worker / now.up)
    numbers_s = max(to_server / now.up, of_worker / now.down)
    sent = max(to_server + (served - 1) / served * now.weights_bytes, of_worker)
    return Cost(now.train_s, changes_s + numbers_s + _answers(now, 4), sent, not waits)


def ring(now: Situation) -> Cost:
    """All-reduce: `2 (N - 1) / N M / B + 2 (N - 1) latency` (Patarasuk and Yuan 2009)."""
    sent = 2 * (now.peers - 1) / now.peers * now.weights_bytes
    return Cost(now.train_s, sent / now.slower + _answers(now, 2 * (now.peers - 1)), sent)


def gossip(now: Situation, exchanges: int = 1) -> Cost:
    """Pairs that swap their weights, while training goes on."""
    sent = exchanges * now.weights_bytes if now.peers > 1 else 0.0
    return Cost(now.train_s, sent / now.slower + _answers(now, 4 * exchanges), sent, overlaps=True)


def federated(now: Situation) -> Cost:
    """A coordinator gets everybody's weights; the new ones spread from all who have parts of them already.

    Spreading takes what no schedule can beat: the source sends all of it once, everyone receives all of it,
    and all lines together send it to everyone (Kumar and Ross 2006, peer-assisted file distribution).
    """
    others, weights = now.peers - 1, now.weights_bytes
    if not others:
        return Cost(now.train_s, 0.0, 0.0)
    gather_s = max(others * weights / now.down, weights / now.up)
    spread_s = max(weights / now.up, weights / now.down, others * weights / (now.peers * now.up))
    latency_s = (4 + 2 * turns(now.peers)) * now.latency_s
    return Cost(now.train_s, gather_s + spread_s + latency_s, 2 * weights)


def layerwise(now: Situation, share: float) -> Cost:
    """Groups of layers trained apart and joined: everyone sends its group to all, and gets all the others.

    Args:
        now: the situation; as many groups as peers.
        share: of the time of a whole step that the slowest group's step takes, from measured costs.
    """
    sent = (now.peers - 1) / now.peers * now.weights_bytes
    return Cost(share * now.train_s, sent / now.slower + _answers(now, 4), sent)


def pipeline(now: Situation, activation_bytes: float, micro: int, share: float) -> Cost:
    """A net cut into as many stages as peers; of each batch, activations go on and gradients come back.

    A batch passes in `micro` pieces. The slower of computing and sending a piece sets the beat; the line is
    filled and emptied once a batch: `(micro + stages - 1)` beats, and latency along it and back (GPipe 2019).

    Args:
        now: the situation.
        activation_bytes: that cross the widest cut for one batch, one way.
        micro: pieces of a batch.
        share: of the time of a whole step that the slowest stage takes.
    """
    compute_s = share * now.step_s / micro
    travel_s = activation_bytes / micro / now.slower if now.peers > 1 else 0.0
    beat_s = max(compute_s, travel_s)
    step_s = (micro + now.peers - 1) * beat_s + _answers(now, 2 * (now.peers - 1))
    train_s = micro * compute_s * now.round_steps
    sent = 2 * activation_bytes * now.round_steps if now.peers > 1 else 0.0
    return Cost(train_s, step_s * now.round_steps - train_s, sent)


def _answers(now: Situation, ways: int) -> Seconds:
    """Time of so many messages one after the other."""
    return ways * now.latency_s if now.peers > 1 else 0.0


BUSY_ENOUGH = 0.8
"""Who computes that much of the time waits little (guess)."""

STEPS_MAX = 500
"""Steps apart between two exchanges: the longest that is in the literature (DiLoCo, arXiv 2311.08105)."""

NEAR_BEST = 0.6
"""Of the speed of the fastest: still a good choice (guess)."""

LEAD = 1 / 3
"""Of a step with a layer, computing it forward only takes so much (measured, 2026-11)."""

MICRO = 4
"""Pieces of a batch in a pipeline (guess)."""


class Fit(IntEnum):
    """How well a strategy fits."""

    GOOD = 0
    POSSIBLE = 1
    POOR = 2


class Facts(Struct, frozen=True, kw_only=True):
    """What is known of a task, and of those who would train it.

    now: with `round_steps` 1.
    layers: costs of the net's layers; one: it cannot be cut.
    activation_bytes: that leave the widest layer but the last for one batch; 0: not known.
    fits: whether one computer can train the whole net.
    uneven: whether the members' data differ in kind.
    unsure: whether nobody knows a good learning rate, or bad minima are feared.
    session_s: a member stays so long; infinite: for ever.
    """

    now: Situation
    layers: tuple[float, ...] = (1.0,)
    activation_bytes: float = 0.0
    fits: bool = True
    uneven: bool = False
    unsure: bool = False
    session_s: Seconds = math.inf


class Advice(Struct, frozen=True, kw_only=True):
    """What is said of one strategy.

    speed: optimiser steps in all, as a multiple of one computer alone.
    busy: share of the time in which a member computes.
    settings: that this rests on, other than the defaults.
    """

    strategy: str
    fit: Fit
    speed: float
    busy: float
    round_s: Seconds
    sent_per_hour: float
    why: str
    settings: dict[str, Any] = {}


def advise(facts: Facts) -> list[Advice]:
    """Look at every strategy; the best first."""
    found = [consider(facts) for consider in STRATEGIES]
    best = max((one.speed for one in found if one.fit is not Fit.POOR), default=1.0)
    judged = [_beside(one, best) for one in found]
    return sorted(judged, key=lambda one: (one.fit, -one.speed))


def _beside(one: Advice, best: float) -> Advice:
    """What is much slower than the best is possible, and no more."""
    slow = one.fit is Fit.GOOD and one.speed < NEAR_BEST * best and one.strategy not in SEARCHES
    return replace(one, fit=Fit.POSSIBLE) if slow else one


# -- all train the whole net -----------------------------------------------------------------------


def _gossip(facts: Facts) -> Advice:
    exchanges = report_gossip.turns(facts.now.peers) if facts.uneven else 1
    steps, cost = _paced(facts, 50, lambda now: gossip(now, exchanges))
    settings = _changed("exchange_steps", steps, 50) | _changed("exchanges", exchanges, 1)
    why = "weights travel while training goes on, in pairs; who leaves or comes disturbs nobody"
    if facts.uneven:
        why += "; for uneven data several exchanges a round"
    return _shared(facts, "gossip", cost, why, settings)


def _federated(facts: Facts) -> Advice:
    steps, cost = _paced(facts, 50, federated)
    why = "one of the members, chosen by all, gathers a round's weights and gives out their mean"
    settings = _changed("round_steps", steps, 50)
    if facts.uneven:
        why += "; SCAFFOLD holds members with uneven data together"
        settings |= {"algorithm": "scaffold"}
    return _shared(facts, "federated", cost, why, settings)


def _allreduce(facts: Facts) -> Advice:
    steps, cost = _paced(facts, 16, ring)
    why = "all go on from exactly the same mean, each sends no more than it must; all wait for the slowest"
    return _shared(facts, "allreduce", cost, why, _changed("round_steps", steps, 16), waits=True)


def _parameter_server(facts: Facts) -> Advice:
    steps, cost = _paced(facts, 8, parameter_server)
    why = "some members add up everybody's changes; their lines carry all of it"
    return _shared(facts, "parameter_server", cost, why, _changed("round_steps", steps, 8), waits=True)


def _shared(
    facts: Facts, name: str, cost: Cost, why: str, settings: dict[str, Any], *, waits: bool = False
) -> Advice:
    """Everybody trains the whole net on an own part of the data."""
    now = facts.now
    lost = 1 - math.exp(-now.peers * cost.round_s / facts.session_s) if waits else 0.0
    speed = now.peers * cost.busy * (1 - lost / 2)
    if lost > 0.05:
        why += f"; in {percent(lost)} of the rounds somebody leaves, and it is made anew"
    if not facts.fits:
        fit, why = Fit.POOR, "the net does not fit into one computer"
    elif speed <= 1:
        fit, why = Fit.POOR, f"no faster than one computer: {_slow(cost)}"
    elif facts.unsure:
        fit, why = Fit.POSSIBLE, f"{why}; a wrong learning rate is wrong for all"
    else:
        fit = Fit.GOOD
    return _advice(name, fit, speed, cost, why, settings)


def _paced(facts: Facts, usual: int, cost_of: Callable[[Situation], Cost]) -> tuple[int, Cost]:
    """Return the steps between two exchanges that keep members busy, and what a round costs then."""
    steps = usual
    while True:
        cost = cost_of(replace(facts.now, round_steps=steps))
        if cost.busy >= BUSY_ENOUGH or steps >= STEPS_MAX:
            return steps, cost
        steps = min(STEPS_MAX, 2 * steps)


# -- everybody searches apart ----------------------------------------------------------------------


def _restart(facts: Facts) -> Advice:
    """A quarter of the members looks for better weights every 12 s (its defaults)."""
    now = facts.now
    sent = now.weights_bytes / 4 if now.peers > 1 else 0.0
    cost = Cost(12.0, sent / now.slower, sent, overlaps=True)
    why = "everybody searches from an own start, with an own learning rate; losers go on from the best"
    return _search(facts, "restart", cost, why)


def _polytope(facts: Facts) -> Advice:
    cost = gossip(replace(facts.now, round_steps=50))
    why = "members with worse results move along a line through the mean of others; bad rates are left behind"
    return _search(facts, "polytope", cost, why)


def _search(facts: Facts, name: str, cost: Cost, why: str) -> Advice:
    settings: dict[str, Any] = {"lr_spread": 2.0} if facts.unsure else {}
    if not facts.fits:
        return _advice(name, Fit.POOR, 1.0, cost, "the net does not fit into one computer", settings)
    if not facts.unsure:
        why += "; it pays where runs differ, hardly where all are healthy"
    return _advice(name, Fit.GOOD if facts.unsure else Fit.POSSIBLE, cost.busy, cost, why, settings)


# -- the net is cut --------------------------------------------------------------------------------


def _layerwise(facts: Facts) -> Advice:
    blocks = balanced(facts.layers, facts.now.peers, LEAD)
    share = max(_with_lead(facts.layers, block) for block in blocks) / sum(facts.layers)
    steps, cost = _paced(facts, 16, lambda now: layerwise(now, share))
    speed = cost.busy / share
    if len(blocks) < 2:
        return _uncut(facts, "layerwise", cost)
    fit = Fit.GOOD if speed > 1 and facts.fits else Fit.POOR
    why = f"{len(blocks)} groups of layers are trained at once, each for a loss of its own"
    if speed <= 1:
        why = f"no faster than one computer: {_slow(cost)}"
    return _advice("layerwise", fit, speed, cost, why, _changed("round_steps", steps, 16))


def _pipeline(facts: Facts) -> Advice:
    blocks = balanced(facts.layers, facts.now.peers)
    share = max(sum(facts.layers[first:last]) for first, last in blocks) / sum(facts.layers)
    now = replace(facts.now, peers=len(blocks))
    cost = pipeline(now, facts.activation_bytes, MICRO, share)
    speed = facts.now.step_s / cost.round_s if cost.round_s else 1.0
    if len(blocks) < 2:
        return _uncut(facts, "pipeline", cost)
    sent = human_bytes(2 * facts.activation_bytes)
    if not facts.fits:
        fit, why = Fit.GOOD, f"the net fits only in pieces: {len(blocks)} members hold a part each"
    elif speed <= 1:
        fit, why = Fit.POOR, f"no faster than one computer: {sent} of activations travel in each step"
    else:
        fit, why = Fit.POSSIBLE, f"{len(blocks)} stages, {sent} of activations in each step: for fast lines"
    return _advice("pipeline", fit, speed, cost, why, {})


def _uncut(facts: Facts, name: str, cost: Cost) -> Advice:
    why = "the net cannot be cut into layers" if facts.now.peers > 1 else "there is nobody to share it with"
    return _advice(name, Fit.POOR, 1.0, cost, why, {})


def _with_lead(layers: tuple[float, ...], block: tuple[int, int]) -> float:
    first, last = block
    return LEAD * sum(layers[:first]) + sum(layers[first:last])


# -- words -----------------------------------------------------------------------------------------


def _advice(name: str, fit: Fit, speed: float, cost: Cost, why: str, settings: dict[str, Any]) -> Advice:
    per_hour = cost.sent_bytes / cost.round_s * 3600 if cost.round_s else 0.0
    return Advice(
        strategy=name,
        fit=fit,
        speed=speed,
        busy=cost.busy,
        round_s=cost.round_s,
        sent_per_hour=per_hour,
        why=why,
        settings=settings,
    )


def _slow(cost: Cost) -> str:
    took, trained = lasting(cost.exchange_s), lasting(cost.train_s)
    return f"{human_bytes(cost.sent_bytes)} travel {took} for {trained} of training"


def _changed(name: str, value: int, usual: int) -> dict[str, Any]:
    return {} if value == usual else {name: value}


SEARCHES = ("restart", "polytope")

STRATEGIES: tuple[Callable[[Facts], Advice], ...] = (
    _gossip,
    _federated,
    _allreduce,
    _parameter_server,
    _restart,
    _polytope,
    _layerwise,
    _pipeline,
)
"""In the order of preference where they are equally fast."""
