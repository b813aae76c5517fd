"""The node's one record of how a run has ended: its own result, and the swarm's outcome.

Weights that were fetched from a member that is ahead (`kept.py`) are the result until this member has caught
up by itself, or has ended anew.
"""

import logging
from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.control.overview import Outcome
from p2ptrain.control.result import ResultView
from p2ptrain.coordination.result import Last, Result, goal_digest
from p2ptrain.home import history, kept, snapshots
from p2ptrain.home.kept import Fetched, RunProgress
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.system import durable

logger = logging.getLogger(__name__)


class Stored(Struct, frozen=True):
    """A record, with the Unix times of its best weights and of its end."""

    result: Result
    best_at: float = 0.0
    ended_at: float = 0.0
    ended_with: Last | None = None
    """The last weights of that end. A finished run is reopened at every start, and ends again."""
    goal: str = ""
    """The swarm's goal, as the hex digest that the daemon had when it wrote `result`."""
    outcome: Outcome | None = None
    """The swarm's word that its run has ended. A server or a finished member sends a lost one again."""


def _file(folder: SwarmFolder) -> Path:
    return folder.blobs.with_name("result")


def _stored(file: Path) -> Stored:
    try:
        return durable.read(file, Stored, msgspec.msgpack) or Stored(Result())
    except OSError:
        return Stored(Result())


def read(folder: SwarmFolder) -> Stored | None:
    """Return the record; None if it is damaged, or if this member has recorded no result."""
    return read_in(_file(folder).parent)


def read_in(run: Path) -> Stored | None:
    """The same for the folder of a stage's run."""
    stored = _stored(run / "result")
    return stored if stored.goal or stored.result != Result() else None


def outcome_of(folder: SwarmFolder) -> Outcome | None:
    """Return the outcome of the present run. A past stage has none."""
    found = _stored(folder.path / "result").outcome
    return found if found and is_for(found, folder.manifest(), folder.stage()) else None


def is_for(outcome: Outcome, manifest: Manifest, stage: int) -> bool:
    """Return whether an outcome is that of this run. A new goal or stage is another run."""
    return (outcome.stage, outcome.goal) == (stage, goal_digest(manifest).hex())


def has_ended(folder: SwarmFolder) -> bool:
    """Return whether the run had ended here when the daemon last ran."""
    if stored := read(folder):
        return stored.result.is_final
    return any(one.state == "finished" for one in history.read(folder.path, or_empty=True)[-2:])


def standing(folder: SwarmFolder, result: Result, work: int = 0) -> RunProgress:
    """Return how far this member has come. `work` is that of its present weights, if it is known."""
    is_lengthened = result.settled is not None and result.settled.goal != goal_digest(folder.manifest())
    return RunProgress(
        snapshots.read(folder).count, result.is_final and not is_lengthened, max(work, result.work)
    )


def accepted(folder: SwarmFolder, result: Result, work: int = 0) -> Fetched | None:
    """Return the fetched weights, if they still replace this member's own. A new goal reopens them."""
    fetched = kept.accepted(folder)
    if fetched is None:
        return None
    held, own, replace = fetched.held, standing(folder, result, work), msgspec.structs.replace
    if held.goal != goal_digest(folder.manifest()):
        held = replace(held, standing=replace(held.standing, is_final=False))
    settled = result.settled_offer
    is_rival = (
        settled is not None and settled.blob == fetched.instead_of and not own.is_ahead_of(held.standing)
    )
    return replace(fetched, held=held) if is_rival or held.standing.is_ahead_of(own) else None


def view_of(stored: Stored | Fetched) -> ResultView | None:
    """Describe a result. Return None while the newest weights are the best guess, and have no score yet."""
    if isinstance(stored, Fetched):
        theirs = stored.held.standing
        return ResultView(
            "fetched",
            stored.time,
            theirs.work,
            theirs.is_final,
            loss=stored.loss,
            accuracy=stored.accuracy,
            source=stored.source,
        )
    result = stored.result
    if result.last is not None:
        return ResultView("last", stored.ended_at, result.last.work, result.is_final, result.last.step)
    if (best := result.kept) is None:
        return None
    return ResultView(
        "last" if result.is_final and result.later_loss is None and not best.solution else "best",
        stored.best_at,
        best.work,
        result.is_final,
        best.step,
        best.offer.loss,
        best.accuracy,
        best.overall,
        result.later_loss,
        solved_from=best.solution.members if best.solution else 0,
    )


class ResultFile:
    """Stores a daemon's record whenever it changes."""

    def __init__(self, folder: SwarmFolder) -> None:
        self._folder = folder
        self.stored = _stored(_file(folder))
        self._seen = self.stored.result
        self._goal = goal_digest(folder.manifest()).hex()

    def update(self, result: Result) -> None:
        """Store the node's record. Call it before the node's effects delete the weights of the last one."""
        before = self.stored
        if result is self._seen:
            return
        self._seen = result
        self.stored = msgspec.structs.replace(_dated(result, before), goal=self._goal)
        ends_another_goal = result.is_final and before.goal != self._goal
        if _without_news(result) == _without_news(before.result) and not ends_another_goal:
            return
        self._write()
        if kept.accepted(self._folder) and accepted(self._folder, result) is None:
            kept.forget_accepted(self._folder)

    def note(self, outcome: Outcome | None) -> None:
        self.stored = msgspec.structs.replace(self.stored, outcome=outcome)
        self._write()

    def _write(self) -> None:
        try:
            durable.write(_file(self._folder), msgspec.msgpack.encode(self.stored))
        except OSError as error:  # the next change is stored whole
            logger.warning("the record of the result could not be stored: %s", error)

    def view(self, work: int) -> ResultView | None:
        return view_of(accepted(self._folder, self.stored.result, work) or self.stored)


def _dated(result: Result, before: Stored) -> Stored:
    now = wall_clock().timestamp()
    stored = msgspec.structs.replace(before, result=result)
    best, earlier = result.best, before.result.best
    if best is not None and (earlier is None or earlier.offer.blob != best.offer.blob):
        stored = msgspec.structs.replace(stored, best_at=now)
    if result.last not in (None, before.ended_with):
        stored = msgspec.structs.replace(stored, ended_at=now, ended_with=result.last)
    return stored


def _without_news(result: Result) -> Result:
    """Leave out what changes with every evaluation, and is not worth a write."""
    return result if result.is_final else msgspec.structs.replace(result, later_loss=None)
