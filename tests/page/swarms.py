"""Real swarms with a paired server, for the page's tests."""

from pathlib import Path
from random import Random

from lab.daemon.helpers import Home
from lab.own_files import write_story, write_table

COLUMN = "refund_paid"
"""It gives the table's target away. Its name must stay among the members."""


def table(folder: Path, seed: int = 1) -> list[object]:
    """Return the options of a swarm in which each member has a table of its own."""
    rng = Random(seed)
    rows = [[f"{rng.uniform(18, 80):.2f}", left := rng.choice(["yes", "no"]), left] for _ in range(600)]
    file = write_table(folder / f"customers{seed}.csv", [["age", COLUMN, "left"], *rows])
    return ["--task=table", "--data", file, "--set=target=left"]


def text(folder: Path) -> list[object]:
    """Return the options of a swarm that shares its text."""
    file = write_story(folder / "story.txt")
    settings = "--set=size=140k", "--set=context=32", "--set=batch_size=4"
    return ["--task=text", "--data", file, "--share-data", "--yes", *settings]


def run(home: Home, *words: object) -> str:
    """Run a command that must succeed, and return all that it says in one line."""
    done = home.call(*words)
    assert done.code == 0, done.out + done.err
    return " ".join(f"{done.out} {done.err}".split())


def published(founder: Home, server, *options: object) -> str:
    """Start the founder paused, pair it with the server, open the swarm, and return its link."""
    founder.start_paused()
    address = server.command("bootstrap", "--pair", "-d", *server.ports).split()[-1]
    done = founder.call("publish", "--server", address, "--open", *options, "--yes", "--json")
    assert done.code == 0, done.err
    return done.json["link"]
