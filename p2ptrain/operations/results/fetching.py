"""Has a daemon fetch the swarm's model. If none is running, one visits the swarm without a trainer."""

import asyncio
import math
from typing import TYPE_CHECKING

from p2ptrain.coordination.result import goal_digest
from p2ptrain.display.formatting import human_bytes
from p2ptrain.home.home import Home, lock_home
from p2ptrain.operations.frontend import waiting
from p2ptrain.operations.home import connect, daemon_status, settings_or_defaults
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.system.polling import poll

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder

ASKING = "asking the swarm for its newest model"


def is_in_step(home: Home, folder: SwarmFolder) -> bool:
    """Return whether this computer trains with the swarm's newest weights, as far as it can know."""
    status = daemon_status(home, folder)
    if status is None or status.node.state != "training":
        return False
    return status.node.is_current or not folder.manifest().has_history


def fetch(home: Home, folder: SwarmFolder, bytes_max: int) -> str:
    """Return `fetched`, `current` or `unanswered`; see `FetchState`. Raises P2PTrainError."""
    if daemon_status(home, folder) is not None:
        return _ask_daemon(home, bytes_max)
    from p2ptrain.daemon.reporting.logs import logging_to

    stage, goal = folder.stage(), goal_digest(folder.manifest())

    def has_new_goal() -> bool:
        return folder.stage() == stage and goal_digest(folder.manifest()) != goal

    with lock_home(home), logging_to(home.log, console=None):
        try:
            found = asyncio.run(_visit(home, folder, bytes_max))
        except P2PTrainError:
            if not has_new_goal():
                raise
        # A daemon that learns of a new goal stops, perhaps in the middle of the download.
        return asyncio.run(_visit(home, folder, bytes_max)) if has_new_goal() else found


def _ask_daemon(home: Home, bytes_max: int) -> str:
    with waiting(ASKING) as activity:

        def outcome() -> str:
            found = connect(home).fetch(bytes_max)
            if found.state == "downloading":
                done, size = human_bytes(found.done_bytes), human_bytes(found.size_bytes)
                activity.what = f"downloading the swarm's model: {done} of {size}"
            return "" if found.state in ("asking", "downloading") else found.state

        return poll(outcome, math.inf)


async def _visit(home: Home, folder: SwarmFolder, bytes_max: int) -> str:
    from p2ptrain.daemon.daemon import Daemon, StartMode
    from p2ptrain.daemon.training.trainer import NoTrainer
    from p2ptrain.home.config import without_training_rules

    config = without_training_rules(settings_or_defaults(home))
    daemon = Daemon(home, folder, config, StartMode.TRAIN, "export", NoTrainer)
    running = asyncio.create_task(daemon.run_without_signals())
    try:
        while not await asyncio.to_thread(daemon_status, home, folder):
            if running.done():
                raise P2PTrainError("p2ptrain could not start")
            await asyncio.sleep(0.1)
        return await asyncio.to_thread(_ask_daemon, home, bytes_max)
    finally:
        daemon.stop(now=False)
        await running
