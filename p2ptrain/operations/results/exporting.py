"""Chooses the weights to export, and writes them with their card."""

import math
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from p2ptrain import __version__
from p2ptrain.control.overview import Outcome
from p2ptrain.home.home import Home
from p2ptrain.home.result import outcome_of
from p2ptrain.operations.frontend import status_line_hidden
from p2ptrain.operations.outputs import likeness, receipts
from p2ptrain.operations.outputs.guard import Outputs
from p2ptrain.operations.outputs.likeness import README
from p2ptrain.operations.results import visiting
from p2ptrain.operations.results.choosing import LAST, swarm_model
from p2ptrain.operations.results.model_card import Card
from p2ptrain.operations.results.models import shared_result, trained_result
from p2ptrain.operations.swarms.snapshots import find_kept, fragments_of
from p2ptrain.protocol.caveats import sentences_of
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.system import durable, full_disk
from p2ptrain.trainer import file_tasks

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.trainer.evaluation import Evaluation
    from p2ptrain.trainer.loop.result import LoopResult
    from p2ptrain.trainer.result import ModelCard, TrainedModel

UNKNOWN_LICENCE = "unknown: ask the author of the task's package"

EXPORTED_FILES = re.compile(
    r"(adapter_|generation_)?(config\.json|model(-\d+-of-\d+)?\.safetensors(\.index\.json)?)"
)
"""Left over from an earlier export, these files would be loaded instead of the new ones."""

STAGING = ".p2ptrain-"

GGUF_FILES = re.compile(r"(model|adapter)\.gguf|Modelfile")


def weights_to_export(
    home: Home, folder: SwarmFolder, device: str, snapshot: str | None, *, last: bool
) -> tuple[TrainedModel, str]:
    """Return the model to export, and which weights it has."""
    from p2ptrain.home.stages import PastStage

    if snapshot is not None:
        kept, name = find_kept(folder, snapshot)
        parts = fragments_of(home, folder, kept)
        return shared_result(home, folder, device, kept.progress, len(kept.offer.parts), parts), name
    if isinstance(folder, PastStage) and folder.kept.exists() and not any(folder.checkpoint.glob("*")):
        from p2ptrain.daemon.training.kept_weights import KeptWeights
        from p2ptrain.strategies.diloco.state.ancestry import Label

        label, count, parts = KeptWeights(folder.blobs, folder.kept, 0).saved()
        work = Label.decode(label).position.progress
        return shared_result(home, folder, device, work, count, parts), "the server's last weights"
    if last:
        return trained_result(home, folder, device), LAST
    return swarm_model(home, folder, device, fetches=not isinstance(folder, PastStage))


def at_stage(folder: SwarmFolder, stage: int | None) -> tuple[SwarmFolder, dict[str, str]]:
    """Return a stage's folder, and the card's lines on earlier stages, whose data has terms too."""
    from p2ptrain.home.stages import PastStage

    stage, history = stage or folder.stage(), {}
    for earlier in range(1, 0 if folder.manifest().experiment else min(stage, folder.stage())):
        history[f"data of stage {earlier}"] = "not known on this computer"
        with suppress(ConfigError):
            settings = PastStage(folder, earlier).manifest().task_config
            source = settings.get("source") or settings.get("sources") or "members' files"
            licence = settings.get("data_licence")
            history[f"data of stage {earlier}"] = f"{source}, licence {licence or 'not stated'}"
    return folder if stage == folder.stage() else PastStage(folder, stage), history


def recorded_test(folder: SwarmFolder, weights: str) -> Evaluation | None:
    """Return the trainer's test of the weights with this hash, for an own task whose code may be gone."""
    from p2ptrain.home import result
    from p2ptrain.trainer.evaluation import Evaluation

    record = stored.result if (stored := result.read(folder)) else None
    if not (record and record.is_final and record.test and record.tested and folder.manifest().experiment):
        return None
    test, tested = record.test, record.tested
    if tested.weights != weights and (tested.weights or result.accepted(folder, record)):
        return None
    return Evaluation(
        test.loss, tested.error, test.accuracy, None, tested.examples, 0.0, metrics=tested.metrics
    )


