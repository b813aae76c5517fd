"""All that a member writes to its disk, scaled to a day. Needs root on Linux.

python -m benchmarks.daemons.disk --data my.txt --members 2 --minutes 10

Real daemons train `125m` with tiny batches. That changes no file's size, but it does change the pace, so what
rounds write is scaled to the plan for an RTX 3060. Checkpoints and best weights come less often than such a
run lasts. So each is weighed once, and counted as often as `coordination/wear.py` allows, which
`tests/sim/test_wear.py` checks.
"""

import time
from contextlib import ExitStack
from pathlib import Path

import click
import psutil

from benchmarks.daemons.joining import laboratory
from benchmarks.daemons.rounds import Member, wait
from benchmarks.store import store
from lab.net.namespaces import inside
from p2ptrain.coordination import wear
from p2ptrain.coordination.budget import DAY_S

TINY = "--set=size=125m", "--set=context=8", "--set=batch_size=1", "--set=optimizer=muon"
STEPS = 76_000
STEP_S = 1.8
STEP_BYTES = 65_536
PAIR_SENT_PER_S = 32e6 / 136
"""These four are from `p2ptrain advise text --gpu "RTX 3060"`."""


def written(member: Member) -> int:
    """Linux also counts what is deleted before it reaches the disk."""
    member.refresh()
    daemon = psutil.Process(member.seen.pid)
    return sum(one.io_counters().write_bytes for one in (daemon, *daemon.children(recursive=True)))


@click.command(help=__doc__)
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--members", "count", type=click.IntRange(1, 2), default=1)
@click.option("--minutes", default=10.0)
def main(data: Path, count: int, minutes: float) -> None:
    with laboratory() as (lab, folder), ExitStack() as stack:
        members = [Member(lab.home(f"pc{at}", "open"), folder / f"pc{at}") for at in range(count)]
        founder = members[0]
        for member in members:
            stack.callback(member.stop)
        text = "--task=text", f"--data={data}", "--share-data", "--yes", "--gpu=RTX 3060"
        founder.command("swarm", "create", *text, *TINY, f"--tokens={8 * STEPS}")
        founder.start()
        for member in members[1:]:
            member.command("join", founder.invite(), "--yes")
            member.start()
        wait(members, lambda one: one.seen.node.saved_step and (count == 1 or one.shared[0] > 4), 2.0)
        at_start = written(founder)
        before = founder.seen
        time.sleep(60 * minutes)
        steady = written(founder) - at_start
        after = founder.seen
        with inside(founder.computer.name):
            founder.client.save()
        checkpoint = written(founder) - at_start - steady
        best = max(file.stat().st_size for file in founder.home.glob("swarms/*/blobs/*"))
    parameters = after.node.parameters
    if count == 1:  # a lone member's rounds follow its steps
        planned_s = STEP_S * (after.node.step - before.node.step)
    else:
        planned_s = (after.bytes_sent - before.bytes_sent) / PAIR_SENT_PER_S
    saves = DAY_S / wear.apart_s(parameters, is_shared=count > 1)
    a_day = {
        "steady": steady * DAY_S / planned_s,
        "data": STEP_BYTES * DAY_S / STEP_S,
        "checkpoints": checkpoint * saves,
        "best": 2 * best * saves,  # on a CPU, the evaluated copy is a file too
        "start": at_start,
    }
    store(
        {f"{name}_gb": round(one / 1e9, 1) for name, one in a_day.items()}
        | {
            "total_gb": round(sum(a_day.values()) / 1e9, 1),
            "steady_by_clock_gb": round(steady * DAY_S / (60 * minutes) / 1e9, 1),
            "steps": after.node.step - before.node.step,
            "parameters": parameters,
        }
    )


if __name__ == "__main__":
    main()
