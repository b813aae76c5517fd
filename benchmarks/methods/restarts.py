"""Restart selection and the polytope: the time to a target loss with 1, 4 and 16 computers.

The baseline is the best of as many independent runs, which only tell each other when one has reached the
target. The document describes the methods, and reports no experiment.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median

from matplotlib.figure import Figure

from benchmarks.methods.common import Form, Row, Run, seeds_of, select, values_of
from benchmarks.methods.swarms import INTERNET, LONGEST_S, STEP_S, finished, swarm
from p2ptrain.cli.common.plots import COLOURS
from p2ptrain.protocol.manifest import Settings

PEERS = (1, 4, 16)
INDEPENDENT = "independent runs"
METHODS = (INDEPENDENT, "restart", "polytope")
SEEDS = 7
"""More than elsewhere, because luck decides much of a search."""


@dataclass(frozen=True)
class Problem:
    """target: a validation loss. steps: a search that has not reached it by then has failed.

    lr_spread: each member draws its learning rate from exp(±lr_spread) times the task's.
    """

    task: str
    target: float
    steps: int
    pool: int
    settings: Settings = field(default_factory=dict)
    lr_spread: float = 0.0


SMALL = {
    "parity": Problem("benchmarks.simulated.parity:task", 0.1, 2000, 0, {"lr": 0.05}),
    "spirals": Problem("benchmarks.simulated.spirals:task", 0.05, 2000, 200),
    "MNIST, unknown learning rate": Problem("mnist", 0.2, 2000, 1000, {"lr_final": 1.0}, lr_spread=3.0),
}
LARGE = {
    "CIFAR-10, unknown learning rate": Problem(
        "cifar10", 0.6, 30_000, 2000, {"model": "resnet20", "augment": True}, lr_spread=3.0
    )
}


def runs(form: Form, device: str) -> Iterator[Run]:
    for seed in seeds_of(form, SEEDS):
        for name, problem in (LARGE if form.is_large else SMALL).items():
            for peers in PEERS:
                for method in METHODS if peers > 1 else (INDEPENDENT,):
                    names = {"problem": name, "peers": peers, "method": method, "seed": seed}
                    cut = replace(problem, steps=form.steps(problem.steps))
                    yield Run(names, partial(_search, cut, peers, method, seed, device))


def _strategy(problem: Problem, method: str) -> tuple[str, Settings]:
    settings: Settings = {"lr_spread": problem.lr_spread}
    if method == INDEPENDENT:
        return "restart", settings | {"compare": "end"}
    if method == "polytope" and not problem.lr_spread:
        return method, settings | {"ladder": "simplex"}  # the members can then differ only by their starts
    return method, settings


def _search(problem: Problem, peers: int, method: str, seed: int, device: str) -> Row:
    strategy, settings = _strategy(problem, method)
    world = swarm(
        peers,
        INTERNET,
        device,
        task=problem.task,
        task_config=problem.settings,
        strategy=strategy,
        strategy_config=settings,
        steps=problem.steps,
        target_loss=problem.target,
        pool=problem.pool,
        seed=seed,
    )
    hosts = list(world.hosts.values())

    def is_reached() -> bool:
        return any(host.note_counts.get("target_reached") for host in hosts)

    world.run_until(lambda: is_reached() or bool(finished(world)), LONGEST_S, STEP_S)
    return {"seconds": round(world.now, 1) if is_reached() else None}


def times(rows: list[Row], problem: str, peers: int, method: str) -> list[float]:
    """Return each seed's seconds to the target; inf if it was missed. Alone, all methods are the same."""
    chosen = select(rows, problem=problem, peers=peers, method=method if peers > 1 else INDEPENDENT)
    return [row["seconds"] or math.inf for row in chosen]


def draw(rows: list[Row], figure: Figure) -> None:
    problems = values_of(rows, "problem")
    for axes, problem in zip(figure.subplots(1, len(problems), squeeze=False)[0], problems, strict=True):
        missed = 1.3 * max((row["seconds"] or 0 for row in select(rows, problem=problem)), default=0) or 1
        for number, method in enumerate(METHODS):
            shift, colour = 1.12 ** (number - 1), COLOURS[number]
            found = {peers: times(rows, problem, peers, method) for peers in PEERS}
            found = {peers * shift: seconds for peers, seconds in found.items() if seconds}
            medians = [min(median(seconds), missed) for seconds in found.values()]
            axes.plot(list(found), medians, "o-", color=colour, label=method)
            for at, seconds in found.items():
                axes.plot(
                    [at] * len(seconds), [min(one, missed) for one in seconds], ".", color=colour, alpha=0.4
                )
        axes.axhline(missed, color="grey", linestyle=":")
        axes.annotate(
            "not reached", (16, missed), (0, -11), textcoords="offset points", ha="right", color="grey"
        )
        axes.set_xscale("log", base=2)
        axes.set_xticks(PEERS, list(map(str, PEERS)))
        axes.set(title=problem, xlabel="computers", ylabel="seconds to the target loss", ylim=(0, None))
    figure.axes[0].legend(frameon=False, loc="lower left")
