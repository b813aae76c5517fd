"""Tables of four owners of a table, and of scores on new groups."""

from collections.abc import Callable
from statistics import fmean

from benchmarks.tables.rows import Rows, table
from lab.results import latest, stored

BASELINES = "trees alone", "trees pooled", "linear alone", "linear pooled"


def _scores(score: str, written: Callable[[float], str]) -> Rows:
    """Yield one kind of score, for the tables that have it."""
    yield "table", "p2ptrain", *BASELINES, "runs of p2ptrain"
    for one in latest("simulated.tables", by="table"):
        ours = one["p2ptrain"]
        if score in ours[0]:
            found = fmean(run[score] for run in ours), *(one[name][score] for name in BASELINES)
            yield one["table"], *map(written, found), len(ours)


@table
def owners_accuracy() -> Rows:
    return _scores("accuracy", lambda one: f"{100 * one:.1f} %")


@table
def owners_log_loss() -> Rows:
    return _scores("loss", lambda one: f"{one:.3f}")


@table
def owners_rmse() -> Rows:
    return _scores("rmse", lambda one: f"{one:,.{0 if one >= 100 else 1}f}")


@table
def new_groups() -> Rows:
    def shown(runs: list[dict[str, float]]) -> tuple[str, str]:
        score, error, new = (fmean(one[key] for one in runs) for key in ("shown", "error", "new"))
        return f"{score:.1f} ± {error:.1f}", f"{new:.1f}"

    yield (
        "data",
        "groups",
        "score",
        "shown",
        "on new groups",
        "shown with `groups=none`",
        "on new groups then",
    )
    for one in {one["data"]: one for one in stored("training.new_groups") if "data" in one}.values():
        yield one["data"], one["groups"], one["unit"], *shown(one["auto"]), *shown(one["none"])


@table
def cost_of_groups() -> Rows:
    yield "made-up data", "with `groups=none`", "by default"
    for one in {one["cost"]: one for one in stored("training.new_groups") if "cost" in one}.values():
        yield one["cost"], f"{one['none']:.1f} s", f"{one['auto']:.1f} s"


@table
def own_rows() -> Rows:
    yield "table", "the common model", "what `try` gives", "members that get their own model"
    for one in latest("simulated.own_rows", by="table"):
        yield one["table"], f"{one['common']:.2f}", f"{one['given']:.2f}", f"{100 * one['personal']:.0f} %"


@table
def later_rows() -> Rows:
    yield "tables", "error shown", "error shown with `time=none`", "error of what `try` gives"
    for one in latest("training.drift", by="drift"):
        figures = (f"{one[name]:.2f}" for name in ("shown", "shown_if_spread", "delivered"))
        yield f"{one['tables']} {'with' if one['drift'] else 'without'} drift", *figures
