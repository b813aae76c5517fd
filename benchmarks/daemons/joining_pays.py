"""What real daemons of one thread each gain and cost, on loopback.

python -m benchmarks.daemons.joining_pays
"""

import contextlib
import json
import tempfile
import time
from pathlib import Path

import click

from benchmarks.store import store
from p2ptrain.bench.local_swarm import CONFIG, LocalDaemon
from p2ptrain.display import claims, formatting
from p2ptrain.home.journal import events
from p2ptrain.node.strategies import names
from p2ptrain.protocol.inputs import Trained, TrainerReady

LOOSE = {"ignore_unknown_options": True}


@contextlib.contextmanager
def swarm(count, *words, limits=""):
    """Found a swarm; its members begin at the same moment."""
    config = CONFIG.replace("[limits]", f"map_port = false\n[limits]\n{limits}")
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        first, *others = members = [
            LocalDaemon(Path(folder) / str(number), config) for number in range(count)
        ]
        for member in members:
            stack.callback(member.stop)
        first.command("swarm", "create", *words)
        first.start("start", "--paused")
        for member in others:
            member.command("join", first.invite(), "--yes", "--trust", first.status.swarm.task)
            member.start("start", "--paused")
        for member in members:
            member.command("resume")
        yield members


def wait(members, holds, most_s=900):
    ends = time.monotonic() + most_s
    while not all(member.refresh() and holds(member) for member in members):
        assert time.monotonic() < ends, members[0].status
        time.sleep(0.5)


def journal(member):
    """Stop a member; return its inputs with the seconds since its trainer was ready."""
    member.stop()
    found = list(events(next(member.home.glob("swarms/*/journal"))))
    began = next(at for at, event in found if isinstance(event, TrainerReady))
    return [(at - began, event) for at, event in found]


def training(member):
    """Return steps a second, and the share of the time that was spent in steps."""
    trained = [(at, event) for at, event in journal(member) if isinstance(event, Trained)]
    seconds, last = trained[-1]
    return last.step / seconds, sum(event.seconds for _, event in trained) / seconds


@click.group(help=__doc__)
def main():
    pass


@main.command()
@click.argument("strategies", nargs=-1)
def alone(strategies):
    """Each strategy beside `task run`, which counts the time in steps only.

    They run at once on a core each, because the speed of a shared machine changes from minute to minute.
    """
    for strategy in strategies or names():
        with swarm(1, "--task", "digits", "--strategy", strategy) as (member,):
            wait([member], lambda one: one.status.node.parameters)
            plain = json.loads(member.command("task", "run", "digits", "--for", "12s", "--json", "-"))
            rate, busy = training(member)
        ratio = rate * plain["seconds"] / plain["steps"]
        store({"strategy": strategy, "steps_per_s": rate, "over_task_run": ratio, "share_in_steps": busy})


@main.command(context_settings=LOOSE)
@click.argument("steps", type=int, nargs=2)
@click.argument("words", nargs=-1)
@click.option("--beside", is_flag=True, help="Keep the second core busy too, if cores slow each other down.")
def pair(steps, words, beside):
    """One daemon and two, each for its STEPS; WORDS are for `swarm create`."""
    for count, planned in enumerate(steps, 1):
        load = swarm(1, *words) if beside and count == 1 else contextlib.nullcontext()
        with load, swarm(count, "--steps", str(planned), *words) as members:
            wait(members, lambda one: one.finished)
            node = members[0].status.node
            ended = max(
                at for one in members for at, event in journal(one) if getattr(event, "tag", "") == "own"
            )
        store(
            {
                "members": count,
                "test_loss": node.test_loss,
                "seconds": ended,
                "status": claims.speed(node),
            }
        )


@main.command()
@click.argument("count", default=2)
def finished(count):
    """A `fashion` swarm to its plateau, and what it sends afterwards."""
    with swarm(count, "--task", "fashion") as members:
        wait(members, lambda one: one.finished, 3600)
        click.echo(members[0].command("status"))
        before = sum(one.bytes[0] for one in members if one.refresh())
        time.sleep(90)
        sent = sum(one.bytes[0] for one in members if one.refresh()) - before
        store({"mb_a_day": sent * 86400 / 90 / 1e6, "has_trainer": bool(members[0].status.trainer_pid)})


@main.command()
@click.option("--task", default="benchmarks.daemons.heavy:task")
@click.option("--upload", default="50Mbit")
@click.option("--peers", default=4)
@click.option("--seconds", default=120)
def line(task, upload, peers, seconds):
    """The share of the time in steps under an upload limit."""
    with swarm(peers, "--task", task, limits=f'upload = "{upload}"') as members:
        wait(members, lambda one: one.step)
        time.sleep(seconds)
        wait(members, lambda one: True)
        for member in members:
            notes = {name: member.status.notes.get(name, 0) for name in ("averaged", "fetch_failed")}
            said = formatting.exchanges(member.status.node)
            store({"share_in_steps": training(member)[1], "steps": member.step, **notes, "status": said})


if __name__ == "__main__":
    main()
