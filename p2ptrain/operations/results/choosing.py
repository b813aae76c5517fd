"""Loads the weights that the record of the result names, after asking the swarm for newer ones."""

import math
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from p2ptrain.coordination import comparison
from p2ptrain.coordination.comparison import Metrics
from p2ptrain.coordination.result import Best, Result
from p2ptrain.display import scores
from p2ptrain.display.formatting import number
from p2ptrain.display.progress import ago
from p2ptrain.home import kept, result
from p2ptrain.home.home import Home
from p2ptrain.home.kept import Fetched
from p2ptrain.home.result import Stored
from p2ptrain.migrations.best_weights import record_from_checkpoint
from p2ptrain.operations.frontend import waiting, warn
from p2ptrain.operations.home import daemon_status
from p2ptrain.operations.results import fetching, solving, visiting
from p2ptrain.operations.results.models import build_model, has_checkpoint, load_last, save_now, setup_of
from p2ptrain.protocol.errors import P2PTrainError, WeightsError
from p2ptrain.protocol.limits import BLOB_HEADER_BYTES_MAX
from p2ptrain.protocol.summaries import ONLY_SUMMARIES
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import clean, hash_blob

if TYPE_CHECKING:
    from torch import Tensor

    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.trainer.result import TrainedModel
    from p2ptrain.trainer.weights.evaluate import Score

LAST = "the last weights"

BYTES_PER_VALUE_MAX = 7
"""A snapshot that is not rounded takes six."""


class Chosen(NamedTuple):
    """A model, and which weights it has, in words."""

    model: TrainedModel
    words: str


def local_model(home: Home, folder: SwarmFolder, device: str, *, saves: bool = True) -> TrainedModel:
    """Load the result as this computer has it. With `saves`, a running daemon first writes a checkpoint.

    A member that has never trained has none, and fetches the swarm's.
    """
    if visiting.is_visitor(folder) and not visiting.is_about_to_train(home, folder):
        visiting.fetch(home, folder)
    model = build_model(setup_of(home, folder, device), must_run=True)
    if saves:
        save_now(home, folder)
    if not (words := _load(model, folder, compares=False)).startswith(LAST):
        warn(f"using {words}")
    return model


def swarm_model(home: Home, folder: SwarmFolder, device: str, *, fetches: bool = True) -> Chosen:
    """Load the swarm's result, from another member if that has a newer one. Raises P2PTrainError."""
    setup = setup_of(home, folder, device)
    save_now(home, folder)
    if is_visit := fetches and visiting.is_visitor(folder):
        visiting.fetch(home, folder)
    model = build_model(setup)
    words = _load(model, folder, compares=True)
    if is_visit or not (fetches and _may_be_behind(home, folder, model)):
        return Chosen(model, words)
    if _needs_only_summaries(folder):
        return Chosen(model, _with_new_summaries(home, folder, model) or words)
    stage, age = folder.stage(), _age(folder, model)
    try:
        bytes_max = BYTES_PER_VALUE_MAX * model.vector.spec.count + model.vector.extras.bytes_max
        outcome = fetching.fetch(home, folder, bytes_max + BLOB_HEADER_BYTES_MAX)
        problem = "no other member has answered" if outcome == "unanswered" else ""
    except P2PTrainError as error:
        outcome, problem = "", f"the swarm could not be asked ({error.message})"
    if _is_final(folder, model):  # after a run, it is usual that nobody is there
        problem = ""
    if folder.stage() != stage:
        problem = f"the swarm has gone on to stage {folder.stage()}, which `p2ptrain start` joins"
    elif outcome == "fetched" and (offered := kept.offered(folder)):
        problem = _consider(model, folder, offered)
        words = words if problem else _load(model, folder, compares=False)
    if problem:
        warn(f"{problem}; these weights are {age}, and may be behind the swarm's")
    return Chosen(model, words)


# -- what this computer has ------------------------------------------------------------------------------


def _record(folder: SwarmFolder, model: TrainedModel) -> Result:
    stored = result.read(folder)
    return stored.result if stored else record_from_checkpoint(folder.blobs, model.memory)


def _accepted(folder: SwarmFolder, record: Result, model: TrainedModel) -> Fetched | None:
    return result.accepted(folder, record, 0 if folder.manifest().has_history else model.step or 0)


def _load(model: TrainedModel, folder: SwarmFolder, *, compares: bool) -> str:
    """Load the result, and say which weights those are.

    With `compares`, a checkpoint that is newer than the record is first measured beside the best weights.
    """
    if visiting.is_visitor(folder) and (fetched := visiting.weights(folder)):
        return _load_for_visitor(model, folder, fetched)
    if words := _load_solved(model, folder):
        return words
    load_last(model, folder)
    record = _record(folder, model)
    if fetched := _accepted(folder, record, model):
        _load_fetched(model, folder, fetched)
        return _described(fetched, model)
    best = record.best
    if record.last is not None and (settled := record.settled_offer):
        with suppress(WeightsError):  # the checkpoint has them too, unless it was not saved yet
            model.vector.load(*_decoded(model, folder.blobs / settled.blob))
            return LAST
    is_last = record.last is not None and record.last.step == model.step
    is_unscored = record.kept is None and not is_last
    if best is None or model.is_personal or is_last or (is_unscored and not compares and result.read(folder)):
        return LAST
    try:
        return (
            _compare(model, folder, record, best) if is_unscored else _take_best(model, folder, record, best)
        )
    except P2PTrainError as error:
        load_last(model, folder)
        if (newer := _record(folder, model).best) and newer.offer != best.offer:  # a daemon has replaced them
            return _load(model, folder, compares=compares)
        return f"{LAST}, which cannot be compared with the best: {error.message}"


