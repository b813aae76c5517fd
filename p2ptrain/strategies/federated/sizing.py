"""How the rounds of edition 2 follow from the number of nodes and the run's length.

They are made for Muon, whose steps have a fixed length. Most of one node's step is noise, which the mean
cancels, so the mean of many is short. A higher rate on the nodes and Nesterov momentum on the mean make up
for that. The constants were chosen on validation images of CIFAR-10.
"""

import math

from p2ptrain.strategies.federated.protocol import USUAL_STEPS

ROUNDS = 40
"""A run has this many rounds, times the root of the number of nodes. More nodes need more."""

STEPS_MIN = 2
"""With one step a round, nodes would spend more time on checks than on training."""

MOMENTUM_POWER, RATE_POWER = 0.4, 0.25
"""The momentum and the rate each lengthen the step by this power of the number of nodes."""

NODES_MAX = 64
"""Beyond this, the rules were not measured, and more nodes change nothing."""


def round_steps(nodes: int, run_steps: int) -> int:
    """Return a round's steps, if each node takes `run_steps` in all."""
    rounds = ROUNDS * math.sqrt(min(nodes, NODES_MAX))
    return min(max(STEPS_MIN, round(run_steps / rounds)), USUAL_STEPS)


def momentum(nodes: int) -> float:
    """Return the outer momentum, which is 0 for one node."""
    return 1 - math.pow(min(nodes, NODES_MAX), -MOMENTUM_POWER)


def rate_factor(nodes: int) -> float:
    """Return what multiplies one computer's learning rate."""
    return math.pow(min(nodes, NODES_MAX), RATE_POWER)


def tested_share(nodes: int) -> float:
    """Return the share of a delta to evaluate: the one that has as much noise as the mean of all.

    Half of an honest delta can raise the loss, although the mean lowers it.
    """
    return 1 / math.sqrt(max(4, nodes))
