"""`export`: write weights with a model card, as one file or as a folder that another library can load."""

import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from p2ptrain import __version__, _full_disk, _system
from p2ptrain.cli._snapshots import find_kept, fragments_of
from p2ptrain.cli.context import find_swarm, pass_home, use_data
from p2ptrain.cli.model_card import LOADING, MARK, Card
from p2ptrain.cli.options import data_option, device_option
from p2ptrain.cli.output import say
from p2ptrain.cli.progress import waiting
from p2ptrain.cli.push import check_can_push, push
from p2ptrain.cli.results import (
    attached_result,
    choose_weights,
    personal_suffix,
    shared_result,
    spare_device,
    trained_result,
)
from p2ptrain.control.formatting import percent
from p2ptrain.control.progress import quality
from p2ptrain.daemon.storage.home import Home
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.trainer.data.folders import parse_path

if TYPE_CHECKING:
    from p2ptrain.daemon.storage.swarms import SwarmFolder
    from p2ptrain.trainer.loop.result import LoopResult
    from p2ptrain.trainer.result import Evaluation, TrainedModel

DEFAULT_OUTPUT = "model.safetensors"
UNKNOWN_LICENCE = "unknown: ask the author of the task's package"

EXPORTED_FILES = re.compile(r"(adapter_|generation_)?(config\.json|model.*\.safetensors(\.index\.json)?)")
"""Left over from an earlier export, these files would be loaded instead of the new ones."""

GGUF_FILES = re.compile(r"(model|adapter)\.gguf|Modelfile")


@click.command(
    epilog="\b\nExamples:\n  p2ptrain export\n  p2ptrain export friends -o friends.safetensors\n"
    "  p2ptrain export --as transformers -o my-model\n  p2ptrain export --as gguf --push me/my-model"
)
@click.argument("swarm", required=False)
@click.option(
    "-o", "out", metavar="FILE", default=DEFAULT_OUTPUT, show_default=True, help="Output file or folder."
)
@click.option(
    "--as",
    "form",
    type=click.Choice(list(LOADING)),
    help="Write a folder for this library; gguf is for Ollama and llama.cpp.",
)
@click.option("--push", "repository", metavar="OWNER/NAME", help="Also upload the folder to Hugging Face.")
@click.option("--public", is_flag=True, help="Make the repository public, if --push creates it.")
@click.option("--licence", "--license", default="", help="For the model card; by default that of `publish`.")
@click.option("--about", default="", help="A description for the model card; by default that of `publish`.")
@click.option("--last", is_flag=True, help="Take the last weights, even if earlier ones are clearly better.")
@click.option("--stage", type=click.IntRange(1), help="Take the result of an earlier stage.")
@click.option("--snapshot", metavar="ID", help="Take one of `p2ptrain swarm snapshots`.")
@data_option
@device_option
@pass_home
def export(
    home: Home,
    swarm: str | None,
    out: str,
    form: str | None,
    data: str | None,
    device: str,
    repository: str | None = None,
    public: bool = False,
    licence: str = "",
    about: str = "",
    last: bool = False,
    stage: int | None = None,
    snapshot: str | None = None,
) -> None:
    """Export SWARM's local weights as safetensors, with a JSON model card.

    They are the current weights, or the best of the run if those are clearly better.
    """
    use_data(data)
    folder, history = _at_stage(find_swarm(home, swarm), stage)
    manifest = folder.manifest()
    if form == "state_dict" and out != DEFAULT_OUTPUT and out.endswith(".safetensors"):
        form = None
    if repository is not None:
        check_can_push(repository)
        is_timm = manifest.task == "pictures" and manifest.task_config.get("model")
        form = form or ("transformers" if manifest.task == "text" else "timm" if is_timm else "state_dict")
    path = parse_path("model" if form and out == DEFAULT_OUTPUT else out)
    if form:
        _check_folder(path)

    def write(form: str, result: "TrainedModel | LoopResult", measured: "Evaluation | None") -> str:
        with waiting("writing the model"):
            card = replace(Card.of(home, folder, measured, licence, about), history=history)
            note, files = _write_folder(result, card, form, path)
        if form.startswith("gguf"):
            say(f"to run it, in {path}: {LOADING[form]}")
        if repository:
            address = push(files, repository, _outdated(form).fullmatch, is_public=public)
            say(f"uploaded to {address}" + "; a new repository is private without --public" * (not public))
        return note

    if snapshot is not None and (manifest.is_attached or stage):
        raise ConfigError(
            "a snapshot can be exported only from a task's present stage", "leave out --snapshot"
        )
    if manifest.is_attached:
        attached = attached_result(home, folder)
        note = write(form, attached, None) if form else attached.save(path)
        return click.echo(f"{path}: step {attached.step:,}. {note}".strip())
    result, history["weights"] = _weights(home, folder, spare_device(home, device), snapshot, last=last)
    say(f"exporting {history['weights']}")
    measured, reason = None, ""
    try:
        with waiting("evaluating on the test data"):
            measured = result.measure(is_brief=True)
    except P2PTrainError as error:
        reason = error.message
        say(f"the weights could not be evaluated: {reason}")
    if measured is not None:
        say(f"evaluated on {measured.examples:,} test examples")
    extra = {"swarm": manifest.name, "strategy": manifest.strategy, "members": 1 + len(folder.contacts())}
    samples = None if snapshot else _samples(folder, result.step or 0)
    if form:
        write(form, result, measured)
    else:
        say(
            save_with_card(
                result,
                path,
                measured,
                **extra,
                samples=samples,
                unmeasured=reason,
                weights=history["weights"],
            )
        )
    click.echo(f"{path if form else out}: step {result.step:,}, test {_figure(result, measured)}")


