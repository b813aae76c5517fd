"""The README's table. Each row repeats a figure of another table, beside its baseline."""

from statistics import fmean

from benchmarks.store import stored
from benchmarks.tables.chats import runs, shares
from benchmarks.tables.homes import last_job
from benchmarks.tables.learning import speedups
from benchmarks.tables.rows import Rows, latest, table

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
        f"{rounds['kept_percent']:.1f} % of updates; "
        f"{last_job()['kept_percent']:.1f} % of tokens in a run of minutes",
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

    solved, flower, pooled = map(_right_on_cifar, ("together", "flower", "logistic"))
    others = f"{flower} with Flower; {pooled} if they share the pictures"
    yield "3 friends keep different pictures", "accuracy", solved, others, REAL

    tables = {one["table"]: one for one in latest("simulated.tables", by="table")}
    for name, who, measure in (
        ("diamonds", "4 owners keep similar tables", "accuracy"),
        ("housing", "4 regions keep different tables", "error; lower is better"),
    ):
        found = tables[name]
        ours, own, shared = map(_score, (found["p2ptrain"], [found["trees alone"]], [found["trees pooled"]]))
        yield (
            who,
            measure,
            ours,
            f"{own} with their own boosted trees; {shared} if they share the rows",
            SIMULATED,
        )


def _right_on_cifar(way: str) -> str:
    runs = (
        one
        for one in stored("pictures")
        if (one.get("data"), one.get("size"), one["way"]) == ("cifar10", 64, way)
    )
    return f"{fmean({one['seed']: one['right'] for one in runs}.values()):.1f} %"


def _score(runs: list[dict[str, float]]) -> str:
    if "rmse" in runs[0]:
        return f"{fmean(one['rmse'] for one in runs):,.0f}"
    return f"{100 * fmean(one['accuracy'] for one in runs):.1f} %"
