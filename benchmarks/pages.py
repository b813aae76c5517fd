"""Writes the stored figures into the docs, and draws the README's picture: `python -m benchmarks.pages`.

A page marks a table with `<!-- generated: NAME -->` and `<!-- end -->`.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.scale import SIZES, runs_of
from benchmarks.store import stored
from p2ptrain.cli.bench import SPEEDUP_AXIS
from p2ptrain.cli.plots import draw_scaling

DOCS = Path(__file__).parents[1] / "docs"
PAGES = DOCS / "RESULTS.md", DOCS / "reference" / "MEASUREMENTS.md"

Rows = Iterator[tuple[object, ...]]

TROUBLES = {
    "eight": "eight equal members",
    "speeds": "their speeds differ fourfold",
    "churn": "each crashes once a minute, and is away a fifth of the time",
    "flip-contributor": "two of them send reversed updates",
    "noise-contributor": "two send noise",
    "scale-contributor": "two send scaled updates",
    "scale-aggregator": "two return scaled means",
    "flip-aggregator": "two return reversed means",
    "noise-aggregator": "two return noise as the mean",
    "six": "the six honest ones alone",
    "64": "64 members: slower than eight in so short a run",
    "budget": "eight with 5 GB a day, mostly from its first burst",
    "350M-50Mbit": "350 million parameters at 50 Mbit/s",
    "350M-10Mbit": "the same at 10 Mbit/s: slower than one computer in so short a run",
}


def middle(case: str, figure: str = "speedup") -> float:
    return median(one[figure] for one in runs_of(case))


def mark(case: str) -> str:
    return " †" * any("fragments" in one for one in runs_of(case))


def listed(values: list[float]) -> str:
    return ", ".join(f"{one:.2f}" for one in values)


def sizes() -> Rows:
    yield "members × steps", "test loss", "speedup, by seed", "`status` shows"
    for peers, steps in SIZES.items():
        case = f"{peers}x{steps}"
        speedups = listed([one["speedup"] for one in runs_of(case)]) + mark(case)
        yield f"{peers} × {steps:,}", f"{middle(case, 'loss'):.3f}", speedups, f"{middle(case, 'shown'):.2f}"


def curve() -> Rows:
    losses = max((one.get("alone", {}) for one in stored("scale")), key=len)
    yield "one computer, steps", *(f"{int(steps):,}" for steps in losses)
    yield "test loss", *(f"{loss:.3f}" for loss in losses.values())


def troubles() -> Rows:
    yield "swarm", "speedup", "seeds", "case"
    for case, title in TROUBLES.items():
        yield title, f"{middle(case):.1f}{mark(case)}", len(runs_of(case)), f"`{case}`"


def pacing() -> Rows:
    yield "rule", "swarm", "with it", "without"
    latest = {(one["swarm"], one["without"]): listed(one["speedups"]) for one in stored("simulated.pacing")}
    yield from ((rule, swarm, latest[swarm, ""], found) for (swarm, rule), found in latest.items() if rule)


def roles() -> Rows:
    names, rows = ("gossip", "federated", "allreduce", "parameter_server"), {}
    yield "slow member", *(f"`{name}`" for name in names)
    for one in stored("simulated.roles"):
        case = f"one of {one['peers']}, {one['slowdown']} times as slow"
        case += ", with data that no other has" * (one["parts"] > 1)
        shares = f"{100 * one['without_roles']:.0f}, {100 * one['with_roles']:.0f}"
        rows.setdefault(case, {})[one["strategy"]] = shares
    yield from ((case, *map(row.get, names)) for case, row in rows.items())


def line() -> Rows:
    run = [one for one in stored("daemons.rounds") if "share_in_steps" in one][-1]
    shares, steady, ping = run["share_in_steps"], run["steady"], run["ping_ms"]
    yield "", "measured"
    yield "time spent in steps", f"{100 * min(shares):.1f} to {100 * max(shares):.1f} %"
    yield "upload per parameter and cycle", f"{steady['bytes_per_parameter_and_cycle']:.2f} bytes"
    yield "a cycle", f"{steady['cycle_s']:.0f} s"
    yield "ping through a member's line: median, 95th percentile", f"{ping['median']} ms, {ping['p95']} ms"
    yield "from its restart until the killed member is back in the rounds", f"{run['back_in_rounds_s']} s"
    yield "all end with the same hash", "yes" if run["same_hash"] else "no"
    yield "the largest home folder at the end", f"{max(run['disk_mb']) / 1000:.1f} GB"


def small_models() -> Rows:
    latest = {(one["case"], one["peers"]): one for one in stored("simulated.small_models")}
    yield "CASE", "computers", "speedup", "by seed", "`status` shows"
    for (case, peers), one in latest.items():
        yield f"`{case}`", peers, f"{one['speedup']:.2f}", listed(one["speedups"]), f"{one['shown']:.2f}"


def broadcasts() -> Rows:
    yield "broadcast", "nodes reached", "copies per node"
    for name, one in {one["broadcast"]: one for one in stored("simulated.overlay")}.items():
        yield name, f"{100 * one['reached']:.2f} %", f"{one['payloads_each']:.2f}"


def lora() -> Rows:
    yield "daemons", "loss", "sent by the busiest"
    for one in stored("daemons.language_models"):
        if "SmolLM2" in one["arguments"]:
            strategy = one["arguments"].partition("--strategy=")[2]
            name = f"{one['members']} with `{strategy}`" if strategy else one["members"]
            yield name, f"{one['loss']:.3f}", f"{one['sent_mb']:.0f} MB"


def results_of(table: str) -> dict[str, Any]:
    return {one["row"]: one["result"] for one in stored("commands") if one["table"] == table}


def train() -> Rows:
    *_, run = results_of("train").values()
    yield "", "tokens a second", "ratio", "peak memory"
    for name, title in {"plain": "a plain PyTorch loop", "alone": "`task run`", "daemon": "a daemon"}.items():
        one, gigabytes = run[name], run[name]["memory_bytes"] / 1e9
        yield title, round(one["tokens_per_s"]), f"{one['over_plain_loop']:.3f}", f"{gigabytes:.1f} GB"


def csv() -> Rows:
    run = stored("training.table")[-1]
    yield "", "time", "peak memory"
    for name, title in {"large": "100 MB", "small": "a small table"}.items():
        yield f"to the first step with {title}", f"{run[f'{name}_s']} s", f"{run[f'{name}_mb']:.0f} MB"
    yield "`pandas.read_csv` of 100 MB", f"{run['pandas_s']} s", ""


def faults() -> Rows:
    yield "options", "test accuracy"
    yield from ((f"`{row}`", f"{100 * one['accuracy']:.0f} %") for row, one in results_of("faults").items())


def ring() -> Rows:
    runs = list(results_of("ring").values())
    yield "model", "step", *runs[0]["images_per_s"]
    for one in runs:
        rates = (f"{rate:.1f}" for (rate,) in one["images_per_s"].values())
        yield f"`{one['model']}`", f"{one['step_s']:.1f} s", *rates


TABLES = {
    one.__name__: one
    for one in (
        sizes,
        curve,
        troubles,
        pacing,
        roles,
        line,
        small_models,
        broadcasts,
        lora,
        train,
        csv,
        faults,
        ring,
    )
}


def filled(page: str) -> str:
    def table(found: re.Match[str]) -> str:
        head, *rows = (f"| {' | '.join(map(str, row))} |" for row in TABLES[found[2]]())
        return "\n".join([found[1], "", head, "|---" * (head.count("|") - 1) + "|", *rows, "", ""])

    return re.sub(r"(<!-- generated: (\w+) -->).*?(?=<!-- end -->)", table, page, flags=re.DOTALL)


def draw(out: Path) -> None:
    peers, speedups = [1, *SIZES], [1, *(middle(f"{count}x{steps}") for count, steps in SIZES.items())]
    title = "text like 125M parameters on 20 Mbit/s"
    draw_scaling(out, title, SPEEDUP_AXIS, peers, {"ideal": peers, "diloco": speedups})


if __name__ == "__main__":
    for file in PAGES:
        file.write_text(filled(file.read_text("utf-8")), "utf-8")
    draw(DOCS / "pictures" / "joining-pays.svg")
