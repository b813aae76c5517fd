"""When a plan prefers `diloco` to `gossip`, and what its cycles cost. Does not import torch."""

from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.rounds.schedule import CYCLE_S_PER_MEMBER

DILOCO_BELOW_BITS = 2.0
"""With fewer bits of uplink per parameter and step, `gossip` exchanges too rarely to do as well."""

DILOCO_FROM_PARAMETERS = 10**7
"""From here a GPT from scratch learns faster with `diloco` (measured). A smaller one keeps `gossip`, whose
members need not all reach each other."""

OVERHEAD = 1.03
"""What scales and messages add to the encoded values."""

FRAGMENTS = 32

CYCLE_STEPS_MIN = 16
CYCLE_MIN_S = 8.0
"""With the default settings, a cycle is never shorter than either."""

LINE_USE = 0.84
"""The share of the uplink that rounds fill on average."""

CATCH_UP_BYTES = 6
"""Per parameter: a snapshot of the shared weights."""

MEMORY_BYTES = 7.5
"""Per parameter: the shared weights, their momentum, their recent past and a round's updates."""


TEST_BYTES = 1.4e6
"""What a test of a usual uplink sends."""

FIRST_TESTS_BYTES = 2 * 2.43e6
"""What the two tests at the start send on a fast uplink."""


def testing_bytes(run_s: Seconds) -> float:
    """Return what a member sends to measure its uplink: twice at the start, and then every hour."""
    return TEST_BYTES * (2 + run_s // 3600)


def bits_per_step(parameters: float, step_s: Seconds, uplink: float) -> float:
    """Return the bits per parameter that an uplink, in bytes a second, carries during one step."""
    return 8 * uplink * step_s / max(1, parameters)


def is_large(parameters: float, step_s: Seconds, uplink: float, *, is_pretrained: bool = False) -> bool:
    """Return whether a model is too large for `gossip` to do as well as `diloco`."""
    if parameters >= DILOCO_FROM_PARAMETERS and not is_pretrained:
        return True
    return bits_per_step(parameters, step_s, uplink) < DILOCO_BELOW_BITS


def cycle_bytes(parameters: float, computers: int | None = None) -> float:
    """Return what a member sends in a cycle: its update and means, less its own slice. None gives a bound."""
    from p2ptrain.trainer.diloco import rule  # numpy would slow down every command's start

    return 2 * rule.BITS / 8 * OVERHEAD * parameters * (1 - 1 / computers if computers else 1)


def shortest_s(computers: int) -> Seconds:
    """Return the length of a cycle if neither the uplink nor the steps hold it up."""
    return max(CYCLE_MIN_S, computers * CYCLE_S_PER_MEMBER)


def sending_s(parameters: float, uplink: float, computers: int | None = None) -> Seconds:
    """Return the length of the shortest cycle that an uplink allows."""
    return cycle_bytes(parameters, computers) / (LINE_USE * uplink)
