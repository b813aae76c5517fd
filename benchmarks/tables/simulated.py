"""Tables of simulations with small models."""

from statistics import fmean

from benchmarks.tables.rows import Rows, listed, results_of, table
from lab.results import latest, stored

CONDITIONS = {
    "--skew 0.1 --pool 500": "different classes, and 500 validation examples in common",
    "--skew 0.1 --objective own": "different classes, and each model is for its member's own data",
    "--liars 0%": "no liars",
    "--liars 30%": "30 % of the members lie",
    "--loss 20% --churn 20% --partition 20%": "lost messages, crashes and a split network",
}
"""What the options of `simulate` mean."""


@table
def pacing() -> Rows:
    yield "rule", "swarm", "with it", "without"
    newest = {(one["swarm"], one["without"]): listed(one["speedups"]) for one in stored("simulated.pacing")}
    yield from ((rule, swarm, newest[swarm, ""], found) for (swarm, rule), found in newest.items() if rule)


@table
def small_models() -> Rows:
    newest = {(one["case"], one["peers"]): one for one in stored("simulated.small_models")}
    yield "CASE", "computers", "speedup", "by seed", "`status` shows"
    for (case, peers), one in newest.items():
        yield f"`{case}`", peers, f"{one['speedup']:.2f}", listed(one["speedups"]), f"{one['shown']:.2f}"


@table
def broadcasts() -> Rows:
    yield "broadcast", "nodes reached", "copies per node"
    for name, one in {one["broadcast"]: one for one in stored("simulated.overlay")}.items():
        yield name, f"{100 * one['reached']:.2f} %", f"{one['payloads_each']:.2f}"


def accuracies(name: str) -> Rows:
    yield "condition", "options of `simulate`", "test accuracy"
    for row, one in results_of(name).items():
        yield CONDITIONS[row], f"`{row}`", f"{100 * one['accuracy']:.1f} %"


@table
def faults() -> Rows:
    return accuracies("faults")


@table
def liars() -> Rows:
    return accuracies("liars")


@table
def muon() -> Rows:
    adamw, alone, synchronous = (f"{one['test']['loss']:.2f}" for one in results_of("muon").values())
    (swarm,) = results_of("muon-swarm").values()
    yield "", "test loss"
    yield "one computer, AdamW at the best of three rates", adamw
    yield "one computer, Muon", alone
    yield "four computers, int8 every 50 steps", f"{swarm['loss']:.2f}"
    yield "synchronous with the same total tokens, at the default rate", synchronous


@table
def other_methods() -> Rows:
    def row(title: str, accuracy: float, other: str, compared: float) -> tuple[str, ...]:
        return title, f"{100 * accuracy:.1f} %", f"{other}: {100 * compared:.1f} %"

    yield "method", "test accuracy", "compared with"
    scaffold, fedavg = (one["accuracy"] for one in results_of("scaffold").values())
    yield row("SCAFFOLD on skewed MNIST, one seed", scaffold, "FedAvg", fedavg)
    together, _, alone = latest("simulated.search", "rates", by="what")[0]["measured"].rpartition("; ")
    title = "`polytope` on MNIST with random learning rates, three seeds"
    yield row(title, float(together.split()[0]), "each alone", float(alone))
    whole, sparse = (fmean(one["accuracies"]) for one in stored("training.codec_accuracy")[-2:])
    yield row("the largest 1 % of each update, every 25 steps, three seeds", sparse, "all values", whole)


@table
def simulator() -> Rows:
    yield "strategy", "times as fast as real time"
    for one in results_of("simulator").values():
        yield f"`{one['strategy']}`", f"{one['virtual_s'] / one['cpu_s']:.1f}"
