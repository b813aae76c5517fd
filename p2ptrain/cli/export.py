"""`export --as`: a folder that other libraries load, with a model card.

Weights as a file for others, with a card beside it that says what they are.
"""

import json
import re
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from p2ptrain import __version__
from p2ptrain.cli.output import number, percent
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import clean

if TYPE_CHECKING:
    from p2ptrain.trainer.loop.result import LoopResult
    from p2ptrain.trainer.result import Measured, Result

OWN_DATA = "of the task's own package: ask who made it"


def save_with_card(result: "Result", path: Path, measured: "Measured | None", **more: Any) -> str:
    """Write both; return a sentence.

    Args:
        result: the net.
        path: of the weights; the card has the ending `.json`.
        measured: on test data.
        more: other fields of the card.

    Raises:
        ConfigError: a file cannot be written.
    """
    from p2ptrain.net.trust.certificates import wall_clock
    from p2ptrain.trainer.result import Card, write_card

    digest = result.save(path)
    setup = result.setup
    card = Card(
        file=path.name,
        sha256=digest,
        date=wall_clock().isoformat(timespec="seconds"),
        p2ptrain=__version__,
        task=setup.task,
        task_version=result.task.version,
        settings=setup.task_config,
        parameters=result.parameters,
        **({"steps": result.step} | more),
        loss=measured.loss if measured else None,
        error=measured.error if measured else None,
        accuracy=measured.accuracy if measured else None,
        examples=measured.examples if measured else None,
        is_personal=result.is_personal,
        data_licence=licence(setup.task),
    )
    beside = path.with_suffix(".json" if path.suffix != ".json" else ".json.json")
    write_card(card, beside)
    return f"wrote {path} ({path.stat().st_size / 1e6:.3g} MB) and {beside}"


def licence(task: str) -> str:
    """Return the terms of a built-in task's data."""
    from p2ptrain.tasks.loaders.catalogue import LICENCES

    return LICENCES.get(task, OWN_DATA)


MARK = "Trained with p2ptrain"
OURS = re.compile(r"(adapter_|generation_)?(config\.json|model.*\.safetensors(\.index\.json)?)")
"""Of an earlier export, these would be loaded in place of the new files."""

LOADING = {
    "transformers": "transformers.AutoModelForCausalLM.from_pretrained(folder)  # see config.json",
    "peft": "peft.PeftModel.from_pretrained(base_model, folder)",
    "timm": 'timm.create_model(f"local-dir:{folder}", pretrained=True)',
    "state_dict": 'safetensors.torch.load_file(f"{folder}/model.safetensors")',
}


def check_place(out: Path) -> None:
    """Demand a folder that is new, empty, or an earlier export.

    Raises:
        ConfigError: it holds something else.
    """
    card = out / "README.md"
    is_ours = card.is_file() and MARK.encode() in card.read_bytes()
    if out.exists() and not is_ours and (out.is_file() or any(one.name[0] != "." for one in out.iterdir())):
        raise ConfigError(f"{out} is there already, and is no earlier export", "choose another place with -o")


def write(
    result: "Result | LoopResult", manifest: Manifest, form: str, out: Path, measured: "Measured | None"
) -> str:
    """Write the folder; an earlier export stays whole if that fails. Return what its user must know."""
    out = out.resolve()
    out.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".p2ptrain-", dir=out if out.exists() else out.parent) as new:
        note, card = result.export(form, Path(new)), Path(new, "README.md")
        card.write_text(_card(result, manifest, form, measured, note), encoding="utf-8")
        mode = card.stat().st_mode  # as the umask has it; safetensors writes for the owner alone
        out.mkdir(exist_ok=True)
        for old in [one for one in out.iterdir() if OURS.fullmatch(one.name)]:
            old.unlink()
        for file in [one for one in Path(new).iterdir() if one.is_file()]:
            if file.stat().st_mode != mode:
                file.chmod(mode)
            file.replace(out / file.name)
    return note


def _card(
    result: "Result | LoopResult", manifest: Manifest, form: str, measured: "Measured | None", note: str
) -> str:
    settings = manifest.task_config
    head = {"library_name": "pytorch" if form == "state_dict" else form, "tags": ["p2ptrain"]}
    facts = {"task": manifest.task, "net": settings.get("about"), "strategy": manifest.strategy}
    if manifest.reads_files and settings.get("model"):
        head |= {"base_model": str(settings["model"])} if settings.get("revision") else {}
        facts["base model"] = f"{settings['model']} {settings.get('revision', '')}".strip()
        facts["licence of the base model"] = settings.get("licence")
    facts |= {"trained parameters": f"{result.parameters:,}", "steps of this member": f"{result.step:,}"}
    if measured is not None:
        facts["loss on this member's test data"] = f"{number(measured.loss)} ± {measured.error:.2g}"
        facts["accuracy"] = None if measured.accuracy is None else percent(measured.accuracy)
    return "\n".join(
        [
            "---",
            *(f"{name}: {json.dumps(value)}" for name, value in head.items()),
            f"---\n\n# {_literal(manifest.name)}\n\n{MARK} {__version__}.\n",
            *(f"- {name}: {_literal(value)}" for name, value in facts.items() if value),
            f"\n```python\n{LOADING[form]}\n```\n\n{note}".rstrip() + "\n",
        ]
    )


def _literal(value: object) -> str:
    """The founder's words stay text in Markdown."""
    return f"`{clean(str(value), 300).replace('`', '')}`"
