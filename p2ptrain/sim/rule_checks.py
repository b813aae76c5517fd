"""Checks the codec and the outer optimiser of `diloco` by themselves, for whoever has changed `rule.py`.

The simulated swarms cannot: their slices have two values, and their runs are too short for momentum.
Each check returns what is wrong, or an empty string.
"""

from collections.abc import Callable
from contextlib import suppress

import numpy as np

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.strategies.diloco import Config
from p2ptrain.trainer.diloco import rule
from p2ptrain.trainer.diloco.rule import Values

COUNTS = (0, 1, 7, 5003)
"""Slices can have any length. The last spans blocks and ends inside a byte."""

CYCLES = 300
"""Enough for a codec that sends one value in a hundred."""

LEFT_MAX = 0.1
"""The share of an update, or of the distance to the optimum, that may remain after that."""

SIZE_SLACK = 1.25
"""A piece may differ from `BITS` by this factor, which leaves room for scales and headers."""

MEMBERS = 16


def _normal(count: int) -> Values:
    return np.random.default_rng(count).standard_normal(count, np.float32)


def _sends_everything() -> str:
    for count in COUNTS:
        left = _normal(count)
        whole = rule.norm(left)
        for _ in range(CYCLES):
            try:
                sent = rule.decode(rule.encode(left), count)
            except WeightsError as error:
                return f"`decode` refuses what `encode` made: {error.message}"
            if (sent.shape, sent.dtype) != (left.shape, left.dtype):
                return f"`decode` returns {sent.dtype} of shape {sent.shape} for {count} float32 values"
            left = left - sent
            if not LEFT_MAX * whole < rule.norm(left) < whole / LEFT_MAX:
                break
        if not rule.norm(left) <= LEFT_MAX * whole:
            return f"with error feedback, {rule.norm(left) / whole:.0%} of {count} values remains unsent"
    return ""


def _has_its_size() -> str:
    bits = 8 * len(rule.encode(_normal(count := 100_000))) / count
    is_close = rule.BITS / SIZE_SLACK <= bits <= rule.BITS * SIZE_SLACK
    return "" if is_close else f"`encode` takes {bits:.2f} bits for a value, but `BITS` is {rule.BITS:g}"


def _refuses_damage() -> str:
    piece = rule.encode(_normal(count := COUNTS[-1]))
    for name, damaged in {"is cut short": piece[:-1], "has all bits set": b"\xff" * len(piece)}.items():
        try:
            values = rule.decode(damaged, count)
        except WeightsError:
            continue
        if values.shape != (count,) or not np.isfinite(values).all():
            return f"`decode` must raise WeightsError or return {count} finite values if a piece {name}"
    return ""


def _converges() -> str:
    """In each direction, a cycle's steps cover another share of the way to the optimum."""
    rate, momentum = Config().outer(MEMBERS, 1, np.inf)
    shares = np.linspace(0.02, 0.5, 64, dtype=np.float32)
    distance, velocity = np.ones_like(shares), np.zeros_like(shares)
    for _ in range(CYCLES):
        distance = distance - rule.outer_step(velocity, shares * distance, rate, momentum)
        velocity = rule.from_bfloat16(rule.to_bfloat16(velocity))
        if not (worst := float(np.abs(distance).max())) < 1 / LEFT_MAX:
            break
    settings = f"rate {rate:.2f} and momentum {momentum:.2f}"
    return "" if worst <= LEFT_MAX else f"with {settings}, {worst:.0%} of the distance remains"


def _is_repeatable() -> str:
    """Members compare their shared weights by hash. Only `encode` may be random: its result is sent."""
    piece = rule.encode(_normal(count := COUNTS[-1]))

    def step() -> bytes:
        velocity = _normal(count)
        return rule.outer_step(velocity, _normal(count), 1.0, 0.5).tobytes() + velocity.tobytes()

    with suppress(WeightsError):  # the first check reports that
        if rule.decode(piece, count).tobytes() != rule.decode(piece, count).tobytes():
            return "`decode` gives two results for one piece"
    return "" if step() == step() else "`outer_step` gives two results for the same arguments"


RULE_CHECKS: dict[str, Callable[[], str]] = {
    "its codec sends all of an update in time": _sends_everything,
    "its codec has the size that it states": _has_its_size,
    "its codec refuses damaged pieces": _refuses_damage,
    "its outer optimiser converges with momentum": _converges,
    "its rule gives the same bits twice": _is_repeatable,
}
