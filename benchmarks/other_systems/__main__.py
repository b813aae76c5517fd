"""Compares p2ptrain with gloo and hivemind on a home connection: python -m benchmarks.other_systems --turns 3

Measures the time and traffic of averaging, the training slowdown, and the stall when the other computer is
unplugged. Needs root for network namespaces. hivemind is optional; 1.1.12 needs `setuptools<81`.
"""

import argparse
import asyncio
import sys
import time
from asyncio.subprocess import Process
from collections import defaultdict
from importlib.util import find_spec
from statistics import median
from typing import NamedTuple

from benchmarks.other_systems.cable import INTERFACE
from benchmarks.other_systems.pair import Pair, pair
from benchmarks.other_systems.ring import seconds_of_means
from benchmarks.store import store

TIMEOUT_S = 300.0
TOGETHER_S, AFTER_S = 40.0, 60.0
WORKS = ("average", "train")
NOBODY = "nobody"


class Steps(NamedTuple):
    """Steps per second, the longest step and the number of exchanges."""

    a_second: float
    longest_s: float
    exchanges: float


async def begin(computers: Pair, work: str, system: str, numbers: int, steps: int = 0) -> list[Process]:
    """Start both members, and let them begin at the same time."""
    members: list[Process] = []
    first = "-"
    for rank, computer in enumerate(computers):
        words = (
            "-m",
            "benchmarks.other_systems.member",
            work,
            system,
            str(rank),
            first,
            str(numbers),
            str(steps),
        )
        members.append(await computer.start(sys.executable, *words))
        first = await line_of(members[-1])
    for member in members:
        assert member.stdin is not None
        member.stdin.write(b"\n")
    return members


async def line_of(member: Process) -> str:
    """Return a member's next line of output."""
    assert member.stdout is not None
    assert member.stderr is not None
    async with asyncio.timeout(TIMEOUT_S):
        line = (await member.stdout.readline()).decode().strip()
        assert line, (await member.stderr.read()).decode()
    return line


async def seconds_of(computers: Pair, system: str, numbers: int, rounds: int) -> list[float]:
    """Return the duration of each averaging round."""
    if system == "p2ptrain":
        return await seconds_of_means(computers, numbers, rounds)
    members = await begin(computers, "average", system, numbers)
    return [max([float(await line_of(member)) for member in members]) for _ in range(rounds)]


async def training(computers: Pair, system: str, numbers: int, steps: int) -> tuple[Steps, Steps | None]:
    """Return the first member's speed before and after the second is unplugged; None if it exits."""
    survivor, victim = await begin(computers, "train", system, numbers, steps)
    assert victim.stdout is not None
    drain = asyncio.create_task(victim.stdout.read())
    before = await steps_until(survivor, time.time() + TOGETHER_S)  # noqa: TID251
    computers.second.ip(f"link set {INTERFACE} down")
    computers.second.kill()
    await drain
    after = await steps_until(survivor, time.time() + AFTER_S)  # noqa: TID251
    assert before is not None
    return before, after


async def steps_until(member: Process, end: float) -> Steps | None:
    """Time a member's steps until `end`, including an unfinished last one."""
    assert member.stdout is not None
    began, lengths = time.time(), []  # noqa: TID251
    last, exchanges = began, 0.0
    while (left_s := end - time.time()) > 0:  # noqa: TID251
        try:
            line = await asyncio.wait_for(member.stdout.readline(), left_s)
        except TimeoutError:
            lengths.append(end - last)
            break
        if not line:
            return None
        last, length, exchanges = map(float, line.split())
        lengths.append(length)
    return Steps(len(lengths) / (end - began), max(lengths), exchanges)


async def main() -> None:
    """Measure the systems in turn and print medians."""
    options = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--work", nargs="+", choices=WORKS, default=WORKS)
    options.add_argument("--steps", type=int, nargs="+", default=[50, 2000], help="between two exchanges")
    options.add_argument("--numbers", type=int, default=10_000_000, help="values to average")
    options.add_argument("--net", type=int, default=1_000_000, help="parameters of the model")
    options.add_argument("--mbit", type=float, default=50.0)
    options.add_argument("--ms", type=float, default=25.0, help="latency in each direction")
    options.add_argument("--turns", type=int, default=3)
    options.add_argument("--rounds", type=int, default=2, help="rounds per turn, after a warm-up")
    chosen = options.parse_args()
    systems = ["p2ptrain", "gloo", *(["hivemind"] if find_spec("hivemind") else [])]
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for system in systems * chosen.turns if "average" in chosen.work else []:
        async with pair(chosen.mbit, chosen.ms) as computers:
            times = await seconds_of(computers, system, chosen.numbers, 1 + chosen.rounds)
            found[system]["mean_s"] += times[1:]
            found[system]["mean_mb"].append(computers.sent / 1e6 / len(times))
        sys.stderr.write(f"{system}: {dict(found[system])}\n")
    runs = [(system, steps) for steps in chosen.steps for system in systems] + [(NOBODY, 0)]
    for system, steps in runs * chosen.turns if "train" in chosen.work else []:
        figures = found[f"{system}, exchange after {steps} steps"]
        async with pair(chosen.mbit, chosen.ms) as computers:
            before, after = await training(computers, system, chosen.net, steps)
            figures["steps_a_second"].append(before.a_second)
            figures["exchanges_a_minute"].append(before.exchanges * 60 / TOGETHER_S)
            figures["longest_step_s"].append(before.longest_s)
            figures["longest_step_after_s"].append(after.longest_s if after else float("inf"))
        sys.stderr.write(f"{system}, {steps}: {dict(figures)}\n")
    medians = {name: {key: median(all_) for key, all_ in figures.items()} for name, figures in found.items()}
    store({"line_s": 32e-6 * chosen.numbers / chosen.mbit, **medians})


if __name__ == "__main__":
    asyncio.run(main())