def _weights(
    home: Home, folder: "SwarmFolder", device: str, snapshot: str | None, *, last: bool
) -> tuple["TrainedModel", str]:
    """Return the model to export, and which weights it has."""
    from p2ptrain.daemon.storage._stages import PastStage

    if snapshot is not None:
        kept, name = find_kept(folder, snapshot)
        parts = fragments_of(home, folder, kept)
        return shared_result(home, folder, device, kept.work, len(kept.offer.parts), parts), name
    if isinstance(folder, PastStage) and folder.kept.exists() and not any(folder.checkpoint.glob("*")):
        from p2ptrain.daemon.training._kept_weights import KeptWeights
        from p2ptrain.strategies.diloco._state.ancestry import Label

        label, count, parts = KeptWeights(folder.blobs, folder.kept, 0).saved()
        work = Label.decode(label).position.work
        return shared_result(home, folder, device, work, count, parts), "the server's last weights"
    result = trained_result(home, folder, device)
    return result, "the last weights" if last else choose_weights(result)


def _figure(result: "TrainedModel", measured: "Evaluation | None") -> str:
    if measured and measured.bits_per_byte is not None:
        return f"{quality(measured.loss, None, is_text=True)}, {measured.bits_per_byte:.3f} bits per byte"
    accuracy = percent(measured.accuracy) if measured else "not measured"
    return f"accuracy {accuracy}{personal_suffix(result.is_personal)}"


def _at_stage(folder: "SwarmFolder", stage: int | None) -> tuple["SwarmFolder", dict[str, str]]:
    """Also return what the card says about the stages before, whose data has terms too."""
    from p2ptrain.daemon.storage._stages import PastStage

    stage, history = stage or folder.stage(), {}
    for earlier in range(1, min(stage, folder.stage())):
        history[f"data of stage {earlier}"] = "not known on this computer"
        with suppress(ConfigError):
            settings = PastStage(folder, earlier).manifest().task_config
            source = settings.get("source") or settings.get("sources") or "members' files"
            licence = settings.get("data_licence")
            history[f"data of stage {earlier}"] = f"{source}, licence {licence or 'not stated'}"
    return folder if stage == folder.stage() else PastStage(folder, stage), history