def _load_for_visitor(model: TrainedModel, folder: SwarmFolder, fetched: Fetched) -> str:
    has_buffers = model.vector.spec.count > model.parameters
    try:
        if fetched.held.is_snapshot and has_buffers:
            raise WeightsError("the swarm's snapshots lack this model's buffers", "export once it has ended")
        _load_fetched(model, folder, fetched)
    except WeightsError:
        kept.forget_accepted(folder, is_damaged=True)  # so that the next export asks again
        raise
    return _described(fetched, model)


def _load_solved(model: TrainedModel, folder: SwarmFolder) -> str:
    """Load a solved head that has the summaries which are here now. Return "" if there never were any."""
    from p2ptrain.home.stages import PastStage

    if isinstance(folder, PastStage) or not solving.has_summaries(folder):
        return ""
    stored, pool = result.read(folder), solving.stored_pool(folder)
    if stored and (best := stored.result.best) and best.solution and solving.is_current(best, pool):
        for one in (pool.base, pool.tuned):
            if one and one.name == best.solution.name:
                model.summaries = solving.summaries_of(folder, pool, one)
        with suppress(WeightsError):  # a daemon has replaced it
            return _take_best(model, folder, stored.result, best)
    return solving.solve_here(model, folder, pool)


def _take_best(model: TrainedModel, folder: SwarmFolder, record: Result, best: Best) -> str:
    _load_file(model, folder.blobs / best.offer.blob)
    model.step = _step_of(folder, best, model)
    view = result.view_of(Stored(record))
    assert view is not None
    if not record.is_final:  # the record is not written again for each later loss
        view = replace(view, later_loss=None)
    is_text, manifest = model.task.text is not None, folder.manifest()
    return scores.result(
        replace(view, step=None), manifest.traits.examples, is_text=is_text, best_by=manifest.best_by
    )


def _compare(model: TrainedModel, folder: SwarmFolder, record: Result, best: Best) -> str:
    """Keep the checkpoint's weights, unless the best ones are measured as clearly better.

    After a run has been lengthened, any lead counts, since the checkpoint must beat the earlier result.
    """
    from p2ptrain.trainer.weights.evaluate import difference_error

    with waiting("comparing the last weights with the best"):
        last = model.score("validation", is_brief=True)[0]
        _load_file(model, folder.blobs / best.offer.blob)
        found = model.score("validation", is_brief=True)[0]
    error = difference_error(last, found)
    is_text = model.task.text is not None
    falls_short = record.to_beat is not None and not comparison.beats(
        _figure(last), _figure(found), is_text=is_text
    )
    if not (falls_short or comparison.is_better(_figure(found), _figure(last), error, is_text=is_text)):
        load_last(model, folder)
        return LAST
    model.step = _step_of(folder, replace(best, offer=replace(best.offer, loss=found.loss)), model)
    return f"the best weights, with validation loss {number(found.loss)}; the last have {number(last.loss)}"


def _figure(score: Score) -> Metrics:
    return Metrics(score.loss, score.accuracy if math.isfinite(score.accuracy) else None)


def _step_of(folder: SwarmFolder, best: Best, model: TrainedModel) -> int | None:
    """Return the step of the best weights. If the record lacks it, the history tells."""
    from p2ptrain.home.history import read

    if best.step is not None:
        return best.step
    points = [one for one in read(folder.checkpoint.parent, or_empty=True) if one.loss is not None]
    nearest = min(points, key=lambda one: abs((one.loss or 0.0) - best.offer.loss), default=None)
    return (nearest.measured_step or 0) if nearest else model.step


def _content(file: Path) -> bytes:
    """Return a blob's bytes. Raises WeightsError."""
    try:
        data = file.read_bytes()
    except OSError as error:
        raise WeightsError(f"their file cannot be read: {error.strerror}") from None
    if hash_blob(data) != file.name:
        raise WeightsError("their file is damaged")
    return data


def _decoded(model: TrainedModel, file: Path) -> tuple[Tensor, dict[str, Tensor] | None]:
    from p2ptrain.trainer.weights import packing

    data, spec, extras = _content(file), model.vector.spec, model.vector.extras
    values = packing.decode(data, spec, model.setup.codec, has_extras=bool(extras.bytes_max))
    return values, extras.decode(tail) if (tail := packing.extras_of(data, spec)) else None


def _load_file(model: TrainedModel, file: Path) -> None:
    model.vector.load(*_decoded(model, file))
    model.memory = b""  # the checkpoint's memory describes other weights


# -- what others have ------------------------------------------------------------------------------------


