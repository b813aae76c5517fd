"""Tables of twelve real homes behind their routers."""

from typing import Any

from benchmarks.tables.rows import Rows, table
from lab.results import latest

CASES = {
    "usual --rounds 12": "usual routers",
    "mixed --leavers 3 --rounds 40": "three leave",
    "symmetric --millions 22 --fragments 2": "all relayed",
    "mixed --homes 30 --rounds 6 --millions 1": "thirty homes",
    "usual --homes 4 --loss 0.01 --round-s 4.7 --rounds 48 --millions 47 --fragments 12": "a bad line",
}
"""The page's name for the run with these arguments."""


def _cases() -> list[tuple[str, str, dict[str, Any]]]:
    """Return each run's name, arguments and figures. A run without a name goes by its arguments."""
    runs = {one["arguments"].removeprefix("rounds "): one for one in latest("daemons.homes", "rounds")}
    return [(CASES.get(words, words), words, one) for words, one in runs.items()]


@table
def homes() -> Rows:
    yield "case", "updates that arrived: average member", "worst member", "arguments"
    for name, words, one in _cases():
        yield name, f"{one['kept_percent']:.1f} %", f"{one['kept_least_percent']:.1f} %", f"`{words}`"


@table
def homes_server() -> Rows:
    planned = "planned if nothing is relayed", "planned if everything is relayed"
    yield "case", "the server's share", "the server's traffic", *planned
    for name, _, one in _cases():
        rates = (one[f"{kind}_kb_s"] for kind in ("server", "planned_direct", "planned_relayed"))
        yield name, f"{one['server_percent']:.0f} %", *(f"{rate:,.0f} kB/s" for rate in rates)


def last_job() -> dict[str, Any]:
    return latest("daemons.homes", "job")[-1]


@table
def homes_job() -> Rows:
    job = last_job()
    yield "time", "tokens trained", "tokens in the model", "test loss", "all twelve export the same model"
    losses = ", ".join(sorted({f"{one:.3f}" for one in job["test_loss"]}))
    in_model = f"{job['tokens_in_model']:,} ({job['kept_percent']:.1f} %)"
    yield (
        f"{job['minutes']} minutes",
        f"{job['tokens_trained']:,}",
        in_model,
        losses,
        "yes" if len(job["exports"]) == 1 else "no",
    )
