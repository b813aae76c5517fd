"""Two friends tune SmolLM2-135M-Instruct on their chats, and its answers are counted.

    python -m benchmarks.chats facts
    python -m benchmarks.chats labels --banking train.csv test.csv

`facts` are made up. `labels` are messages to a bank, from Banking77 (Casanueva 2020, CC BY 4.0). With
`llama-server` on PATH, p2ptrain's exports are also asked in llama.cpp.
"""

import tempfile
from pathlib import Path

import click
import torch

from benchmarks.chats import daemons, files, judging, others
from benchmarks.store import store

WAYS = {
    "base": lambda _, friends: judging.judged(judging.load(judging.BASE), friends),
    "together": daemons.together,
    "apart": daemons.apart,
    "pooled": others.pooled,
    "merged": others.merged,
}


@click.command(help=__doc__)
@click.argument("chats", type=click.Choice(["facts", "labels"]))
@click.argument("ways", nargs=-1, type=click.Choice(list(WAYS)))
@click.option("--banking", nargs=2, type=click.Path(exists=True, path_type=Path))
def main(chats: str, ways: tuple[str, ...], banking: tuple[Path, Path] | None) -> None:
    if chats == "labels" and not banking:
        raise click.UsageError("`labels` needs --banking")
    torch.set_num_threads(1)
    friends = files.labels(*banking) if chats == "labels" else files.facts()
    for way in ways or WAYS:
        with tempfile.TemporaryDirectory() as folder:
            store({"chats": chats, "way": way} | WAYS[way](Path(folder), friends))


if __name__ == "__main__":
    main()
