"""A swarm of an earlier release is updated in mid-run, one computer at a time. Needs root on Linux.

python -m benchmarks.daemons.update --data my.txt --released OTHER_ENVIRONMENT/bin/python
"""

import json
import sys
from pathlib import Path

import click

from benchmarks.daemons.joining import User, found_in_public, laboratory
from benchmarks.daemons.life import SETBACKS, Life, user_of
from benchmarks.store import store

ROUNDS = 4


def observe(life: Life, updated: str) -> dict[str, object]:
    life.exchange(ROUNDS)
    seen = [user.until(bool) for user in (life.server, life.founder, life.member)]
    kinds = *SETBACKS, "diverged", "rolled_back", "left_history"
    return {
        "updated": updated,
        "steps": seen[0].progress.steps,
        "loss": round(life.until(life.founder, lambda it: it.node.loss).node.loss, 3),
        "setbacks": sum(one.notes.get(kind, 0) for one in seen for kind in kinds),
    }


def snapshots(founder: User) -> list[str]:
    founder.run("swarm", "snapshots", "--json", "snapshots.json")
    return [one["id"] for one in json.loads((founder.folder / "snapshots.json").read_text())["snapshots"]]


def update(user: User) -> None:
    user.run("stop")
    user.program = sys.executable, "-m", "p2ptrain"
    user.run("bootstrap" if user.name == "server" else "start", "-d")


@click.command(help=__doc__)
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--released", required=True, help="The Python of an environment with the earlier release.")
@click.option("--order", default="bob,server,ann", help="Ann is the founder.")
def main(data: Path, released: str, order: str) -> None:
    words = ["--task=text", "--data", data, "--share-data", "--strategy=diloco", "--tokens=20M"]
    with laboratory() as (lab, folder):
        users = {name: user_of(lab, folder, name) for name in ("server", "ann", "bob")}
        for user in users.values():
            user.program = released, "-m", "p2ptrain"
            user.run("config", "set", "training.compile", "false")  # it would take most of the time
        life = Life(*users.values())
        life.join(found_in_public(life.founder, life.server, *words, "--set=size=1m", "--set=context=64")[1])
        stages = [observe(life, "nobody")]
        has_snapshots = "snapshots" in life.founder.run("swarm", "--help")
        if has_snapshots:
            life.server.until(lambda it: it.notes.get("kept_snapshot"))
        earlier = snapshots(life.founder) if has_snapshots else []
        for name in order.split(","):
            update(users[name])
            stages.append(observe(life, name))
        if not earlier:
            life.server.until(lambda it: it.notes.get("kept_snapshot"))
        kept = [one for one in snapshots(life.founder) if one in earlier]
        if kept:
            life.founder.run("swarm", "restore", kept[0], "--yes")
            life.server.until(lambda it: it.notes.get("rolled_back"))
            life.exchange(ROUNDS)
    store({"stages": stages, "snapshots": len(earlier), "kept": len(kept), "restored": bool(kept)})


if __name__ == "__main__":
    main()
