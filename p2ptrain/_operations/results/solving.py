"""Solves a head in a command, if the summaries here have changed since the daemon last solved it."""

from typing import TYPE_CHECKING

from p2ptrain._operations.frontend import waiting
from p2ptrain._operations.swarms.summaries import standings
from p2ptrain.coordination._result import Best
from p2ptrain.daemon.storage.home import Home
from p2ptrain.node._ending.solved.pool import Model, Pool
from p2ptrain.protocol._summaries import FOLDER
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import plural

if TYPE_CHECKING:
    from p2ptrain.daemon.storage.swarms import SwarmFolder
    from p2ptrain.trainer._head import StoredSummaries
    from p2ptrain.trainer.result import TrainedModel


def has_summaries(folder: "SwarmFolder") -> bool:
    """Return whether a daemon has ever stored an entry for this swarm's head."""
    return folder.manifest().solves_head and (folder.path / FOLDER / "entries").exists()


def stored_pool(folder: "SwarmFolder") -> Pool:
    """Return the entries on this computer whose summaries count."""
    found = standings(Home(folder.path.parents[1]), folder).values()
    return Pool(entry for entry, reason in found if not reason)


def is_current(best: Best | None, pool: Pool) -> bool:
    """Return whether a head was solved from just these summaries."""
    return best is not None and best.solution is not None and best.solution.base == pool.base.name


def summaries_of(folder: "SwarmFolder", pool: Pool, model: Model) -> "StoredSummaries":
    from p2ptrain.trainer._head import StoredSummaries

    entry = pool.entries.get(folder.membership().member.peer)
    own = [one.blob for one in entry.files] if entry else []
    others = tuple(blob for blob in model.summaries if blob not in own)
    return StoredSummaries(folder.path / FOLDER, model.summaries, others)


def solve_here(model: "TrainedModel", folder: "SwarmFolder", pool: Pool) -> str:
    """Load the pretrained model with the head from these summaries, and say so. Raises P2PTrainError."""
    from p2ptrain.trainer.result import build

    head = model.task.head(model.cfg) if model.task.head else None
    assert head is not None
    with waiting("solving the head"):
        if model.step is not None:  # it has other weights
            model.vector.load(build(model.setup).vector.flat)
        model.summaries = summaries_of(folder, pool, pool.base)
        refused = head.solve(model.net, pool.base.summaries, model.summaries.read).refused
    if not (members := len(pool.base.summaries) - len(refused)):
        raise WeightsError("there is no summary to solve the head from", "see `p2ptrain swarm summaries`")
    model.step = 0
    return f"the head solved from the pictures of {plural(members, 'member')}"
