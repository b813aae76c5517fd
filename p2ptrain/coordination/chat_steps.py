"""For how long a member trains on its own chats. The plan and `strategies/summaries/` both go by this."""

from math import ceil

from msgspec import Struct

PASSES = 3
"""Over a large file: the default of transformers' `Trainer`."""

PASSES_MAX, STEPS_MIN, STEPS_MAX = 20, 200, 1000
"""The limit for a file that is learnt by heart. SmolLM2-135M needs a third to a half of it (measured)."""

SECONDS_MAX = 12 * 3600.0
"""No member's file asks for more steps than the planned computer takes in this time."""

RIGHT = 0.97
"""A file counts as learnt once this share of its answers is right."""

FORGOTTEN = 0.08
"""A member trains again if the combined adapter has this share of its answers more wrong than its own had."""

REPAIRS_MAX = 3
"""It does that so often for the same files and the same members, for up to half of its limit."""


class Unseen(Struct, frozen=True):
    """The share of the `answers` that were right in so many chats, just before the model trained on them."""

    answers: float
    chats: int


class ChatsView(Struct, frozen=True):
    """A member's chats in a swarm that combines adapters. Its `accuracy` then counts whole answers.

    is_memorised: whether they are few, and are learnt whole. Its scores are then on trained chats.
    unseen: the score on those that were held out at first.
    """

    is_memorised: bool
    unseen: Unseen | None = None


def steps_max(epoch_steps: int, *, is_memorised: bool) -> int:
    usual = PASSES * epoch_steps
    return max(usual, min(max(PASSES_MAX * epoch_steps, STEPS_MIN), STEPS_MAX)) if is_memorised else usual


def steps_before_all(epoch_steps: int, steps: int) -> int:
    """Return how many of so many first steps leave the held-out chats of a small file out."""
    return min(PASSES * epoch_steps, ceil(steps / 2))
