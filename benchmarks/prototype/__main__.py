"""Tries variants of the learning rule several times as fast as the simulator. Needs a C++ compiler.

    python -m benchmarks.prototype scale.txt "members=4 steps=6000 cycles=500" "members=1 steps=12000"

Each argument is one run; see `swarm.Settings`. The losses go to `results/prototype.jsonl`.
"""

import json
from pathlib import Path

import click
import msgspec
import torch

from benchmarks.prototype.model import examples_of
from benchmarks.prototype.swarm import Settings, trained_loss
from benchmarks.store import commit
from lab.results import RESULTS


@click.command(help=__doc__)
@click.argument("text", type=click.Path(exists=True, path_type=Path))
@click.argument("runs", nargs=-1, required=True)
def main(text: Path, runs: tuple[str, ...]) -> None:
    torch.set_num_threads(1)
    examples = examples_of(text)
    for run in runs:
        given = dict(word.split("=") for word in run.split())
        if unknown := given.keys() - Settings.__dataclass_fields__:
            raise click.UsageError(f"unknown settings: {', '.join(unknown)}")
        loss = trained_loss(examples, msgspec.convert(given, Settings, strict=False))
        line = json.dumps({"text": text.name, "run": run, "loss": round(loss, 4), "commit": commit()})
        click.echo(line)
        with (RESULTS / "prototype.jsonl").open("a", encoding="utf-8") as file:
            file.write(line + "\n")


if __name__ == "__main__":
    main()
