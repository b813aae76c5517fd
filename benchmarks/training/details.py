"""How many made-up details are replaced, how many hits harmless texts get, and how the time grows."""

import json
import sysconfig
import time
from pathlib import Path
from pydoc_data.topics import topics

import click

from benchmarks.store import store
from lab.tasks.details import HARD_UNITS, Planted, planted
from p2ptrain.data.personal.replacing import Replacer
from p2ptrain.data.personal.rules import Rules


def text_of(file: Path) -> str:
    """Read a text, or the fields of JSON lines."""
    text = file.read_text("utf-8")
    if file.suffix != ".jsonl":
        return text
    return "\n".join(str(one) for line in text.splitlines() for one in json.loads(line).values())


def searched(text: str) -> tuple[int, float]:
    """Return the hits, and the seconds that the search takes."""
    began = time.process_time()
    hits = len(list(Replacer(Rules(details=True)).details(text)))
    return hits, time.process_time() - began


def growth(unit: str) -> float:
    """Return how many times as long a line takes if it is ten times as long."""
    short, long = (min(searched(unit * count)[1] for _ in range(3)) for count in (5_000, 50_000))
    return long / short


@click.command()
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--seed", default=1)
def main(files: tuple[Path, ...], seed: int) -> None:
    """Count the hits in FILES, which should have no details, and in Python's manual and modules."""
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    texts = {one.name: text_of(one) for one in files}
    texts["Python's manual"] = "\n".join(topics.values())
    texts["Python's modules"] = "\n".join(map(text_of, modules))
    found = [
        {"kind": kind, "count": len(some), "replaced": sum(map(Planted.is_replaced, some))}
        for kind, some in planted(seed, 5000).items()
    ]
    rows = []
    for name, text in texts.items():
        hits, seconds = searched(text)
        rows.append({"text": name, "hits": hits, "mb_s": len(text) / 1e6 / seconds})
    store({"details": found, "texts": rows, "growth": max(map(growth, HARD_UNITS))})


if __name__ == "__main__":
    main()
