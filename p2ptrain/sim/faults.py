"""Faults to inject into a simulation: network failures, crashes and Byzantine peers."""

import math
from enum import StrEnum
from random import Random
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.protocol.messages import Report, Signable
from p2ptrain.protocol.types import Seconds

CLAIM = 1e-6
"""The loss that liars claim."""

RUBBISH_SHARE = 0.02
"""The probability that a liar sends random bytes along with a message."""

ROLES = ("contributor", "aggregator", "both")


class Faults(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The faults of a simulated swarm. Fractions are between 0 and 1.

    latency_s: the mean one-way delay, which has a long tail.
    upload: each peer's bytes per second, which its transfers share; 0 is unlimited.
    loss, duplicate: the fraction of messages that are lost or delivered twice. Transfers can be lost too.
    reorder: the fraction of messages that are delayed by up to a second.
    churn: the fraction of time that each peer is down. It crashes and resumes from its checkpoint.
    session_s: the mean uptime between crashes.
    partition: the fraction of time that the swarm is split in two.
    partition_s: the mean duration of a partition.
    slow: the fraction of peers that are ten times slower.
    liars: the fraction of peers that claim the best loss, offer poisoned weights and send random bytes.
    attack: a `Poison` value, or `mixed`.
    role: one of `ROLES` makes liars quiet. They send no random bytes, claim no false loss, and poison only
        what they send in that role.
    clock_jumps: the fraction of inputs at which a peer's clock jumps ahead by up to an hour.
    until_s: when the failures stop, so that a run shows whether the swarm recovers.
    """

    latency_s: Seconds = 0.05
    upload: float = 0.0
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    churn: float = 0.0
    session_s: Seconds = 60.0
    partition: float = 0.0
    partition_s: Seconds = 15.0
    slow: float = 0.0
    liars: float = 0.0
    attack: str = "mixed"
    clock_jumps: float = 0.0
    until_s: Seconds = float("inf")
    role: str = ""

    def cleared(self) -> Faults:
        """Return the faults that remain after `until_s`: delays and liars, but no failures."""
        return replace(self, loss=0.0, duplicate=0.0, reorder=0.0, churn=0.0, partition=0.0, clock_jumps=0.0)


def draw(seed: int) -> Faults:
    """Draw random faults. Each is off for a third of the seeds, and of random strength otherwise."""
    rng = Random(seed)

    def some(most: float) -> float:
        return 0.0 if rng.random() < 1 / 3 else rng.uniform(0, most)

    return Faults(
        latency_s=rng.uniform(0.005, 0.3),
        upload=0.0 if rng.random() < 0.5 else rng.uniform(1e4, 1e6),
        loss=some(0.4),
        duplicate=some(0.3),
        reorder=some(0.3),
        churn=some(0.4),
        session_s=rng.uniform(5, 40),
        partition=some(0.4),
        partition_s=rng.uniform(3, 15),
        slow=some(0.3),
        liars=some(0.25),
        clock_jumps=some(0.002),
        until_s=rng.uniform(40, 120),
    )


def claim(statement: Signable) -> Signable:
    """Falsify a report so that it claims the best loss."""
    if not isinstance(statement, Report) or statement.offer is None:
        return statement
    return replace(statement, loss=CLAIM, offer=replace(statement.offer, loss=CLAIM))


class Poison(StrEnum):
    """How a liar changes its weights before offering them."""

    FLIP = "flip"
    CLAIM = "claim"
    NAN = "nan"
    SCALE = "scale"
    SHIFT = "shift"
    ZEROS = "zeros"
    MINUS = "minus"
    NOISE = "noise"
    ALIE = "alie"
    ECHO = "echo"


class Distortion(NamedTuple):
    """weights <- factor * weights + shift * rms(weights) * (+1, -1, +1 ...) + noise * N(0, 1)."""

    factor: float
    shift: float = 0.0
    noise: float = 0.0


CHANGES = {
    Poison.FLIP: Distortion(-4.0),  # reversed and amplified
    Poison.CLAIM: Distortion(1.0),  # honest weights with a false loss
    Poison.NAN: Distortion(math.nan),
    Poison.SCALE: Distortion(100.0),
    Poison.SHIFT: Distortion(1.0, shift=0.1),  # a small bias, the same for all liars
    Poison.ZEROS: Distortion(0.0),
    Poison.MINUS: Distortion(-1.0),  # cancels the other peers' weights in an average
    Poison.NOISE: Distortion(1.0, noise=1.0),
    Poison.ALIE: Distortion(1.0),  # honest until it has seen other peers' weights
    Poison.ECHO: Distortion(1.0),  # in rounds, the last mean in place of an update
}

ALIE_DEVIATIONS = 1.5
"""The attack "A little is enough" (Baruch 2019) sends mean - 1.5 standard deviations of recent downloads."""

SEEN_MAX = 4
"""The number of downloads that it uses (guess)."""

MIXED = (Poison.FLIP, Poison.CLAIM, Poison.NAN)
"""The `mixed` attack assigns these to the liars in rotation."""

QUIET_MIXED = (Poison.FLIP, Poison.SCALE, Poison.NOISE)
"""The same for quiet liars."""


def poison_of(attack: str, number: int, *, is_quiet: bool = False) -> Poison:
    """Return the n-th liar's poison. Raises ValueError for an unknown attack."""
    mixed = QUIET_MIXED if is_quiet else MIXED
    return mixed[number % len(mixed)] if attack == "mixed" else Poison(attack)
