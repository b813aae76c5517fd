"""Members bring their own texts to a small GPT, and take many steps between exchanges, as GPUs do.

    python -m benchmarks.simulated.own_texts TEXT... [--late 250]

Each member gets a consecutive part of a TEXT, and the texts take turns. The objective is `own`;
`days/own_texts.py` measures the default one.
"""

import tempfile
from collections.abc import Callable
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any

import click
from msgspec.structs import replace

from benchmarks.store import store
from p2ptrain.protocol import manifest as manifests
from p2ptrain.protocol.effects import Evaluate, Publish, Split, Train
from p2ptrain.protocol.manifest import AUTO, Manifest
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build, time_limit
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.tasks import text
from p2ptrain.trainer.data.folders import set_user_data

MEMBERS, STEPS, TEST_EXAMPLES = 4, 1000, 256
PART_CHARS_MAX, PASSAGE_CHARS = 1_000_000, 10_000

SETTINGS = {"size": "140k", "context": 64, "batch_size": 8, "edition": 2}

INTERVAL_S = 2.0
"""The shortest that `gossip` allows with own files."""

LIKE, TRANSFER_S = 1_000_000, 10.0
"""With `--transfer`, the weights count as so many parameters and take this long. Then neither the shortest
interval nor the timeout of a small download decides."""

LINE = Faults(upload=140_000 / (INTERVAL_S / 2), latency_s=0.025)
"""A transfer takes half of the interval, as in a plan."""


def write_parts(texts: tuple[Path, ...], folder: Path, *, shuffles: bool) -> list[Path]:
    files = [folder / f"{number}.txt" for number in range(MEMBERS)]
    for number, file in enumerate(files):
        whole = texts[number % len(texts)].read_text("utf-8")
        if shuffles:
            passages = [whole[at : at + PASSAGE_CHARS] for at in range(0, len(whole), PASSAGE_CHARS)]
            whole = "".join(Random(0).sample(passages, len(passages)))
        length = len(whole) // MEMBERS
        file.write_text(whole[number * length :][: min(length, PART_CHARS_MAX)], encoding="utf-8")
    return files


def loss_of(trained: TorchLearner, judge: TorchLearner) -> float:
    """Return the loss of one learner's weights on another's test data."""
    blob = trained.perform(Publish("test", codec="f32")).blob
    judge.accept(blob, trained)
    return judge.perform(Evaluate("test", (blob,), Split.TEST, examples_max=TEST_EXAMPLES)).losses[0]


def scenario_of(manifest: Manifest, apart: int, transfer: int) -> Scenario:
    step_s = TRANSFER_S / transfer if transfer else INTERVAL_S / apart
    scenario = Scenario(manifest=manifest, peers=MEMBERS, faults=LINE, seed=manifest.seed, step_s=step_s)
    if not transfer:
        return scenario
    pace = {"step_s": step_s, "exchange_s": apart * step_s, "exchange_steps": 16}
    planned = replace(manifest, plan=manifests.Plan(parameters=LIKE, device="simulated", **pace))
    return replace(scenario, manifest=planned, faults=replace(LINE, upload=LIKE / TRANSFER_S), like=LIKE)


def together(scenario: Scenario, learner: Callable[[int], TorchLearner], late: int) -> list[Host]:
    world = build(scenario, learner)
    hosts = list(world.hosts.values())
    if late:
        world.run(0)
        for host in hosts[1:]:
            host.crash()
        world.run(late * scenario.step_s)
        for number, host in enumerate(hosts[1:], 1):
            host.learner = learner(number)
            host.start()
    world.run_until(world.has_finished, time_limit(scenario))
    return hosts


@click.command(help=__doc__)
@click.argument("texts", nargs=-1, required=True, type=click.Path(exists=True, path_type=Path))
@click.option("--apart", default=125, help="Steps between exchanges; 0 trains each member alone.")
@click.option(
    "--transfer", default=0, help="A planned swarm on a slow line: the weights take this many steps."
)
@click.option("--late", default=0, help="The others join after this many of the founder's steps.")
@click.option("--shuffle", is_flag=True, help="Shuffle passages first, so that the parts are alike.")
@click.option("--unlike", type=float, help="The setting of `gossip`.")
@click.option("--seed", default=1)
def main(texts: tuple[Path, ...], apart: int, late: int, **options: Any) -> None:
    with tempfile.TemporaryDirectory() as folder:
        files = write_parts(texts, Path(folder), shuffles=options["shuffle"])
        set_user_data(folder)  # one tokeniser for all the texts
        manifest = Manifest(
            name="own",
            task="text",
            task_config=text.task.completed(SETTINGS),
            strategy="gossip",
            strategy_config={} if options["unlike"] is None else {"unlike": options["unlike"]},
            codec=AUTO,
            steps=STEPS,
            seed=options["seed"],
            objective="own",
        )

        def learner(number: int) -> TorchLearner:
            set_user_data(str(files[number]))
            made = TorchLearner(manifest, number)
            loss_of(made, made)  # reads the test data while this member's file is set
            return made

        hosts = together(scenario_of(manifest, apart, options["transfer"]), learner, late) if apart else []
        learners = [host.learner for host in hosts] or [learner(number) for number in range(MEMBERS)]
        for one in () if hosts else learners:
            one.perform(Train(STEPS))
        own = fmean(loss_of(one, one) for one in learners)
        everybody = fmean(loss_of(one, judge) for one in learners for judge in learners)
    notes = ("averaged", "refused", "caught_up")
    counts = {note: sum(host.note_counts.get(note, 0) for host in hosts) for note in notes}
    store({"own_loss": round(own, 4), "all_loss": round(everybody, 4), **counts})


if __name__ == "__main__":
    main()
