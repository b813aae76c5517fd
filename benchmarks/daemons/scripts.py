"""Runs examples/nano_gpt.py alone, and then as a pair with fewer steps, on loopback.

    python -m benchmarks.daemons.scripts tinyshakespeare.txt

The losses are those that the script prints at its end, on the same held-out batch. The result is JSON.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import click

from benchmarks.store import store
from p2ptrain.control.client import Client
from p2ptrain.protocol.errors import ControlError

SCRIPT = Path(__file__).parents[2] / "examples" / "nano_gpt.py"
LOOPBACK = '[network]\nlisten = "127.0.0.1"\nlan = false\nmap_port = false\n'


def run(text: str, members: int, steps: int, options: tuple[str, ...]) -> dict[str, object]:
    with tempfile.TemporaryDirectory() as folder:
        running, invite, sent, began = [], "", 0, time.monotonic()
        for home in (Path(folder, str(at)) for at in range(members)):
            home.mkdir()
            (home / "config.toml").write_text(LOOPBACK)
            env = os.environ | {"P2PTRAIN_HOME": str(home), "P2PTRAIN_INVITE": invite, "OMP_NUM_THREADS": "1"}
            words = [
                sys.executable,
                str(SCRIPT),
                text,
                f"--steps={steps}",
                f"--wait-for={members - 1}",
                *options,
            ]
            running.append(subprocess.Popen(words, env=env, stdout=subprocess.PIPE, text=True))
            while not (home / "control.json").exists() and running[-1].poll() is None:
                time.sleep(0.2)
            words = [sys.executable, "-m", "p2ptrain", "invite", "make", "--json"]
            invite = invite or json.loads(subprocess.check_output(words, env=env))["invite"]
        while running[-1].poll() is None:
            time.sleep(1)
            with suppress(ControlError):
                sent = Client(home / "control.json").status().bytes_sent
        losses = [float(one.communicate()[0].split()[-1]) for one in running]
    return {
        "steps": steps,
        "losses": losses,
        "sent_mb": round(sent / 1e6, 1),
        "s": round(time.monotonic() - began),
    }


@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("text", type=click.Path(exists=True))
@click.argument("options", nargs=-1)
@click.option("--steps", default=3000)
@click.option("--share", default=0.65, help="The pair's steps, as a share of the single member's.")
@click.option("--alone/--no-alone", default=True)
def main(text: str, options: tuple[str, ...], steps: int, share: float, alone: bool) -> None:
    """OPTIONS go to the script."""
    if alone:
        store(run(text, 1, steps, options))
    store(run(text, 2, round(share * steps), options))


if __name__ == "__main__":
    main()
