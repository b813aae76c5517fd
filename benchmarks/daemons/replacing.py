"""What replacing personal details finds in texts that should have few, and what it costs the model."""

import json
import os
import sysconfig
from pathlib import Path
from pydoc_data.topics import topics
from statistics import mean
from tempfile import TemporaryDirectory

import click

from benchmarks.store import store
from p2ptrain.bench.local_swarm import CONFIG, LocalDaemon
from p2ptrain.data.personal.replacing import Replacer
from p2ptrain.data.personal.rules import Rules
from p2ptrain.system.polling import poll

MODEL = "--set=size=140k", "--set=context=64", "--set=batch_size=16"
SEEDS = 1, 2

UNSEEN_EVERY, BLOCK_CHARS = 20, 5000
PATIENCE_S = 1800.0


@click.command()
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--steps", default=600)
def main(files: tuple[Path, ...], steps: int) -> None:
    """List every hit in FILES, Python's manual and its library's modules. Train on a text that has any."""
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    texts = {one.name: one.read_text("utf-8") for one in files}
    texts["Python's manual"] = "\n".join(topics.values())
    texts["Python's modules"] = "\n".join(one.read_text("utf-8") for one in modules)
    rows = []
    for name, text in texts.items():
        details = list(Replacer(Rules(details=True)).details(text))
        for hit in sorted({f"{one.kind.placeholder} {text[one.start : one.end]}" for one in details}):
            click.echo(f"{name}: {hit}", err=True)
        row = {"text": name, "megabytes": len(text) / 1e6, "hits": len(details)}
        for replaces in (False, True) if details else ():
            scores = [bits_per_byte(text, seed, steps, replaces=replaces) for seed in SEEDS]
            row["replaced" if replaces else "as_it_is"] = mean(scores)
        rows.append(row)
    store({"texts": rows})


def bits_per_byte(text: str, seed: int, steps: int, *, replaces: bool) -> float:
    """Train one daemon, and score its model on unseen parts of the text, in which nothing is replaced."""
    blocks = [text[at : at + BLOCK_CHARS] for at in range(0, len(text), BLOCK_CHARS)]
    with TemporaryDirectory() as name:
        folder = Path(name)
        os.environ["XDG_CACHE_HOME"] = name
        (folder / "unseen.txt").write_text("".join(blocks[::UNSEEN_EVERY]), "utf-8")
        del blocks[::UNSEEN_EVERY]
        (folder / "own.txt").write_text("".join(blocks), "utf-8")
        daemon = LocalDaemon(folder / "home", f"{CONFIG}\n[privacy]\nreplace = {json.dumps(replaces)}\n")
        goal = f"--steps={steps}", f"--seed={seed}"
        daemon.command("swarm", "create", "--task=text", f"--data={folder / 'own.txt'}", *MODEL, *goal)
        daemon.start()
        try:
            poll(lambda: daemon.refresh() and daemon.status.node.test_loss, PATIENCE_S)
        finally:
            daemon.stop()
        scored = daemon.command("evaluate", f"--data={folder / 'unseen.txt'}", "--json")
    return json.loads(scored)["bits_per_byte"]


if __name__ == "__main__":
    main()
