"""Estimates each strategy's round time from a network model, and ranks the strategies for `advise`.

The model assumes identical peers and full-duplex links, each shared by its concurrent transfers. Unless a
strategy overlaps them, computation and communication times add up.
"""

import math
from collections.abc import Callable
from enum import IntEnum
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination.layer_blocks import balanced
from p2ptrain.display.formatting import human_bytes, lasting, percent
from p2ptrain.membership.report_gossip import turns
from p2ptrain.planning import rounds
from p2ptrain.protocol.types import Seconds

BUSY_ENOUGH = 0.8
"""The share of time spent computing above which waiting hardly matters (guess)."""

STEPS_MAX = 500
"""The most steps between exchanges found in the literature (DiLoCo, arXiv 2311.08105)."""

NEAR_BEST = 0.6
"""A strategy with this share of the best speed is still a good choice (guess)."""

FORWARD_SHARE = 1 / 3
"""The forward pass's share of a layer's step time (measured)."""

MICRO = 4
"""Micro-batches per batch in a pipeline (guess)."""

SEARCHES = ("restart", "polytope")
TOO_LARGE = "the model does not fit on one computer"


class SwarmSpec(Struct, frozen=True, kw_only=True):
    """The inputs that determine the duration of a round.

    weights_bytes: encoded size of one set of weights.
    peers: number of participants, at least 1.
    up, down: each peer's bandwidth in bytes per second.
    latency_s: one-way latency.
    step_s: time for one optimiser step on the whole model.
    round_steps: steps between exchanges.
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
        """The computation time of a round."""
        return self.step_s * self.round_steps

    @property
    def slower(self) -> float:
        """The effective bandwidth when a peer sends as much as it receives."""
        return min(self.up, self.down)


class RoundCost(Struct, frozen=True):
    """What one round costs a peer.

    train_s: computation time.
    exchange_s: time to transfer weights or activations.
    sent_bytes: upload of the peer that sends the most.
    overlaps: whether training continues during the transfer.
    """

    train_s: Seconds
    exchange_s: Seconds
    sent_bytes: float
    overlaps: bool = False

    @property
    def round_s(self) -> Seconds:
        longer = max(self.train_s, self.exchange_s)
        return longer if self.overlaps else self.train_s + self.exchange_s

    @property
    def busy(self) -> float:
        """The share of a round spent computing, or 1 if the round takes no time."""
        return self.train_s / self.round_s if self.round_s else 1.0


def parameter_server(swarm: SwarmSpec, shards: int = 4, *, waits: bool = True) -> RoundCost:
    """Model workers of which up to `shards` also serve one shard each.

    Workers push each shard's update to its server and pull the new parameters, which takes two round trips.
    A server also pushes its own updates to the other shards. `waits` selects synchronous training.
    """
    served = min(shards, swarm.peers)
    to_server = (swarm.peers - 1) / served * swarm.weights_bytes
    from_worker = (1.0 if swarm.peers > served else (served - 1) / served) * swarm.weights_bytes
    push_s = max(to_server / swarm.down, from_worker / swarm.up)
    pull_s = max(to_server / swarm.up, from_worker / swarm.down)
    sent = max(to_server + (served - 1) / served * swarm.weights_bytes, from_worker)
    return RoundCost(swarm.train_s, push_s + pull_s + _latency(swarm, 4), sent, not waits)


def ring(swarm: SwarmSpec) -> RoundCost:
    """Model ring all-reduce: `2 (N - 1) / N M / B + 2 (N - 1) latency` (Patarasuk and Yuan 2009)."""
    sent = 2 * (swarm.peers - 1) / swarm.peers * swarm.weights_bytes
    return RoundCost(swarm.train_s, sent / swarm.slower + _latency(swarm, 2 * (swarm.peers - 1)), sent)


def gossip(swarm: SwarmSpec, exchanges: int = 1) -> RoundCost:
    """Model pairs that swap weights while training continues."""
    sent = exchanges * swarm.weights_bytes if swarm.peers > 1 else 0.0
    return RoundCost(swarm.train_s, sent / swarm.slower + _latency(swarm, 4 * exchanges), sent, overlaps=True)


def diloco(swarm: SwarmSpec, parameters: float) -> RoundCost:
    """Model a cycle of sharded means in 2 bits. It lasts as long as the uplink needs, beside training."""
    sending_s = rounds.sending_s(parameters, swarm.slower, swarm.peers)
    cycle_s = max(rounds.CYCLE_STEPS_MIN * swarm.step_s, sending_s, rounds.shortest_s(swarm.peers))
    return RoundCost(cycle_s, sending_s, rounds.cycle_bytes(parameters, swarm.peers), overlaps=True)


def federated(swarm: SwarmSpec) -> RoundCost:
    """Model a coordinator that collects all weights, followed by a peer-assisted broadcast.

    The broadcast takes the lower bound: the source sends everything once, every peer receives everything,
    and all links share the total upload (Kumar and Ross 2006, peer-assisted file distribution).
    """
    others, weights = swarm.peers - 1, swarm.weights_bytes
    if not others:
        return RoundCost(swarm.train_s, 0.0, 0.0)
    gather_s = max(others * weights / swarm.down, weights / swarm.up)
    broadcast_s = max(weights / swarm.up, weights / swarm.down, others * weights / (swarm.peers * swarm.up))
    latency_s = (4 + 2 * turns(swarm.peers)) * swarm.latency_s
    return RoundCost(swarm.train_s, gather_s + broadcast_s + latency_s, 2 * weights)


def layerwise(swarm: SwarmSpec, share: float) -> RoundCost:
    """Model peers that each train one group of layers, send it to the others and receive the rest.

    `share` is the slowest group's measured share of the time for a whole step.
    """
    sent = (swarm.peers - 1) / swarm.peers * swarm.weights_bytes
    return RoundCost(share * swarm.train_s, sent / swarm.slower + _latency(swarm, 4), sent)


def pipeline(swarm: SwarmSpec, activation_bytes: float, micro: int, share: float) -> RoundCost:
    """Model a pipeline with one stage per peer, where activations flow forwards and gradients back.

    A time slot is the longer of computing and sending a micro-batch. The pipeline fills and drains once per
    batch, which takes `micro + stages - 1` slots plus the latency in both directions (GPipe 2019).

    Args:
        swarm: the peers and their links.
        activation_bytes: one batch's activations at the widest cut.
        micro: micro-batches per batch.
        share: the slowest stage's share of the time for a whole step.
    """
    compute_s = share * swarm.step_s / micro
    travel_s = activation_bytes / micro / swarm.slower if swarm.peers > 1 else 0.0
    slot_s = max(compute_s, travel_s)
    step_s = (micro + swarm.peers - 1) * slot_s + _latency(swarm, 2 * (swarm.peers - 1))
    train_s = micro * compute_s * swarm.round_steps
    sent = 2 * activation_bytes * swarm.round_steps if swarm.peers > 1 else 0.0
    return RoundCost(train_s, step_s * swarm.round_steps - train_s, sent)


def _latency(swarm: SwarmSpec, hops: int) -> Seconds:
    """Return the latency of `hops` consecutive messages."""
    return hops * swarm.latency_s if swarm.peers > 1 else 0.0


class Fit(IntEnum):
    """How well a strategy fits."""

    GOOD = 0
    POSSIBLE = 1
    POOR = 2


class AdviceInputs(Struct, frozen=True, kw_only=True):
    """What is known about a task and the swarm that would train it.

    swarm: the peers and their links, with `round_steps` set to 1.
    layers: the cost of each layer. A model with one layer cannot be split.
    activation_bytes: one batch's output of the widest layer before the last, or 0 if unknown.
    fits: whether one computer can train the whole model.
    uneven: whether the members' data is non-IID.
    unsure: whether no good learning rate is known, or bad minima are likely.
    session_s: how long a member stays online.
    compresses: whether the codec is `auto`, with which some strategies send int8 in place of f32.
    parameters: the number of trained values; 0 assumes that `weights_bytes` is in f32.
    shares_text: whether it is a language model whose members all have the same text.
    """

    swarm: SwarmSpec
    layers: tuple[float, ...] = (1.0,)
    activation_bytes: float = 0.0
    fits: bool = True
    uneven: bool = False
    unsure: bool = False
    session_s: Seconds = math.inf
    compresses: bool = False
    parameters: int = 0
    shares_text: bool = False

    @property
    def values(self) -> float:
        return self.parameters or self.swarm.weights_bytes / 4

    @property
    def prefers_diloco(self) -> bool:
        """Whether a plan would choose it. Step rates do not show how much more its steps teach."""
        is_large = rounds.is_large(self.values, self.swarm.step_s, self.swarm.slower)
        return is_large and self.shares_text and not self.uneven


class Advice(Struct, frozen=True, kw_only=True):
    """The assessment of one strategy.

    speed: the swarm's optimiser steps per second, relative to one computer.
    busy: the share of time that a member spends computing.
    settings: the non-default settings that the estimate assumes.
    """

    strategy: str
    fit: Fit
    speed: float
    busy: float
    round_s: Seconds
    sent_per_hour: float
    why: str
    settings: dict[str, Any] = {}


def advise(inputs: AdviceInputs) -> list[Advice]:
    """Assess every strategy, best first."""
    small = replace(inputs, swarm=replace(inputs.swarm, weights_bytes=inputs.swarm.weights_bytes / 4))
    in_int8 = (_gossip, _federated, _parameter_server) if inputs.compresses else ()
    found = [consider(small if consider in in_int8 else inputs) for consider in STRATEGIES]
    best = max((advice.speed for advice in found if advice.fit is not Fit.POOR), default=1.0)
    judged = [_demote_if_slow(advice, best) for advice in found]
    first = "diloco" if inputs.prefers_diloco else ""
    return sorted(judged, key=lambda advice: (advice.fit, advice.strategy != first, -advice.speed))


def _demote_if_slow(advice: Advice, best: float) -> Advice:
    slow = advice.fit is Fit.GOOD and advice.speed < NEAR_BEST * best and advice.strategy not in SEARCHES
    return replace(advice, fit=Fit.POSSIBLE) if slow else advice


# -- data parallelism ------------------------------------------------------------------------------


def _gossip(inputs: AdviceInputs) -> Advice:
    exchanges = turns(inputs.swarm.peers) if inputs.uneven else 1
    settings, cost = _choose_steps(inputs, 50, lambda swarm: gossip(swarm, exchanges), "exchange_steps")
    if exchanges != 1:
        settings["exchanges"] = exchanges
    why = "pairs of peers exchange weights while they train; peers can join and leave freely"
    if inputs.uneven:
        why += "; uneven data needs several exchanges per round"
    return _data_parallel(inputs, "gossip", cost, why, settings)


def _diloco(inputs: AdviceInputs) -> Advice:
    cost = diloco(inputs.swarm, inputs.values)
    why = "all peers hold the same weights, and average their changes in 2 bits while they train"
    advice = _data_parallel(inputs, "diloco", cost, why, {})
    if advice.fit is Fit.POOR:
        return advice
    if inputs.prefers_diloco:
        return replace(advice, why=f"{advice.why}; the best choice for a model this large")
    if cost.exchange_s > STEPS_MAX * inputs.swarm.step_s:
        return replace(advice, fit=Fit.POOR, why=f"the uplink allows less than a cycle in {STEPS_MAX} steps")
    return replace(advice, fit=Fit.POSSIBLE, why=f"{advice.why}; made for large language models on one text")


def _federated(inputs: AdviceInputs) -> Advice:
    settings, cost = _choose_steps(inputs, 50, federated)
    why = "an elected coordinator collects each round's weights and distributes their mean"
    if inputs.uneven:
        why += "; SCAFFOLD keeps members with uneven data from drifting apart"
        settings |= {"algorithm": "scaffold"}
    return _data_parallel(inputs, "federated", cost, why, settings)


def _allreduce(inputs: AdviceInputs) -> Advice:
    settings, cost = _choose_steps(inputs, 16, ring)
    why = "all peers continue from exactly the same mean with minimal traffic, but wait for the slowest"
    return _data_parallel(inputs, "allreduce", cost, why, settings, waits=True)


def _parameter_server(inputs: AdviceInputs) -> Advice:
    settings, cost = _choose_steps(inputs, 8, parameter_server)
    why = "a few members aggregate all updates, so their connections carry all the traffic"
    return _data_parallel(inputs, "parameter_server", cost, why, settings, waits=True)


def _data_parallel(
    inputs: AdviceInputs,
    name: str,
    cost: RoundCost,
    why: str,
    settings: dict[str, Any],
    *,
    waits: bool = False,
) -> Advice:
    """Assess a strategy in which every peer trains the whole model on its own part of the data."""
    swarm = inputs.swarm
    lost = 1 - math.exp(-swarm.peers * cost.round_s / inputs.session_s) if waits else 0.0
    speed = swarm.peers * cost.busy * (1 - lost / 2)
    if lost > 0.05:
        why += f"; {percent(lost)} of rounds are repeated because a peer leaves"
    if not inputs.fits:
        fit, why = Fit.POOR, TOO_LARGE
    elif speed <= 1:
        fit, why = Fit.POOR, f"no faster than one computer: {_slow(cost)}"
    elif inputs.unsure:
        fit, why = Fit.POSSIBLE, f"{why}; a bad learning rate affects all peers"
    else:
        fit = Fit.GOOD
    return _advice(name, fit, speed, cost, why, settings)


def _choose_steps(
    inputs: AdviceInputs, default: int, cost_of: Callable[[SwarmSpec], RoundCost], name: str = "round_steps"
) -> tuple[dict[str, Any], RoundCost]:
    """Lengthen rounds until peers are busy. Return the setting, unless it is the default, and the cost."""
    steps = default
    while True:
        cost = cost_of(replace(inputs.swarm, round_steps=steps))
        if cost.busy >= BUSY_ENOUGH or steps >= STEPS_MAX:
            return ({} if steps == default else {name: steps}), cost
        steps = min(STEPS_MAX, 2 * steps)


# -- independent search ----------------------------------------------------------------------------


def _restart(inputs: AdviceInputs) -> Advice:
    """Assume the defaults: every 12 s, a quarter of the peers look for better weights."""
    swarm = inputs.swarm
    sent = swarm.weights_bytes / 4 if swarm.peers > 1 else 0.0
    cost = RoundCost(12.0, sent / swarm.slower, sent, overlaps=True)
    why = "each peer has its own initial weights and learning rate; those behind restart from the best"
    return _search(inputs, "restart", cost, why)


def _polytope(inputs: AdviceInputs) -> Advice:
    cost = gossip(replace(inputs.swarm, round_steps=50))
    why = "worse peers move along a line through the others' mean, which weeds out bad learning rates"
    return _search(inputs, "polytope", cost, why)


def _search(inputs: AdviceInputs, name: str, cost: RoundCost, why: str) -> Advice:
    settings: dict[str, Any] = {"lr_spread": 2.0} if inputs.unsure else {}
    if not inputs.fits:
        return _advice(name, Fit.POOR, 1.0, cost, TOO_LARGE, settings)
    if not inputs.unsure:
        why += "; this helps when runs vary a lot, and hardly at all otherwise"
    return _advice(name, Fit.GOOD if inputs.unsure else Fit.POSSIBLE, cost.busy, cost, why, settings)


# -- model parallelism -----------------------------------------------------------------------------


def _layerwise(inputs: AdviceInputs) -> Advice:
    blocks = balanced(inputs.layers, inputs.swarm.peers, FORWARD_SHARE)
    share = max(_block_cost(inputs.layers, block) for block in blocks) / sum(inputs.layers)
    settings, cost = _choose_steps(inputs, 16, lambda swarm: layerwise(swarm, share))
    speed = cost.busy / share
    if len(blocks) < 2:
        return _unsplittable(inputs, "layerwise", cost)
    fit = Fit.GOOD if speed > 1 and inputs.fits else Fit.POOR
    why = f"{len(blocks)} groups of layers train in parallel, each with its own loss"
    if speed <= 1:
        why = f"no faster than one computer: {_slow(cost)}"
    return _advice("layerwise", fit, speed, cost, why, settings)


def _pipeline(inputs: AdviceInputs) -> Advice:
    blocks = balanced(inputs.layers, inputs.swarm.peers)
    share = max(sum(inputs.layers[first:last]) for first, last in blocks) / sum(inputs.layers)
    swarm = replace(inputs.swarm, peers=len(blocks))
    cost = pipeline(swarm, inputs.activation_bytes, MICRO, share)
    speed = inputs.swarm.step_s / cost.round_s if cost.round_s else 1.0
    if len(blocks) < 2:
        return _unsplittable(inputs, "pipeline", cost)
    sent = human_bytes(2 * inputs.activation_bytes)
    if not inputs.fits:
        fit, why = Fit.GOOD, f"the model fits only when split: {len(blocks)} members hold one stage each"
    elif speed <= 1:
        fit, why = Fit.POOR, f"no faster than one computer: each step sends {sent} of activations"
    else:
        fit, why = Fit.POSSIBLE, f"{len(blocks)} stages, {sent} of activations per step: needs fast links"
    return _advice("pipeline", fit, speed, cost, why, {})


def _unsplittable(inputs: AdviceInputs, name: str, cost: RoundCost) -> Advice:
    why = "the model cannot be split into layers" if inputs.swarm.peers > 1 else "there are no other peers"
    return _advice(name, Fit.POOR, 1.0, cost, why, {})


def _block_cost(layers: tuple[float, ...], block: tuple[int, int]) -> float:
    first, last = block
    return FORWARD_SHARE * sum(layers[:first]) + sum(layers[first:last])


def _advice(name: str, fit: Fit, speed: float, cost: RoundCost, why: str, settings: dict[str, Any]) -> Advice:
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


def _slow(cost: RoundCost) -> str:
    took, trained = lasting(cost.exchange_s), lasting(cost.train_s)
    return f"sending {human_bytes(cost.sent_bytes)} takes {took} for every {trained} of training"


STRATEGIES: tuple[Callable[[AdviceInputs], Advice], ...] = (
    _gossip,
    _diloco,
    _federated,
    _allreduce,
    _parameter_server,
    _restart,
    _polytope,
    _layerwise,
    _pipeline,
)
"""In order of preference, which breaks ties."""