def _has_fetched(folder: SwarmFolder, ended: Outcome) -> bool:
    """Return whether a visitor has the weights of an outcome without a hash, by their file or their work."""
    fetched = visiting.weights(folder) if visiting.is_visitor(folder) else None
    if fetched is None or not fetched.held.standing.is_final:
        return False
    held = fetched.held
    return held.standing.work == ended.work if held.is_snapshot else held.parts[0].blob == ended.blob


def swarms_test(folder: SwarmFolder, weights: str) -> Evaluation | None:
    """Return what the swarm has measured on its result, if that is the weights of this hash."""
    from p2ptrain.trainer.evaluation import Evaluation

    ended = outcome_of(folder)
    if ended is None or not (ended.weights == weights if ended.weights else _has_fetched(folder, ended)):
        return None
    score = ended.score
    return Evaluation(
        score.loss,
        score.error,
        score.accuracy,
        None,
        score.examples,
        0.0,
        bits_per_byte=score.loss / math.log(2) / score.token_bytes if score.token_bytes else None,
        caveats=tuple(sentences_of(ended.caveats)),
    )


def samples_at(folder: SwarmFolder, step: int) -> int | None:
    """Return how many samples this node had trained on at a step, or None without a history."""
    from p2ptrain.home.history import read

    last = max(read(folder.checkpoint.parent, or_empty=True), key=lambda point: point.step, default=None)
    return round(last.samples * step / last.step) if last and last.step else None


def card_of(weights: Path) -> Path:
    return weights.with_suffix(".json" if weights.suffix != ".json" else ".json.json")


def check_weights(outputs: Outputs, path: Path, *, has_card: bool = True) -> None:
    """Raise unless a file of weights, and its card, may be written."""
    if path.is_dir():
        raise ConfigError(f"{path} cannot be written: it is a folder", "name a file in it")
    outputs.check_all([path, card_of(path)] if has_card else [path], likeness.weights_with(card_of(path)))


def check_folder(outputs: Outputs, out: Path, form: str) -> None:
    """Raise unless the folder is new, empty or an earlier export whose card and weights may be replaced."""
    if not out.exists():
        return
    if not likeness.has_export(out) and (out.is_file() or any(one.name[0] != "." for one in out.iterdir())):
        raise ConfigError(f"{out} already exists and is not an earlier export", "choose another path with -o")
    out = out.resolve()
    outputs.check_all([out / README, *_of_form(out, form)], likeness.part_of_export)


def save_alone(outputs: Outputs, result: LoopResult, path: Path) -> str:
    """Write a script's weights to a checked file, and return a note. Raises P2PTrainError."""
    with _staging(path, path.parent) as new:
        note = result.save(new / path.name)
        outputs.replace(_with_usual_mode([new / path.name]), path.parent)
    return note


def save_with_card(
    outputs: Outputs, result: TrainedModel, path: Path, measured: Evaluation | None, **extra: Any
) -> str:
    """Write the weights to the checked `path` and a `.json` card next to them. Return a message for the user.

    `measured` is the result on test data, and `extra` holds further fields of the card.

    Raises:
        P2PTrainError: a file cannot be written.
    """
    from p2ptrain.trainer.export_files import write_json

    with _staging(path, path.parent) as new:
        result.save(weights := new / path.name)
        write_json(_card(result, weights, measured, extra | {"origin": outputs.origin.key}), card_of(weights))
        outputs.replace(_with_usual_mode([weights, card_of(weights)]), path.parent)
    return f"wrote {path} ({path.stat().st_size / 1e6:.3g} MB) and {card_of(path)}"


def _card(result: TrainedModel, path: Path, measured: Evaluation | None, extra: dict[str, Any]) -> ModelCard:
    from p2ptrain.data.loaders.catalogue import licence_of
    from p2ptrain.net.trust.certificates import wall_clock
    from p2ptrain.trainer.result import ModelCard

    setup = result.setup
    given: dict[str, Any] = {"steps": result.step, "measured_on": "test data" if measured else ""} | extra
    return ModelCard(
        file=path.name,
        sha256=receipts.digest_of(path).hex(),
        date=wall_clock().isoformat(timespec="seconds"),
        p2ptrain=__version__,
        task=setup.task,
        task_version=result.task.version,
        settings=file_tasks.about(setup.task).shareable(setup.task_config),
        parameters=result.parameters,
        **given,
        loss=measured.loss if measured else None,
        error=measured.error if measured else None,
        accuracy=measured.accuracy if measured else None,
        bits_per_byte=measured.bits_per_byte if measured else None,
        examples=measured.examples if measured else None,
        answers=measured.answers if measured else None,
        metrics=measured.metrics if measured else {},
        caveats=measured.caveats if measured else (),
        is_personal=result.is_personal,
        data_licence=str(setup.task_config.get("data_licence") or licence_of(setup.task) or UNKNOWN_LICENCE),
    )


