"""The tables of METHODS.md."""

import math
from statistics import fmean, median

from benchmarks.methods import layerwise, one_computer, optimisers, restarts
from benchmarks.methods.common import Row, mean_of, select, values_of
from benchmarks.methods.experiments import reported
from benchmarks.tables.rows import Rows, table
from lab.results import stored

PUBLISHED_OPTIMISERS = {
    "sgd": "30 %",
    "momentum": "about 40 %",
    "nesterov": "about 25 %",
    "adagrad": "about 40 %",
    "rmsprop": "about 80 %",
    "adam": "the best",
    "nadam": "almost as good as Adam",
}

PUBLISHED_FEDERATED = {
    "VGG-16, independent": "86.21 %",
    "VGG-16, balanced": "85.18 %",
    "MobileNetV3, independent": "50.08 %",
    "MobileNetV3, balanced": "40.31 %",
}

SPAN = 16
"""Rounds whose accuracies are averaged, because a single one is noisy."""


def _accuracy(rows: list[Row]) -> str:
    """Return the mean over the seeds, and half their range."""
    values = [100 * row["accuracy"] for row in rows]
    spread = f" ± {(max(values) - min(values)) / 2:.1f}" if len(values) > 1 else ""
    return f"{100 * mean_of(rows, 'accuracy'):.1f}{spread} %"


def _speedup(swarm: list[Row], rows: list[Row]) -> str:
    bound, factor = one_computer.speedup(swarm, rows)
    return f"{bound} {factor:.1f}".strip()


@table
def time_to_target() -> Rows:
    rows = reported("restarts")

    def cell(seconds: list[float]) -> str:
        missed = seconds.count(math.inf)
        middle = "never" if math.isinf(median(seconds)) else f"{median(seconds):.0f} s"
        return middle + (f" ({missed} failed)" if missed else "")

    yield "problem", "computers", "the best of independent runs", "`restart`", "`polytope`"
    for problem in values_of(rows, "problem"):
        for peers in restarts.PEERS:
            cells = [cell(restarts.times(rows, problem, peers, method)) for method in restarts.METHODS]
            yield problem, peers, *(cells if peers > 1 else [cells[0], "", ""])


@table
def by_depth() -> Rows:
    methods = "layerwise", "layerwise, one layer each"
    head = "backpropagation", "`layerwise`", "its speedup", "with `group=1`", "its speedup"
    yield "data", "layers and computers", *head, "speedup of `gossip`"
    for data, layers, rows in layerwise.nets_of(reported("layerwise")):
        (steps,) = values_of(select(rows, method="layerwise"), "steps")
        cells = [_accuracy(select(rows, method=one_computer.METHOD, steps=steps))]
        for swarm in (select(rows, method=method) for method in methods):
            cells += [_accuracy(swarm), _speedup(swarm, rows)]
        yield layerwise.DATA[data], layers, *cells, _speedup(select(rows, method="gossip"), rows)


@table
def seven_optimisers() -> Rows:
    rows = reported("optimisers")
    yield "optimiser", "the source", "ours, all with 0.001", "ours, each with its default", "that default"
    for name in optimisers.OPTIMISERS:
        common, own = (select(rows, optimiser=name, rates=rates) for rates in optimisers.RATES)
        yield f"`{name}`", PUBLISHED_OPTIMISERS[name], _accuracy(common), _accuracy(own), own[0]["lr"]


@table
def ring_or_server() -> Rows:
    rows = reported("optimisers")
    yield "model", "ring", "synchronous parameter server", "asynchronous parameter server"
    for model in values_of(rows, "model"):
        (row,) = select(rows, model=model)
        yield (
            f"`{model}`",
            *(f"{by_peers[-1]:.1f}" for name, by_peers in row["speedups"].items() if name != "ideal"),
        )


@table
def ring_over_sockets() -> Rows:
    (row,) = select(reported("optimisers"), exchange="over sockets")
    yield "ring", "parameter server", "parameter server that sends while it receives"
    yield tuple(f"{row[name]:.2f} s" for name in ("ring_s", "server_s", "streamed_s"))


@table
def three_ways() -> Rows:
    rows = reported("parallelism")
    kinds = values_of(rows, "computers")
    yield "training", "test accuracy", "speedup", "with one slow computer: accuracy", "speedup"
    for method in values_of(select(rows, computers=kinds[0]), "method"):
        swarms = [select(rows, method=method, computers=kind) for kind in kinds]
        yield method, *(cell for swarm in swarms for cell in (_accuracy(swarm), _speedup(swarm, rows)))


@table
def federated_models() -> Rows:
    rows = reported("federated")
    costs = "parameters", "passes", "rounds", "a node sends, GB: usual and most"
    yield "setting", "nodes", "the source", "ours", "runs", *costs
    for name in values_of(rows, "setting"):
        some = select(rows, setting=name)
        yield (
            name,
            some[0]["nodes"],
            PUBLISHED_FEDERATED.get(name, ""),
            _accuracy(some),
            len(some),
            *_costs(some),
        )


def _costs(rows: list[Row]) -> tuple[str, ...]:
    sent = " and ".join(f"{mean_of(rows, key) / 1e9:.1f}" for key in ("median_sent_bytes", "sent_bytes"))
    rounds = (f"{mean_of(rows, 'rounds'):.0f}", sent) if rows[0]["rounds"] else ("", "")
    return f"{rows[0]['parameters']:,}", f"{mean_of(rows, 'passes'):.0f}", *rounds


@table
def federated_daemons() -> Rows:
    run = stored("daemons.federated")[-1]
    rounds = len(run["simulator"]["curve"])
    spans = [(begin, min(begin + SPAN, rounds)) for begin in range(0, rounds, SPAN)]
    yield "rounds", *(f"{begin + 1} to {end}" for begin, end in spans), "on test data"
    for label, one in (("real daemons", run["daemons"]), ("the simulator", run["simulator"])):
        means = [fmean(one["curve"][begin:end]) for begin, end in spans]
        yield label, *(f"{100 * value:.1f} %" for value in (*means, one["accuracy"]))


@table
def formations() -> Rows:
    rows = reported("federated")
    kinds = values_of(rows, "classes")
    yield "`--formation`", *kinds
    for name in values_of(rows, "formation"):
        yield f"`{name}`", *(_accuracy(select(rows, formation=name, classes=kind)) for kind in kinds)


@table
def race() -> Rows:
    runs = {(one["task"], one["members"], one["lr"], one["race"]): one for one in stored("simulated.race")}
    scores = "accuracy without the race", "accuracy with it", "loss without the race", "loss with it"
    yield "task", "members", "given rate", *scores, "factor", "time in the race", "runs"
    for (task, members, rate, has_race), run in sorted(runs.items()):
        if has_race:
            both = runs[task, members, rate, False], run
            yield (
                f"`{task}`",
                members,
                rate or "default",
                *(f"{100 * one['accuracy']:.1f} %" for one in both),
                *(f"{one['loss']:.3f}" for one in both),
                f"{run['lr_scale']:.2g}",
                f"{100 * run['share']:.0f} %",
                len(run["accuracies"]),
            )
