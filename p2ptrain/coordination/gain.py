"""How much sooner a group reaches a loss than one computer. The plan and `diloco` use this.

Only the noise in a gradient shrinks with more examples (McCandlish 2018, arXiv 1812.06162). Noise and signal
are equal at the *critical batch*, so members whose own batches come near it gain little from each other.
docs/RESULTS.md compares the formula with what was measured. Other strategies have theirs in `speedup.py`.
"""

SCALE_PARAMETERS = 140_000
SCALE_CRITICAL_TOKENS = 8000
"""Fitted, with `DRIFT`, to 2, 4 and 12 members of the scale model. Larger groups are an extrapolation."""

CRITICAL_POWER = 0.68
"""This gives the usual batches of `125m` and `350m` about the scale model's gains. It is an assumption."""

DRIFT = 0.35
"""However often they exchange, members need up to this share more tokens than one computer."""

HALF_CYCLES = 12.0
"""With so few cycles, a large group needs as many tokens again (fitted to the prototype)."""

HALVES_FROM, HALVED_GAIN = 2.0, 1.1
"""Members halve their batches once the whole ones add up to so many critical batches, and gain this by it.
With fewer, the optimiser's extra steps would cost a GPU as much as they gain (measured)."""


def critical_tokens(parameters: int) -> int:
    """Return the critical batch of a GPT from scratch."""
    return int(SCALE_CRITICAL_TOKENS * (parameters / SCALE_PARAMETERS) ** CRITICAL_POWER)


def signal_share(step_tokens: int, critical: int) -> float:
    """Return the share of a gradient's squared length that is no noise."""
    return step_tokens / (step_tokens + critical)


def synchronous(members: float, signal: float) -> float:
    """Return the speedup of so many batches, each with this share of `signal`, if exchanges cost nothing."""
    return members / (1 + signal * (members - 1))


def speedup(members: float, signal: float, cycles: float) -> float:
    """Return the same under `diloco`. `cycles` is of the whole run, and may be inf."""
    if members <= 1:
        return members
    waste = (1 - 1 / members) * (DRIFT + HALF_CYCLES / max(cycles, 1.0))
    found = synchronous(members, signal) / (1 + waste)
    is_halved = members * signal >= HALVES_FROM * (1 - signal)
    return found * HALVED_GAIN if is_halved else found
