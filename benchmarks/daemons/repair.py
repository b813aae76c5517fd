"""A run survives a bad GPU and a lost server, with real daemons in network namespaces. Needs root on Linux.

    python -m benchmarks.daemons.repair --data my.txt

Ann founds the run and leaves. Bob trains alone with the server, and his steps turn to garbage, which he does
not notice. Cid comes after him. Ann returns, pairs an empty server, and ends the run with Cid. The same
people then come and go in a run without mishaps.
"""

import json
import re
import shutil
from pathlib import Path

import click

from benchmarks.daemons.joining import User, laboratory, link_in
from benchmarks.daemons.life import shared_round, user_of
from benchmarks.store import store
from p2ptrain.control.api import Status

PATIENCE_S = 900.0

BOB_COMES, GARBAGE_BEGINS, BOB_LEAVES, ANN_RETURNS = 0.15, 0.3, 0.4, 0.55
"""As shares of the goal."""


def reach(user: User, share: float) -> None:
    user.until(lambda it: it.progress and it.progress.steps >= share * it.progress.goal, PATIENCE_S)


def come(user: User, link: str) -> None:
    user.run("join", link, answers="y\n")
    user.until(lambda it: it.notes.get("caught_up") and it.node.step)


def pair(server: User, founder: User) -> str:
    """Return the public link."""
    code = re.findall(r"publish --server (\S+)", server.run("bootstrap", "--pair", "-d"))[-1]
    return link_in(founder.run("publish", "--server", code, "--yes"))


def replace_server(server: User, founder: User) -> None:
    server.run("stop")
    shutil.rmtree(server.home)
    pair(server, founder)
    server.until(lambda it: it.notes.get("kept_snapshot"))


def last_hash(user: User) -> str:
    return re.findall(r"shared round=\d+ hash=(\w+)", user.run("logs", "-n", "60"))[-1]


def export_earliest(founder: User) -> dict[str, object]:
    founder.run("swarm", "snapshots", "--json", "snapshots.json")
    earliest = json.loads((founder.folder / "snapshots.json").read_text())["snapshots"][0]
    founder.run("export", "--snapshot", earliest["id"], "-o", "earlier.safetensors")
    test_loss = json.loads((founder.folder / "earlier.json").read_text())["loss"]
    return {
        "tokens": earliest["tokens"],
        "loss": round(earliest["loss"], 4),
        "test_loss": round(test_loss, 4),
    }


def one_run(words: list[object], *, has_mishaps: bool) -> dict[str, object]:
    with laboratory() as (lab, folder):
        server, ann, bob, cid = (user_of(lab, folder, name) for name in ("server", "ann", "bob", "cid"))
        ann.run("swarm", "create", *words, "--yes")
        ann.run("start", "-d")
        link = pair(server, ann)
        reach(ann, BOB_COMES)
        ann.run("stop")
        come(bob, link)
        reach(bob, GARBAGE_BEGINS)
        for fault in ("blind", "garbage") if has_mishaps else ():
            (bob.folder / fault).touch()
        reach(bob, BOB_LEAVES)
        bob.run("stop")
        come(cid, link)
        if has_mishaps:
            server.until(lambda it: it.notes.get("rolled_back"))
        reach(cid, ANN_RETURNS)
        rollbacks = server.until(bool).notes.get("rolled_back", 0)
        ann.run("start", "-d")
        ann.until(shared_round)
        if has_mishaps:
            replace_server(server, ann)
        ends: list[Status] = [
            one.until(lambda it: it.node.test_loss is not None, PATIENCE_S) for one in (ann, cid)
        ]
        figures: dict[str, object] = {
            "loss": round(ends[0].node.test_loss, 4),
            "steps": [one.node.step for one in ends],
            "hashes": len({last_hash(one) for one in (ann, cid, server)}),
            "rollbacks": rollbacks + ends[0].node.rollbacks * (not has_mishaps),
            "setbacks": sum(one.notes.get("diverged", 0) for one in ends),
        }
        return figures | {"snapshot": export_earliest(ann)} if has_mishaps else figures


@click.command(help=__doc__)
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--tokens", default="1M")
def main(data: Path, tokens: str) -> None:
    words = ["--task=text", "--data", data, "--share-data", "--strategy=diloco", "--tokens", tokens]
    words += ["--set=size=1m", "--set=context=64", "--seed=1"]
    troubled, calm = (one_run(words, has_mishaps=one) for one in (True, False))
    store({"troubled": troubled, "calm": calm, "ratio": round(troubled["loss"] / calm["loss"], 4)})


if __name__ == "__main__":
    main()
