"""Tables of what the hours buy: the fortnight that learns, its yardstick, the recipe, and continuing."""

from statistics import fmean

from benchmarks.tables.rows import Rows, mean_and_span, table
from lab.results import STEP_TOKENS, STEPS, fortnights, latest, speedup
from p2ptrain.coordination import gain
from p2ptrain.planning.group import CYCLES

SCHEDULES = "the default", "warm-up of 10 %, decay to 0", "warm-up of 30 %, decay to 0"


@table
def fortnight() -> Rows:
    yield "members", "steps of each", "test loss", "speedup", "by the plan's formula", "runs"
    signal = gain.signal_share(STEP_TOKENS, gain.SCALE_CRITICAL_TOKENS)
    for members, steps in STEPS.items():
        runs = fortnights(members, steps)
        loss = fmean(one["loss"] for one in runs)
        planned = gain.speedup(members, signal, CYCLES)
        yield (
            members,
            f"{steps:,}",
            f"{loss:.3f}",
            mean_and_span(map(speedup, runs), 1),
            f"{planned:.1f}",
            len(runs),
        )


@table
def yardstick() -> Rows:
    yield "tokens in the run", "test loss", "best batch, in tokens", "best learning rate", "best schedule"
    for one in latest("days.alone")[-1]["points"]:
        tokens = f"{one['steps'] * STEP_TOKENS:,}"
        batch = f"{one['batches'] * STEP_TOKENS:,}"
        yield tokens, f"{one['loss']:.3f}", batch, one["rate"], SCHEDULES[one["schedule"]]


@table
def continuing() -> Rows:
    run = latest("daemons.continuing")[-1]
    titles = {
        "untouched": "SmolLM2-135M, untouched",
        "scratch": "`1m` from scratch",
        "continued": "SmolLM2-135M, continued",
    }
    yield "model", "bits per byte on unseen Georgian", "bits per byte on unseen English"
    for name, title in titles.items():
        yield title, f"{run[name]['own']:.3f}", f"{run[name]['general']:.3f}"
