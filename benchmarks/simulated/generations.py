"""Whole daemons outlive their founder.

python -m benchmarks.simulated.generations --days 32 --hours 2 --speed 12

The founder loses power after an hour. Sessions last two hours on average, half of the members are behind NAT,
and a quarter of all sessions end in a power cut. Strangers only ever use one link.

    bootstrap   members never return; a plain bootstrap stays, and the link is made as soon as it has joined
    returning   no bootstrap; members return after four hours on average; the link is made just before the
                founder leaves, since an earlier one names only the founder; a stranger visits every hour
    neither     no bootstrap, and members never return; the link is as for `returning`

With `--speed`, the calendar and the sessions run that much faster than the daemons' timers and the network.
With `--hours`, only that much of each day is played, and the calendar skips the rest.
Credit and the history are switched off to save CPU time.
"""

import argparse
import gc
import time

import click

from benchmarks.store import store
from lab.whole.generations import run
from lab.whole.scenario import COLLECT

CASES = ("bootstrap", "returning", "neither")


def options(description: str, peers: int) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--case", choices=CASES, default=CASES[0])
    parser.add_argument("--peers", type=int, default=peers, help="trainers online, on average")
    parser.add_argument("--days", type=float, default=31.0)
    parser.add_argument("--seed", type=int, default=1)
    return parser


if __name__ == "__main__":
    command = options(__doc__, 15)
    command.add_argument("--speed", type=float, default=1.0)
    command.add_argument("--hours", type=float, default=24.0)
    gc.set_threshold(*COLLECT)
    survival, errors = run(**vars(command.parse_args()))
    click.echo(f"{survival}; {len(errors)} errors; {time.process_time():.0f} CPU s")
    for error in errors[:10]:
        click.echo(error)
    store(survival.figures() | {"errors": len(errors)})
    raise SystemExit(bool(errors or survival.missing or survival.share < 0.99))