def _needs_only_summaries(folder: SwarmFolder) -> bool:
    """Spare summaries count only if the members have not met, or if this one has ended without them."""
    manifest = folder.manifest()
    if manifest.summaries is Summaries.SPARE:
        return solving.has_summaries(folder) or solving.has_ended_alone(folder)
    return bool(manifest.summaries)


def _may_be_behind(home: Home, folder: SwarmFolder, model: TrainedModel) -> bool:
    manifest = folder.manifest()
    if _needs_only_summaries(folder):  # a running daemon gets new summaries by itself
        return folder.has_others() and daemon_status(home, folder) is None
    if model.is_personal or manifest.by_columns or not (folder.has_others() and has_checkpoint(folder)):
        return False
    if manifest.has_own_data and not manifest.learns_from_all:  # each member has a model of its own
        return False
    return not fetching.is_in_step(home, folder)


def _is_final(folder: SwarmFolder, model: TrainedModel) -> bool:
    """Return whether the loaded weights have ended the run, as far as this computer knows its goal."""
    record = _record(folder, model)
    if fetched := _accepted(folder, record, model):
        return fetched.held.standing.is_final
    return result.standing(folder, record).is_final if record.settled else result.has_ended(folder)


def _with_new_summaries(home: Home, folder: SwarmFolder, model: TrainedModel) -> str:
    """Ask the swarm for its summaries, and load the head again if they differ. Return its words, if so."""
    before, stage = solving.stored_pool(folder).base, folder.stage()
    try:
        if fetching.fetch(home, folder, ONLY_SUMMARIES) == "unanswered":
            warn("no other member has answered, so the model may lack newer summaries")
    except P2PTrainError as error:
        warn(f"the swarm could not be asked ({error.message}), so the model may lack newer summaries")
    if folder.stage() != stage:
        warn(f"the swarm has gone on to stage {folder.stage()}, which `p2ptrain start` joins")
        return ""
    return "" if solving.stored_pool(folder).base == before else _load_solved(model, folder)


def _age(folder: SwarmFolder, model: TrainedModel) -> str:
    """Say how old the loaded weights are, as in `from 2027-01-04 18:30 (3 h ago)`."""
    stored = result.read(folder)
    source = _accepted(folder, stored.result if stored else Result(), model)
    time = max(one.stat().st_mtime for one in folder.checkpoint.glob("checkpoint*.safetensors"))
    if source is not None:
        time = source.time
    elif stored is not None and stored.result.kept:
        time = stored.best_at
    past = ago(time, datetime.now().timestamp())
    return f"from {datetime.fromtimestamp(time):%Y-%m-%d %H:%M}" + (f" ({past})" if past else "")


def _consider(model: TrainedModel, folder: SwarmFolder, offered: Fetched) -> str:
    """Accept downloaded weights unless they are measured as worse than the model's. Return why not."""
    manifest = folder.manifest()
    is_text = model.task.text is not None
    name = clean(offered.source)
    record = _record(folder, model)
    before = model.vector.flat.to("cpu", copy=True), model.vector.carried(), model.step
    try:
        with waiting("evaluating the swarm's model"):
            own = _figure(model.score("validation", is_brief=True)[0])
            _load_fetched(model, folder, offered)
            found = _figure(model.score("validation", is_brief=True)[0])
        if not manifest.learns_from_all:
            is_worse = math.isfinite(own.loss) and comparison.has_declined(found, own, is_text=is_text)
            if (record.to_beat is not None or record.is_final) and not offered.held.standing.is_final:
                is_worse |= comparison.beats(own, found, is_text=is_text)
        else:  # others' data raises the loss here, and most of all that of weights which were trained alone
            is_common = record.best is not None and len(record.best.estimates) > 1
            is_worse = is_common and comparison.is_spoilt(found, own, is_text=is_text)
        problem = ""
        if is_worse or not math.isfinite(found.loss):
            losses = f"{number(found.loss)} here, and these {number(own.loss)}"
            problem = f"the newer weights of {name} have a loss of {losses}"
    except P2PTrainError as error:
        problem = f"the newer weights of {name} could not be evaluated ({error.message})"
    if problem:
        model.vector.load(*before[:2])
        model.step = before[2]
        kept.refuse(folder)
    else:
        kept.accept(folder, replace(offered, loss=found.loss, accuracy=found.accuracy))
    return problem


def _load_fetched(model: TrainedModel, folder: SwarmFolder, fetched: Fetched) -> None:
    from p2ptrain.trainer.diloco import snapshot
    from p2ptrain.trainer.diloco.rule import Values

    files = [folder.kept / one.blob for one in fetched.held.parts]

    def fragments() -> Iterator[Values]:
        return (snapshot.read(_content(file)).weights for file in files)

    if fetched.held.is_snapshot:
        model.load_fragments(len(files), fragments())
    else:
        _load_file(model, files[0])
    model.step = fetched.held.standing.work


def _described(fetched: Fetched, model: TrainedModel) -> str:
    view = result.view_of(fetched)
    assert view is not None
    return scores.result(view, model.setup.traits.examples, is_text=model.task.text is not None)
