"""A server, four homes and a modified member that sends noise in place of its updates. Needs root on Linux.

    python -m benchmarks.daemons.strangers --data my.txt

They begin by the README's three lines. The founder's `top` is read in a terminal of tmux.
"""

import shutil
import sys
import time
from pathlib import Path

import click

from benchmarks.daemons.homes import Home, each
from benchmarks.daemons.joining import found_in_public, laboratory
from benchmarks.daemons.update import PATIENCE_S, ROUTERS, exported_hash, require
from benchmarks.store import store
from lab.released import source

LIAR = "mallory"
MODIFICATION = """

def _put_noise(self, fragment, span, data):
    values = rule.decode(data, self._count(fragment, span))
    return self._pieces.put([rule.encode(np.random.default_rng().permutation(values))])


SharedWeights._put_update = _put_noise
"""


def modified(folder: Path) -> Path:
    shutil.copytree(source.ROOT / "p2ptrain", folder / "p2ptrain")
    with (folder / "p2ptrain/trainer/diloco/weights.py").open("a", encoding="utf-8") as file:
        file.write(MODIFICATION)
    return folder


def screen_of_top(home: Home) -> str:
    tmux = "tmux", "-u", "-S", str(home.folder / "tmux")
    settings = [f"{name}={value}" for name, value in home.environment.items()]
    home.computer.now(
        *tmux,
        "new-session",
        "-d",
        "-x",
        "130",
        "-y",
        "40",
        "env",
        "-i",
        "TERM=tmux-256color",
        *settings,
        *home.program,
        "top",
    )
    deadline = time.monotonic() + 120
    while (
        "spot checks" not in (screen := home.computer.now(*tmux, "capture-pane", "-p"))
        and time.monotonic() < deadline
    ):
        time.sleep(1)
    home.computer.now(*tmux, "kill-server")
    click.echo(screen, err=True)
    return screen


@click.command(help=__doc__)
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--tokens", default="4M")
def main(data: Path, tokens: str) -> None:
    words = [
        "--task=text",
        "--data",
        data,
        "--share-data",
        "--people=4",
        "--set=size=140k",
        f"--tokens={tokens}",
    ]
    with laboratory() as (lab, folder):
        server = Home(lab, folder, "server", "open").set_up(source.ROOT)
        homes = [Home(lab, folder, *one).set_up(source.ROOT) for one in ROUTERS.items()]
        liar = Home(lab, folder, LIAR, "port-preserving").set_up(modified(folder / "modified"))
        for one in (server, *homes, liar):
            one.program = sys.executable, "-m", "p2ptrain"
            one.run("config", "set", "name", one.name)
        founder = homes[0]
        _, link = found_in_public(founder, server, *words)
        each([*homes[1:], liar], lambda one: one.run("join", link, "-d", answers="y\n"))
        failing = founder.until(
            lambda it: "spot checks" in "".join(it.warnings) or it.node.state == "finished", PATIENCE_S
        )
        named = [line for line in screen_of_top(founder).splitlines() if "spot checks" in line]
        require(named and all(LIAR in line for line in named), f"`top` says {named}")
        ended = each(homes, lambda one: one.until(lambda it: it.node.test_loss, PATIENCE_S))
        hashes = each(homes, exported_hash)
        require(len(set(hashes)) == 1, f"they export different weights: {hashes}")
    named_at = round(failing.progress.steps / failing.progress.goal, 2)
    lost = [round(one.node.lost_steps / one.node.step, 2) for one in ended]
    store({"named_at": named_at, "lost": lost, "loss": round(ended[0].node.test_loss, 3), "hash": hashes[0]})


if __name__ == "__main__":
    main()
