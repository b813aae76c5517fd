"""The mathematics of `gossip`, with its constants.

    every step:        own += the optimiser's step, for `gain` times the batch
    every `interval`:  own += ratio / (1 + ratio) * (their snapshot - own snapshot)

Averaging only removes noise. It saves time when each member also takes longer steps, as a larger batch would
allow. `federated`, `allreduce` and `parameter_server` use the same gain and interval.
"""

import math

# -- the gain ------------------------------------------------------------------------------------------

DRIFT = 32.0
"""Members drift apart between exchanges: the gain stays below this / sqrt(steps between them) (measured)."""

CRITICAL = 2.0
"""The gain stays below about this many times the critical batch size, counted in members (measured)."""

FADE = 0.1
"""In this last share of a planned run the gain returns to 1, so that members end close together."""

RISE_STEPS = 300
"""Steps for the gain to reach its target. A faster rise ends worse (measured)."""

MUON_RISE_STEPS = 20
"""The same rise for Muon, whose steps cannot blow up early (measured)."""

LATE_RISE_STEPS = 50
"""The same rise for a member that joins or returns later, when training is stable (guess)."""

TUNING_RISE_STEPS, TUNING_APART = 10, 30
"""The rise and the exchange interval on a frozen base, where runs are short and stable."""

MEMBERS_MAX = 16
"""More members neither speed up the rise nor shorten the interval."""

# -- what the gain does to an optimiser, in `trainer/training/learning_rate.py` ------------------------

MOMENTUM_POWER = 0.5
"""Momentum multiplies the step by gain ** this. In SGD, the rest goes into the learning rate (measured)."""

RATE_POWER = 0.5
"""Other optimisers multiply their learning rate by gain ** this (Malladi 2022, arXiv 2205.10287)."""

MUON_POWER, SLOW_POWER = 0.65, 0.65
"""The same for the rate of Muon's matrices, and for its slow momentum. They sum to more than 1 because a mean
of orthogonal updates is short (measured)."""

HORIZON_POWER = 1 / 3
"""Muon's momentum gets shorter by gain ** this, or its lag would add to the slow momentum's (measured)."""

TUNING_GAIN_MAX = 4.0
"""For adapters the whole gain, up to this, goes into the learning rate. Each member's Adam divides by its own
noise, so the mean of n members at n times the rate has the drift and noise of n single steps."""

LEAD_MAX = 4.0
"""Long momentum oscillates. Extra weight on the newest gradient, up to this, damps it, as in quasi-hyperbolic
momentum (Ma 2019, arXiv 1810.06801; the value is measured)."""

SLOW_STEPS, SLOW_EXCHANGES = 15, 2
"""Slow momentum averages over this many steps or exchanges, whichever is longer (measured)."""

# -- the interval --------------------------------------------------------------------------------------

PATIENCE_STEPS = 600
"""Exchanging every H steps loses about H * members / this of the progress (measured); in a longer run, H *
members / the steps so far (guess)."""

COST_SHARE = 0.04
"""Exchanges beside training may take this share of the time for each doubling of the members, up to 16."""

COST_MIN = 0.1
"""An exchange is taken to cost at least this many steps."""

USUAL_STEPS = 50
"""The interval of `gossip` where the cost of an exchange does not decide."""

DIFFERENT_APART = 20
"""The interval if members' data differ. At 50 steps, they lose five points on skewed MNIST (measured)."""

ALIKE_FROM = 0.5
"""Two peers count equally if one has at least this share of the other's steps (guess)."""

EXCHANGES_MIN = 64
"""If such members' steps are far quicker than an exchange, they wait, so that their run has this many."""

TEXT_APART = 16
"""The interval for a language model, if the uplink allows. At 50 steps, members of a young model drift so far
apart that their mean is worse than either, and they refuse each other (measured)."""

LATE_INTERVALS, LATE_FRAGMENTS = 2, 4
"""Weights are late if their exchange takes twice the shortest interval. From there on, members with their own
texts do better with a quarter at a time (measured)."""

YOUNG_EXCHANGES = 4
"""For this many intervals, a member with its own text gives way to a senior's weights (guess)."""

STALLED = 8
"""The interval grows by up to this factor while the loss does not improve (guess)."""

# -- a partner's share ---------------------------------------------------------------------------------

STALE, STALE_INTERVAL_MIN = 3.0, 15
"""Weights are stale if they lag a partner's by 3 exchange intervals of at least 15 steps each (guess)."""

STALE_RATIO = 30.0
"""Current weights count this many times as much as stale ones (measured)."""

RATIO_MAX = 9.0
"""Keeps a partner's share between 0.1 and 0.9 (guess)."""

UNLIKE, WEIGHT_MAX = 3.0, 9.0
"""A partner that is 3 times slower has no share in the final averaging. Speeds are capped at 9 (guess)."""


def gain_max(members: float, apart: float | None, critical: float) -> float:
    """Return the gain that members support who exchange every `apart` steps, or have not yet."""
    by_drift = 1.0 if apart is None else max(1.0, DRIFT / math.sqrt(apart))
    return min(members, by_drift, 1 + CRITICAL * critical)


def rise_steps(first_step: int, *, is_muon: bool, fine_tunes: bool) -> int:
    if fine_tunes or is_muon:
        return TUNING_RISE_STEPS if fine_tunes else MUON_RISE_STEPS
    return RISE_STEPS if first_step < RISE_STEPS else LATE_RISE_STEPS


def next_gain(gain: float, aim: float, members: int, risen: float, left: float) -> float:
    """Return the gain for the next steps, which rises to its aim and fades at the end.

    `risen` is the latest steps' share of `rise_steps`, and `left` the share of the run that remains.
    """
    faded = 1 + max(0.0, aim - 1) * min(1.0, max(0.0, left) / FADE)
    return min(faded, gain + (min(members, MEMBERS_MAX) - 1) * risen)


def interval(cost: float, members: int, step: int, *, overlaps: bool, is_slow: bool) -> float:
    """Return the steps between exchanges that cost `cost` steps each.

    At sqrt(cost * patience), as much time goes into exchanges as is lost by drifting apart. `overlaps`:
    training continues meanwhile. `is_slow`: transfers take seconds, and soon use up the budget.
    """
    cost, members = max(COST_MIN, cost), min(max(2, members), MEMBERS_MAX)
    share = COST_SHARE if is_slow else COST_SHARE * math.log2(members)
    return max(math.sqrt(cost * max(PATIENCE_STEPS, step) / members), cost / share if overlaps else 2 * cost)


def apart_max(run_steps: int, exchanges_min: int = 0) -> int:
    """Return the most steps between exchanges of members with different data, unless traffic sets them."""
    exchanges = exchanges_min or EXCHANGES_MIN
    return max(DIFFERENT_APART, run_steps // exchanges) if run_steps else USUAL_STEPS


def ratio(own: int, theirs: int, stale_steps: float, slack: int) -> float:
    """Return a partner's weight relative to this member's, by the steps behind both; see `Staleness`.

    A partner that is halfway to stale already counts little, or it would hold the swarm back. That partner
    still gives this member an equal weight, as a larger one is refused unless it lowers the loss.
    """
    young, old = sorted((own, theirs))
    if old - young > stale_steps:
        return STALE_RATIO if theirs > own else 1 / STALE_RATIO
    if own - theirs > stale_steps / 2:
        return 1 / RATIO_MAX
    if old - young <= slack or young >= ALIKE_FROM * old:
        return 1.0
    return min(max(theirs / max(own, 1), 1 / RATIO_MAX), RATIO_MAX)
