"""How much sooner a group reaches a loss than one computer. The plan, `status` and the page all use this.

Only the noise in a gradient shrinks with more examples (McCandlish 2018, arXiv 1812.06162). Noise and signal
are equal at the *critical batch*, so members whose own batches come near it gain little from each other.
MEASUREMENTS.md compares the formula with what was measured.
"""

SCALE_PARAMETERS = 140_000
SCALE_CRITICAL_TOKENS = 3000
"""Fitted to the scale model."""

CRITICAL_POWER = 0.68
"""This gives 125 million parameters about the best batch of Bergsma 2025 (arXiv 2505.13738), and so the scale
model's gains. Nobody has measured them at that size."""

HALF_CYCLES = 12.0
"""A large group with this many cycles has half of its gain (fitted to the prototype)."""


def critical_tokens(parameters: int) -> int:
    """Return the critical batch of a GPT from scratch."""
    return int(SCALE_CRITICAL_TOKENS * (parameters / SCALE_PARAMETERS) ** CRITICAL_POWER)


def signal_share(step_tokens: int, critical: int) -> float:
    """Return the share of a gradient's squared length that is no noise."""
    return step_tokens / (step_tokens + critical)


def speedup(members: float, signal: float, cycles: float) -> float:
    """`members` counts batches with this share of `signal`. `cycles` is of the whole run, and may be inf."""
    if members <= 1:
        return members
    synchronous = members / (1 + signal * (members - 1))
    return synchronous / (1 + (1 - 1 / members) * HALF_CYCLES / max(cycles, 1.0))
