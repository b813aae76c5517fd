"""Time from a link in a chat to a new member's first accepted contribution, with default settings.

    python -m benchmarks.daemons.first_contribution [--after 0 120] [--task digits] [--strategy federated]

A member and each newcomer are behind symmetric NATs, so they meet only through the bootstrap's relay. The
newcomer has no home folder, pastes the link into a terminal and presses Enter once. This needs root.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from pathlib import Path

from benchmarks.store import store
from lab.daemon.first_contribution import measure
from p2ptrain.cli.common.front_door.first_swarm import DEFAULT_SETTINGS, DEFAULT_TASK


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--after", type=float, nargs="+", default=[0, 120], help="ages of the swarm, in seconds"
    )
    parser.add_argument("--task", help="default: what `p2ptrain start` trains")
    parser.add_argument("--keep", type=Path, help="an empty folder in which to leave the homes and logs")
    args, create = parser.parse_known_args()
    create += ["--task", args.task or DEFAULT_TASK]
    if args.task is None:
        create += [f"--set={name}={json.dumps(value)}" for name, value in DEFAULT_SETTINGS.items()]
    with tempfile.TemporaryDirectory() as folder:
        has_passed = asyncio.run(measure(args.keep or Path(folder), create, args.after, store))
    sys.exit(0 if has_passed else "target missed")


if __name__ == "__main__":
    main()
