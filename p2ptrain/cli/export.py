"""`export`: write weights with a model card, as one file or as a folder that another library can load."""

import json
import re
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from p2ptrain import __version__
from p2ptrain.cli.context import find_swarm, pass_home, use_data
from p2ptrain.cli.options import data_option, device_option
from p2ptrain.cli.output import say
from p2ptrain.cli.progress import waiting
from p2ptrain.cli.results import attached_result, personal_suffix, trained_result
from p2ptrain.control.formatting import number, percent
from p2ptrain.control.progress import quality
from p2ptrain.daemon.home import Home
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.data.folders import parse_path

if TYPE_CHECKING:
    from p2ptrain.daemon.swarms import SwarmFolder
    from p2ptrain.trainer.loop.result import LoopResult
    from p2ptrain.trainer.result import Evaluation, TrainedModel

DEFAULT_OUTPUT = "model.safetensors"
UNKNOWN_LICENCE = "unknown: ask the author of the task's package"

MARK = "Trained with p2ptrain"
EXPORTED_FILES = re.compile(r"(adapter_|generation_)?(config\.json|model.*\.safetensors(\.index\.json)?)")
"""Left over from an earlier export, these files would be loaded instead of the new ones."""

LOADING = {
    "transformers": "transformers.AutoModelForCausalLM.from_pretrained(folder)  # see config.json",
    "peft": "peft.PeftModel.from_pretrained(base_model, folder)",
    "timm": 'timm.create_model(f"local-dir:{folder}", pretrained=True)',
    "state_dict": 'safetensors.torch.load_file(f"{folder}/model.safetensors")',
}


@click.command(
    epilog="\b\nExamples:\n  p2ptrain export\n  p2ptrain export friends -o friends.safetensors\n"
    "  p2ptrain export --as transformers -o my-model"
)
@click.argument("swarm", required=False)
@click.option(
    "-o", "out", metavar="FILE", default=DEFAULT_OUTPUT, show_default=True, help="Output file or folder."
)
@click.option("--as", "form", type=click.Choice(list(LOADING)), help="Write a folder for this library.")
@data_option
@device_option
@pass_home
def export(home: Home, swarm: str | None, out: str, form: str | None, data: str | None, device: str) -> None:
    """Export SWARM's local weights as safetensors, with a JSON model card.

    The weights come from the last checkpoint. A running daemon saves one every 5 s to 5 min.
    """
    use_data(data)
    folder = find_swarm(home, swarm)
    manifest = folder.manifest()
    if form == "state_dict" and out != DEFAULT_OUTPUT and out.endswith(".safetensors"):
        form = None
    path = parse_path("model" if form and out == DEFAULT_OUTPUT else out)
    if form:
        _check_folder(path)
    if manifest.is_attached:
        attached = attached_result(home, folder)
        note = _write_folder(attached, manifest, form, path, None) if form else attached.save(path)
        return click.echo(f"{path}: step {attached.step:,}. {note}".strip())
    result = trained_result(home, folder, device)
    measured, reason = None, ""
    try:
        with waiting("evaluating on the test data"):
            measured = result.measure()
    except P2PTrainError as error:
        reason = error.message
        say(f"the weights could not be evaluated: {reason}")
    extra = {"swarm": manifest.name, "strategy": manifest.strategy, "members": 1 + len(folder.contacts())}
    samples = _samples(folder, result.step or 0)
    if form:
        _write_folder(result, manifest, form, path, measured)
    else:
        say(save_with_card(result, path, measured, **extra, samples=samples, unmeasured=reason))
    accuracy = percent(measured.accuracy) if measured else "not measured"
    accuracy += personal_suffix(result.is_personal)
    figure = f"accuracy {accuracy}"
    if measured and manifest.task == "text":
        figure = quality(measured.loss, None, is_text=True)
    click.echo(f"{path if form else out}: step {result.step:,}, test {figure}")


def _samples(folder: "SwarmFolder", step: int) -> int | None:
    """Return how many samples this node had trained on at a step, or None without a history."""
    from p2ptrain.daemon.history import read

    last = max(read(folder.path, or_empty=True), key=lambda point: point.step, default=None)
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
    result: "TrainedModel | LoopResult",
    manifest: Manifest,
    form: str,
    out: Path,
    measured: "Evaluation | None",
) -> str:
    """Write the folder and return a note on using it. If exporting fails, an earlier export stays intact."""
    out = out.resolve()
    out.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".p2ptrain-", dir=out if out.exists() else out.parent) as new:
        note, card = result.export(form, Path(new)), Path(new, "README.md")
        card.write_text(_card(result, manifest, form, measured, note), encoding="utf-8")
        mode = card.stat().st_mode  # follow the umask; safetensors makes its files private
        out.mkdir(exist_ok=True)
        for old in [entry for entry in out.iterdir() if EXPORTED_FILES.fullmatch(entry.name)]:
            old.unlink()
        for file in [entry for entry in Path(new).iterdir() if entry.is_file()]:
            if file.stat().st_mode != mode:
                file.chmod(mode)
            file.replace(out / file.name)
    return note


def _card(
    result: "TrainedModel | LoopResult",
    manifest: Manifest,
    form: str,
    measured: "Evaluation | None",
    note: str,
) -> str:
    settings = manifest.task_config
    metadata = {"library_name": "pytorch" if form == "state_dict" else form, "tags": ["p2ptrain"]}
    facts = {"task": manifest.task, "model": settings.get("about"), "strategy": manifest.strategy}
    if manifest.reads_files and settings.get("model"):
        metadata |= {"base_model": str(settings["model"])} if settings.get("revision") else {}
        facts["base model"] = f"{settings['model']} {settings.get('revision', '')}".strip()
        facts["licence of the base model"] = settings.get("licence")
    if manifest.shares_data and settings.get("source"):
        facts |= {"data": settings["source"], "licence of the data": settings.get("data_licence")}
    facts |= {"trained parameters": f"{result.parameters:,}", "steps trained here": f"{result.step:,}"}
    if measured is not None:
        facts["loss on this member's test data"] = f"{number(measured.loss)} ± {measured.error:.2g}"
        facts["accuracy"] = None if measured.accuracy is None else percent(measured.accuracy)
    return "\n".join(
        [
            "---",
            *(f"{name}: {json.dumps(value)}" for name, value in metadata.items()),
            f"---\n\n# {_literal(manifest.name)}\n\n{MARK} {__version__}.\n",
            *(f"- {name}: {_literal(value)}" for name, value in facts.items() if value),
            f"\n```python\n{LOADING[form]}\n```\n\n{note}".rstrip() + "\n",
        ]
    )


def _literal(value: object) -> str:
    """Quote text that the founder controls, so that Markdown shows it literally."""
    return f"`{clean(str(value), 300).replace('`', '')}`"
