"""The README's table. Each row repeats a figure of another table, beside its baseline."""

import math
from statistics import fmean

from benchmarks.methods.common import mean_of, select
from benchmarks.methods.experiments import reported
from benchmarks.tables.chats import runs, shares
from benchmarks.tables.homes import last_job
from benchmarks.tables.methods import PUBLISHED_FEDERATED
from benchmarks.tables.rows import Rows, table
from lab.results import latest, speedups, stored

REAL, SIMULATED = "real daemons", "simulator"


@table
def headline() -> Rows:
    yield "who", "measure", "p2ptrain", "what they could do instead", "from"
    gains = ", ".join(f"{one:.1f}" for one in speedups().values())
    alone = "1 on one tuned computer"
    yield "2, 4 and 12 people share a text", "speed to the same loss", gains, alone, SIMULATED

    (rounds,) = latest("daemons.homes", "rounds mixed --leavers")
    yield (
        "12 homes behind routers; three leave and return",
        "work that reaches the model",
        f"{rounds['kept_percent']:.1f} % of updates; {last_job()['kept_percent']:.1f} % of tokens",
        "100 % on one computer",
        REAL,
    )

    apart, merged, pooled = (shares(runs("labels")[way]) for way in ("apart", "merged", "pooled"))
    yield (
        "2 friends keep different chats, and never meet",
        "each one's new messages labelled right",
        apart,
        f"{merged} with merged adapters; {pooled} if they share the chats",
        REAL,
    )

    ours, pooled = map(_right_on_photos, ("right", "logistic"))
    measure = "accuracy on waste and animals"
    yield "3 friends keep different photos", measure, ours, f"{pooled} if they share them", "one process"

    yield _federation()

    tables = {one["table"]: one for one in latest("simulated.tables", by="table")}
    given = {one["table"]: one for one in latest("simulated.own_rows", by="table")}
    for name, who, measure in (
        ("diamonds", "4 owners keep similar tables", "accuracy"),
        ("housing", "4 regions keep different tables", "error; lower is better"),
    ):
        found = tables[name]
        ours, own, shared = map(_score, (found["p2ptrain"], [found["trees alone"]], [found["trees pooled"]]))
        if name == "housing":  # regions get models of their own
            ours = f"{math.sqrt(given[name]['square']):,.0f}"
        yield (
            who,
            measure,
            ours,
            f"{own} with their own boosted trees; {shared} if they share the rows",
            SIMULATED,
        )


def _right_on_photos(key: str) -> str:
    runs = {one["data"]: one for one in stored("pictures.photos") if "dinov2" in one["model"]}
    means = (fmean(deal[key] for deal in runs[data]["deals"]) for data in ("waste, 37 of a class", "trap"))
    return " and ".join(f"{one:.1f}" for one in means) + " %"


def _federation() -> tuple[str, ...]:
    setting = "VGG-16, independent"
    rows = select(reported("federated"), setting=setting)
    accuracy, parameters, passes, rounds, sent = (
        mean_of(rows, key) for key in ("accuracy", "parameters", "passes", "rounds", "sent_bytes")
    )
    costs = f"{parameters / 1e6:.1f}M parameters, {passes:.0f} passes, {rounds:.0f} rounds"
    return (
        f"{rows[0]['nodes']} nodes divide CIFAR-10",
        "VGG-16's accuracy",
        f"{100 * accuracy:.1f} %: {costs}, up to {sent / 1e9:.1f} GB each",
        f"{PUBLISHED_FEDERATED[setting]} as published: full width, 450 passes, 90 rounds",
        SIMULATED,
    )


def _score(runs: list[dict[str, float]]) -> str:
    if "rmse" in runs[0]:
        return f"{fmean(one['rmse'] for one in runs):,.0f}"
    return f"{100 * fmean(one['accuracy'] for one in runs):.1f} %"
