"""The README's three lines, to the end: a server and three members train on a text, and export one model.

    python -m benchmarks.daemons.main_job --data my.txt --tokens 24M --set size=125m

All share this computer, and its GPU if it has one. A CPU is made to take a GPU's step, in bf16.
"""

import hashlib
import re
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import click
from safetensors.numpy import load_file, save

from benchmarks.store import store
from p2ptrain.bench.local_swarm import CONFIG, LocalDaemon
from p2ptrain.bench.text import resident_peak, steps_of, tuned_choices
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.system.polling import poll

MEMBERS = 3
COMMAND_S = 600.0

OF_8_GB = CONFIG.replace('device = "cpu"', 'precision = "bf16"').replace(
    "[limits]", '[limits]\ngpu_memory = "6.4GB"'
)


def stop(daemon: LocalDaemon) -> None:
    with suppress(P2PTrainError):
        daemon.command("stop")


def have_finished(members: list[LocalDaemon]) -> bool:
    time.sleep(5)
    nodes = [one.status.node for one in members if one.refresh()]
    click.echo(" | ".join(f"{one.state} {one.step} {one.loss}" for one in nodes), err=True)
    return sum(one.state == "finished" and one.test_loss is not None for one in nodes) == len(members)


def exported(member: LocalDaemon) -> str:
    """Return a hash of the tensors. The library writes a file's metadata in a random order."""
    member.command("export", "-o", str(file := member.home.with_suffix(".safetensors")), timeout_s=COMMAND_S)
    return hashlib.sha256(save(load_file(file))).hexdigest()[:16]


def figures_of(member: LocalDaemon) -> dict[str, object]:
    if len(steps := steps_of(member)) < 2:
        raise click.ClickException("a member came too late to train; give more --tokens")
    (began, _), *later = steps
    return {
        "steps": member.step,
        "test_loss": round(member.status.node.test_loss, 4),
        "tuned": tuned_choices(member),
        "in_steps": round(sum(one.seconds for _, one in later) / (later[-1][0] - began), 3),
        "ram_gb": round(resident_peak(member.status.trainer_pid or member.status.pid) / 1e9, 1),
        "warnings": member.status.warnings,
    }


@click.command(help=__doc__)
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--tokens", required=True)
@click.option("--set", "settings", multiple=True)
@click.option("--minutes", default=60.0, help="After which it gives up.")
def main(data: Path, tokens: str, settings: tuple[str, ...], minutes: float) -> None:
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack, ThreadPoolExecutor() as threads:
        server, *members = (LocalDaemon(Path(folder, f"pc{at}"), OF_8_GB) for at in range(1 + MEMBERS))
        for one in (server, *members):
            stack.callback(stop, one)
        printed = server.command(
            "bootstrap", "--pair", "-d", "--listen=127.0.0.1", "--address=127.0.0.1", is_whole=True
        )
        words = ["--task=text", f"--data={data}", "--share-data", f"--people={MEMBERS}", f"--tokens={tokens}"]
        words += ["--server", re.findall(r"\S+@\S+", printed)[-1], *(f"--set={one}" for one in settings)]
        printed = members[0].command("start", "-d", "--yes", *words, timeout_s=COMMAND_S, is_whole=True)
        click.echo(printed, err=True)
        invite = re.findall(r"p2pt1\w+", printed)[-1]
        list(
            threads.map(
                lambda one: one.command("join", invite, "--yes", "-d", timeout_s=COMMAND_S), members[1:]
            )
        )
        has_ended = poll(lambda: have_finished(members), 60 * minutes - (time.monotonic() - began))
        for one in members:
            click.echo(one.command("status") + one.command("logs", "-n", "25"), err=True)
        if not has_ended:
            raise click.ClickException("the run did not end in time")
        found = {
            "devices": [one.name for one in members[0].status.devices],
            "members": [figures_of(one) for one in members],
        }
        hashes = list(threads.map(exported, members))
    store(found | {"hashes": hashes, "minutes": round((time.monotonic() - began) / 60, 1)})
    if len(set(hashes)) > 1:
        raise click.ClickException("the members have exported different models")


if __name__ == "__main__":
    main()