def write_folder(
    outputs: Outputs, result: TrainedModel | LoopResult, card: Card, form: str, out: Path
) -> tuple[str, list[Path]]:
    """Return a note on using the folder, and its new files. If this fails, an earlier export stays intact."""
    from p2ptrain.data import licence as data_licence

    out = out.resolve()
    durable.delete_leftovers(out.parent, STAGING)
    with _staging(out, out if out.exists() else out.parent) as new:  # it may be another disk than its parent
        note, readme = _export(result, form, new, card.manifest), new / README
        licence_file = next((one.name for one in data_licence.files_in(new)), "")
        card = replace(card, licence_file=licence_file, origin=outputs.origin.key)
        readme.write_text(card.text(form, result.parameters, result.step or 0, note), "utf-8", newline="\n")
        files = _with_usual_mode([entry for entry in new.iterdir() if entry.is_file()])
        _put_in_place(outputs, files, out, form)
    return note, [out / file.name for file in files]


@contextmanager
def _staging(out: Path, place: Path) -> Iterator[Path]:
    """Yield a folder in `place` for the files of `out`, and explain a failure to write them."""
    from safetensors import SafetensorError

    try:
        durable.make_folder(place, durable.USUAL_FOLDER)
        with full_disk.filling(out, "-o"), durable.staging(place, STAGING) as new:
            yield new
    except (OSError, SafetensorError) as error:
        if isinstance(error, OSError) and error.errno is None:  # transformers raises it for a bad model
            raise
        raise ConfigError(f"{out} cannot be written: {error}", "choose another path with -o") from None


def _with_usual_mode(staged: list[Path]) -> list[Path]:
    """Let files follow the umask, as a new one does. safetensors makes its own private."""
    (probe := staged[0].with_name(STAGING)).touch()
    for file in staged:
        with suppress(OSError):  # the file system may not support permissions
            file.chmod(probe.stat().st_mode)
    return staged


def _put_in_place(outputs: Outputs, files: list[Path], out: Path, form: str) -> None:
    """Move files into an export's folder, so that it never lacks weights, and a killed run can be repeated.

    The card is what marks an export. So a first one comes first, and a later one only after its weights.
    """
    targets = [out / file.name for file in files]
    outdated = [one for one in _of_form(out, form) if one not in targets]
    with status_line_hidden():  # only now are the names of all files known
        outputs.check_all([*targets, *outdated], likeness.part_of_export)
    durable.make_folder(out, durable.USUAL_FOLDER)
    is_first = not (out / README).exists()
    for old in sorted(out.iterdir(), key=lambda one: one.name == README):
        if old.is_file() and likeness.part_of_export(old, outputs.origin):  # the new card could not tell
            outputs.note(old)
    outputs.replace(sorted(files, key=lambda one: (one.name == README) != is_first), out, outdated)


def _of_form(out: Path, form: str) -> list[Path]:
    return sorted(one for one in out.glob("*") if outdated_files(form).fullmatch(one.name))


def outdated_files(form: str) -> re.Pattern[str]:
    return GGUF_FILES if form.startswith("gguf") else EXPORTED_FILES


def _export(result: TrainedModel | LoopResult, form: str, folder: Path, manifest: Manifest) -> str:
    if not (form == "gguf" and manifest.is_attached):
        return result.export(form, folder)
    from p2ptrain.models.gguf import conversion as gguf_export

    with TemporaryDirectory(dir=folder, ignore_cleanup_errors=True) as staging:
        result.export("transformers", Path(staging))
        return gguf_export.convert(Path(staging), folder)
