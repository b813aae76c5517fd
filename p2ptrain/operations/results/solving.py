"""Makes a model in a command: from spare summaries, or from newer ones than the result has."""

from typing import TYPE_CHECKING

from p2ptrain.coordination.result import Best, Result
from p2ptrain.display import scores
from p2ptrain.home import result
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import waiting
from p2ptrain.operations.swarms.summaries import standings
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.messages import JUDGES_MAX
from p2ptrain.protocol.summaries import FOLDER
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import plural
from p2ptrain.strategies.summaries.pool import Model, Pool

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.trainer.head import StoredSummaries
    from p2ptrain.trainer.result import TrainedModel


def has_summaries(folder: SwarmFolder) -> bool:
    """Return whether the result comes from summaries. Before the first adapter, it does not."""
    manifest = folder.manifest()
    if manifest.summaries is Summaries.COMBINED:
        return bool(stored_pool(folder).authors)
    if manifest.summaries is Summaries.SPARE:
        return _lacks_an_author(folder)
    return manifest.summaries.give_head and (folder.path / FOLDER / "entries").exists()


def _lacks_an_author(folder: SwarmFolder) -> bool:
    """Return whether a member has left a summary, and has not scored the weights that are here."""
    stored = result.read(folder)
    record = stored.result if stored else Result()
    best = record.best
    judges = (best.verdicts if record.is_final else best.estimates | best.verdicts) if best else {}
    others = stored_pool(folder).authors.keys() - {folder.membership().member.peer}
    return bool(others - judges.keys()) and len(judges) < JUDGES_MAX - 1


def has_ended_alone(folder: SwarmFolder) -> bool:
    """Return whether this member has given a summary, and nobody else has scored its final result."""
    stored = result.read(folder)
    is_alone = stored and stored.result.is_final and not (stored.result.best and stored.result.best.verdicts)
    return bool(is_alone and stored_pool(folder).authors)


def stored_pool(folder: SwarmFolder) -> Pool:
    """Return the entries on this computer whose summaries count."""
    found = standings(Home(folder.path.parents[1]), folder).values()
    return Pool(entry for entry, reason in found if not reason)


def is_current(best: Best | None, pool: Pool) -> bool:
    """Return whether a head was solved from just these summaries."""
    return best is not None and best.solution is not None and best.solution.base == pool.base.name


def summaries_of(folder: SwarmFolder, pool: Pool, model: Model) -> StoredSummaries:
    from p2ptrain.trainer.head import StoredSummaries

    entry = pool.entries.get(folder.membership().member.peer)
    own = [one.blob for one in entry.files] if entry else []
    others = tuple(blob for blob in model.summaries if blob not in own)
    return StoredSummaries(folder.path / FOLDER, model.summaries, others)


def solve_here(model: TrainedModel, folder: SwarmFolder, pool: Pool) -> str:
    """Load the pretrained model with the head from these summaries, and say so. Raises P2PTrainError."""
    from p2ptrain.trainer.result import build

    head = model.task.head(model.cfg) if model.task.head else None
    assert head is not None
    manifest = folder.manifest()
    summaries, is_adapter = manifest.summaries, manifest.summaries is Summaries.COMBINED
    with waiting("solving the head" if summaries.give_head else "combining the members' summaries"):
        if model.step is not None and not is_adapter:  # it has other weights
            model.vector.load(build(model.setup).vector.flat)
        model.summaries = summaries_of(folder, pool, pool.base)
        refused = head.solve(model.net, pool.base.summaries, model.summaries.read)
    if not (members := len(pool.base.summaries) - len(refused)):
        raise WeightsError("no member's summary can be used", "see `p2ptrain swarm summaries`")
    model.step = 0
    if summaries is Summaries.SPARE:
        return f"the model from the summaries of {plural(members, 'member')}, who have trained apart"
    return scores.solved(members, manifest.traits.examples, is_text=is_adapter)
