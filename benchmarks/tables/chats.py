"""Friends with different chats."""

from typing import Any

from benchmarks.tables.rows import Rows, table
from lab.results import stored

WAYS = {
    "base": "the base",
    "together": "**p2ptrain, online together**",
    "apart": "**p2ptrain, on different days**",
    "pooled": "TRL on the pooled files",
    "merged": "TRL alone, then peft's best merge",
}


def runs(chats: str) -> dict[str, Any]:
    return {one["way"]: one for one in stored("chats") if one["chats"] == chats}


def shares(run: dict[str, Any]) -> str:
    return f"{' and '.join(map(str, run['right']))} %"


@table
def different_chats() -> Rows:
    yield "training", "facts", "general", "labels", "general"
    facts, labels = runs("facts"), runs("labels")
    for way, name in WAYS.items():
        yield name, shares(facts[way]), facts[way]["general"], shares(labels[way]), labels[way]["general"]


@table
def large_chats() -> Rows:
    row = stored("chats.large")[-1]
    yield "training", "test loss"
    yield "as in a new swarm", f"{row['with']:.4f}"
    yield "with `rehearse=false` and `memorise=false`", f"{row['without']:.4f}"
