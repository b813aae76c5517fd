"""What a slow member costs a fast one: `python -m benchmarks.simulated.roles`."""

import click

from tests.sim.test_roles import STEP_S, WAITING, pace, swarm, with_roles, without_roles

if __name__ == "__main__":
    click.echo(
        "strategy, peers, slowdown, parts: a fast peer's pace without the slow one, with it, and with roles"
    )
    for name in ("gossip", *WAITING):
        for peers, times, parts in ((2, 10, 1), (4, 2, 1), (4, 4, 1), (4, 20, 1), (4, 4, 4)):
            absent = pace(swarm(name, peers - 1, step_s=STEP_S), 500, 1000)
            both = [make(name, times, peers, parts=parts) for make in (without_roles, with_roles)]
            paces = [f"{value:.0%}" for value in (absent, *(pace(one, 500, 1000) for one in both))]
            click.echo(f"{name}, {peers}, {times}, {parts}: {' '.join(paces)} {both[1].changes}")
