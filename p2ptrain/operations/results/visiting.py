"""Gets the swarm's model for a member that has never trained: it has neither weights nor data to judge by."""

from typing import TYPE_CHECKING

from p2ptrain.coordination.result import Result, has_common_model
from p2ptrain.home import kept, result
from p2ptrain.home.home import Home
from p2ptrain.home.kept import Fetched
from p2ptrain.home.result import outcome_of
from p2ptrain.home.stages import PastStage
from p2ptrain.operations.frontend import warn
from p2ptrain.operations.home import daemon_status
from p2ptrain.operations.results import fetching, solving
from p2ptrain.operations.results.models import has_checkpoint
from p2ptrain.protocol.errors import P2PTrainError, UnreachableError
from p2ptrain.protocol.limits import BLOB_BYTES_MAX

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder

FETCHED_BEFORE = "these weights were fetched before, and may be behind the swarm's"


def is_visitor(folder: SwarmFolder) -> bool:
    stored = result.read(folder)
    if isinstance(folder, PastStage):
        return False
    has_trained = has_checkpoint(folder) or (stored is not None and stored.result.best is not None)
    return not has_trained and has_common_model(folder.manifest()) and folder.has_others()


def is_about_to_train(home: Home, folder: SwarmFolder) -> bool:
    """Return whether a trainer runs here, which has weights although it has not saved them yet."""
    status = daemon_status(home, folder)
    return status is not None and status.trainer_pid is not None


def weights(folder: SwarmFolder) -> Fetched | None:
    """Return what a visitor has fetched, unless the members' summaries here make a model of more members."""
    manifest, ended = folder.manifest(), outcome_of(folder)
    fetched = result.accepted(folder, Result())
    if fetched is None or not manifest.summaries:
        return fetched
    authors = len(solving.stored_pool(folder).authors)
    is_whole = fetched.held.standing.is_final and ended is not None and authors <= ended.learnt_from
    return fetched if is_whole or not authors else None


def fetch(home: Home, folder: SwarmFolder) -> None:
    """Fetch the newest weights, and the files that the model is built from. Raises P2PTrainError."""
    before = result.accepted(folder, Result())
    try:
        found = fetching.fetch(home, folder, BLOB_BYTES_MAX)
    except P2PTrainError as error:
        if before is None:
            raise
        return warn(f"the swarm could not be asked ({error.message}); {FETCHED_BEFORE}")
    if found == "fetched" and (offered := kept.offered(folder)):
        kept.accept(folder, offered)
    elif before is not None and found == "unanswered":
        warn(f"no member has answered; {FETCHED_BEFORE}")
    elif before is None and not solving.has_summaries(folder) and folder.stage() == 1:
        raise UnreachableError(
            "this computer has not trained, and no member has sent the swarm's model",
            "try again while the server or a member is online, or train with `p2ptrain start`",
        )