def _samples(folder: "SwarmFolder", step: int) -> int | None:
    """Return how many samples this node had trained on at a step, or None without a history."""
    from p2ptrain.daemon.storage.history import read

    last = max(read(folder.checkpoint.parent, or_empty=True), key=lambda point: point.step, default=None)
    return round(last.samples * step / last.step) if last and last.step else None


def save_with_card(result: "TrainedModel", path: Path, measured: "Evaluation | None", **extra: Any) -> str:
    """Write the weights to `path` and a `.json` card next to them. Return a message for the user.

    `measured` is the result on test data, and `extra` holds further fields of the card.

    Raises:
        ConfigError: a file cannot be written.
    """
    from p2ptrain.net.trust.certificates import wall_clock
    from p2ptrain.tasks.loaders.catalogue import LICENCES
    from p2ptrain.trainer.result import ModelCard, write_card

    digest = result.save(path)
    setup = result.setup
    card = ModelCard(
        file=path.name,
        sha256=digest,
        date=wall_clock().isoformat(timespec="seconds"),
        p2ptrain=__version__,
        task=setup.task,
        task_version=result.task.version,
        settings=setup.task_config,
        parameters=result.parameters,
        **({"steps": result.step} | extra),
        loss=measured.loss if measured else None,
        error=measured.error if measured else None,
        accuracy=measured.accuracy if measured else None,
        bits_per_byte=measured.bits_per_byte if measured else None,
        examples=measured.examples if measured else None,
        is_personal=result.is_personal,
        data_licence=str(setup.task_config.get("data_licence") or LICENCES.get(setup.task, UNKNOWN_LICENCE)),
    )
    card_path = path.with_suffix(".json" if path.suffix != ".json" else ".json.json")
    write_card(card, card_path)
    return f"wrote {path} ({path.stat().st_size / 1e6:.3g} MB) and {card_path}"


def _check_folder(out: Path) -> None:
    """Raise ConfigError unless the folder is new, empty or an earlier export."""
    card = out / "README.md"
    is_ours = card.is_file() and MARK.encode() in card.read_bytes()
    if not is_ours and out.exists() and (out.is_file() or any(f.name[0] != "." for f in out.iterdir())):
        raise ConfigError(f"{out} already exists and is not an earlier export", "choose another path with -o")


def _write_folder(
    result: "TrainedModel | LoopResult", card: Card, form: str, out: Path
) -> tuple[str, list[Path]]:
    """Return a note on using the folder, and its new files. If this fails, an earlier export stays intact."""
    from p2ptrain.tasks.own_files import _licence

    out = out.resolve()
    out.parent.mkdir(parents=True, exist_ok=True)
    with (
        _full_disk.filling(out, "-o"),
        TemporaryDirectory(prefix=".p2ptrain-", dir=out if out.exists() else out.parent) as new,
    ):
        note, readme = _export(result, form, Path(new), card.manifest), Path(new, "README.md")
        card = replace(card, licence_file=next((one.name for one in _licence.files_in(Path(new))), ""))
        readme.write_text(card.text(form, result.parameters, result.step or 0, note), "utf-8", newline="\n")
        mode = readme.stat().st_mode  # follow the umask; safetensors makes its files private
        out.mkdir(exist_ok=True)
        for old in [entry for entry in out.iterdir() if _outdated(form).fullmatch(entry.name)]:
            _system.patiently(old.unlink)
        for file in (files := [entry for entry in Path(new).iterdir() if entry.is_file()]):
            if file.stat().st_mode != mode:
                file.chmod(mode)
            _system.move(file, out / file.name)
    return note, [out / file.name for file in files]


def _outdated(form: str) -> re.Pattern[str]:
    return GGUF_FILES if form.startswith("gguf") else EXPORTED_FILES


def _export(result: "TrainedModel | LoopResult", form: str, folder: Path, manifest: Manifest) -> str:
    if not (form == "gguf" and manifest.is_attached):
        return result.export(form, folder)
    from p2ptrain.tasks import gguf_export

    with TemporaryDirectory(dir=folder, ignore_cleanup_errors=True) as staging:
        result.export("transformers", Path(staging))
        return gguf_export.convert(Path(staging), folder)
