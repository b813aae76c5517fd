"""Large swarms of real nodes that know all members and have connections to few.

`python -m benchmarks.simulated.overlay --peers 10000 --seed 1` prints the figures that `test_overlay.py`
checks.
"""

import argparse
import sys
import time
from statistics import fmean, pstdev

from benchmarks.store import store
from lab.sim.overlay import (
    NOTICED_S,
    REPAIRED_S,
    SETTLE_S,
    SPREAD_S,
    Overlay,
    in_degrees,
    links_of,
    random_sd,
)
from p2ptrain.protocol.types import Seconds
from p2ptrain.sim.scenario import gc_disabled


class Report:
    """Prints figures as they come, with the time they took."""

    def __init__(self, overlay: Overlay) -> None:
        self._overlay = overlay

    def say(self, what: str) -> None:
        sys.stdout.write(f"{time.process_time():6.1f} CPU s, {self._overlay.world.now:5.1f} s: {what}\n")
        sys.stdout.flush()

    def broadcast(self, what: str, wait_s: Seconds = SPREAD_S) -> None:
        overlay = self._overlay
        reached, payloads, names = overlay.broadcast(overlay.world.rng.choice(overlay.living), wait_s)
        store({"broadcast": what, "reached": reached, "payloads_each": payloads, "names_each": names})


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--peers", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    overlay = Overlay(options.peers, options.seed)
    report = Report(overlay)
    report.say(f"{options.peers} peers, seed {options.seed}")
    overlay.pass_time(SETTLE_S)
    degrees = [len(links_of(host).neighbours) for host in overlay.hosts]
    spread = pstdev(in_degrees(overlay.hosts))
    share = spread / random_sd(options.peers)
    report.say(f"{fmean(degrees):.2f} links; sd of the accepted ones {spread:.2f}, {share:.2f} of random")
    report.broadcast("the first broadcast, which finds the tree")
    for _ in range(3):
        report.broadcast("the next")
    overlay.kill(0.3)
    report.broadcast("30 % dead, not yet detected", NOTICED_S)
    overlay.pass_time(REPAIRED_S)
    missed = overlay.missed()
    report.say(f"after anti-entropy, {missed} live peers still lack a contact")
    for _ in range(2):
        report.broadcast("repaired")


if __name__ == "__main__":
    with gc_disabled():
        main()
