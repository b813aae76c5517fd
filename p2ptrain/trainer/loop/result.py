"""Files saved with a custom loop's checkpoint so that `export`, `evaluate` and `try` work without it."""

import copy
import math
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import torch
from torch import nn

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.limits import MIB
from p2ptrain.system import durable, hub_client, portable
from p2ptrain.trainer import export_files, older_libraries
from p2ptrain.trainer.evaluation import Evaluation
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.loop.first_weights import first_extras
from p2ptrain.trainer.loop.layout import LAYOUT, ModelLayout, read_layout
from p2ptrain.trainer.loop.user_loop import UserLoop, fingerprint_of, logger
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.swarm_files import SwarmFileStore, parse
from p2ptrain.trainer.task import summarise_error, user_code
from p2ptrain.trainer.weights import extras, packing, plain
from p2ptrain.trainer.weights.checkpoint import peek
from p2ptrain.trainer.weights.vector import extras_in, raw_bytes

SCORE, CONFIGS = "score.json", "configs"

KEPT_BYTES_MAX = 4 * MIB
"""Frozen weights up to this size are saved, since they may be random and differ in the next run."""


def describe(loop: UserLoop, setup: Setup) -> None:
    """Write the model's layout and, for a library model, its configs."""
    folder, vector = Path(setup.checkpoint_folder), loop.vector
    configs = folder / CONFIGS
    shutil.rmtree(configs, ignore_errors=True)
    configs.mkdir()
    try:
        form, stored = _library_model(loop.net, configs)
        if hasattr(loop.tokenizer, "save_pretrained"):
            loop.tokenizer.save_pretrained(configs)
    except Exception as error:  # noqa: BLE001 - another library's error must not stop training
        logger.warning(
            "p2ptrain: this model can only be exported as a state dict: %s", summarise_error(error)
        )
        form, stored = export_files.STATE_DICT, {}
    if {id(one) for one in loop.net.parameters() if one.requires_grad} - set(map(id, stored.values())):
        form = export_files.STATE_DICT  # the library's format would lose trained parameters
    states = {form: stored, export_files.STATE_DICT: loop.net.state_dict(keep_vars=True)}
    names = {kind: export_files.stored_names(loop.net, state) for kind, state in states.items()}
    shapes = {name: (str(one.dtype)[len("torch.") :], list(one.shape)) for name, one in vector.frozen.items()}
    talks = (
        form != export_files.STATE_DICT
        and (configs / "tokenizer_config.json").exists()
        and hasattr(loop.net, "generate")
    )
    _write(folder / LAYOUT, ModelLayout(vector.spec, shapes, form, names, loop.sample is not None, talks))
    reference = setup.task_config.get("frozen")
    if reference and (form in ("transformers", "timm") or parse(reference)[1] <= KEPT_BYTES_MAX):
        write_frozen(loop, setup)


def write_frozen(loop: UserLoop, setup: Setup) -> None:
    """Add the first frozen weights to the swarm's files if they are missing."""
    store = SwarmFileStore(Path(setup.file_folder))
    if not store.path(str(setup.task_config["frozen"])).exists():
        first = loop.vector.extras.first
        store.put(raw_bytes(first.get(name, one)) for name, one in loop.vector.frozen.items())


def write_score(setup: Setup, step: int, event: Evaluated) -> None:
    """Save the latest evaluation of the local weights."""
    loss, error, accuracy = event.losses[0], event.errors[0], event.accuracies[0]
    if math.isfinite(loss + error):
        known = None if math.isnan(accuracy) else accuracy
        measured = Evaluation(loss, error, known, None, event.examples, event.seconds)
        _write(Path(setup.checkpoint_folder, SCORE), (step, measured))


def _write(file: Path, value: object) -> None:
    durable.write(file, msgspec.json.encode(value))


def _library_model(net: nn.Module, configs: Path) -> tuple[str, dict[str, Any]]:
    """Find the outermost library model with all trained parameters; save its config, return its tensors."""
    module: Any
    for module in net.modules():
        libraries = {kind.__module__.partition(".")[0] for kind in type(module).__mro__}
        is_model = hasattr(module, "save_pretrained") or hasattr(module, "pretrained_cfg")
        if not is_model or _trained(module) != _trained(net):
            continue
        state = module.state_dict(keep_vars=True)
        if "peft" in libraries and not module.active_peft_config.is_prompt_learning:
            config = copy.deepcopy(module.active_peft_config)
            config.inference_mode = True
            config.save_pretrained(configs)
            adapters = sys.modules["peft"].get_peft_model_state_dict
            return "peft", adapters(module, state, module.active_adapter, save_embedding_layers=False)
        if "transformers" in libraries:
            config = copy.deepcopy(module.config)
            config.architectures = [type(module).__name__]
            config.save_pretrained(configs)
            return "transformers", state
        if "timm" in libraries:
            export_files.write_timm_config(module, configs)
            return "timm", state
    return export_files.STATE_DICT, {}


def _trained(module: nn.Module) -> int:
    return sum(parameter.requires_grad for parameter in module.parameters())


class LoopResult:
    """The latest checkpoint of a custom loop.

    Raises:
        ConfigError: the loop has not described its model.
        WeightsError: it has not saved a checkpoint yet.
    """

    def __init__(self, setup: Setup) -> None:
        self.setup, self._folder = setup, Path(setup.checkpoint_folder)
        self.layout = read_layout(setup)
        self._state = peek(self._folder, fingerprint_of(setup, self.layout.spec))
        self.step, self.parameters = self._state.facts.step, self.layout.spec.trainable

    def score(self) -> tuple[int, Evaluation]:
        """Return the step and result of the loop's latest validation."""
        try:
            return msgspec.json.decode((self._folder / SCORE).read_bytes(), type=tuple[int, Evaluation])
        except OSError, msgspec.DecodeError:
            raise ConfigError("the script has not evaluated its weights yet", "let it train longer") from None

    def save(self, file: Path) -> str:
        """Write the state dict to a new file, and return the note from `export`."""
        with TemporaryDirectory(dir=file.parent, ignore_cleanup_errors=True) as folder:
            note = self.export(export_files.STATE_DICT, Path(folder))
            portable.move(Path(folder, "model.safetensors"), file)
        return note

    def export(self, form: str, folder: Path) -> str:
        """Write the model to an empty folder. Return a note for the user, which is usually empty."""
        own = self.layout.form
        export_files.check_form(form, own, *(["transformers"] if own == "peft" else []))
        if form != export_files.STATE_DICT:
            left_out = shutil.ignore_patterns("adapter_*") if form != own else None
            shutil.copytree(self._folder / CONFIGS, folder, ignore=left_out, dirs_exist_ok=True)
            older_libraries.add_settings(folder)
        if form not in self.layout.names:
            self.rebuild()[0].merge_and_unload().save_pretrained(folder)
            older_libraries.add_settings(folder)
            return ""
        names = self.layout.names[form]
        found = export_files.named_state(names, self._tensors(), form)
        export_files.write_weights(found, folder, form)
        return export_files.note_on(found) if names.keys() <= found.keys() else export_files.WITHOUT_FROZEN

    def rebuild(self) -> tuple[Any, Any]:
        """Return the library model and its tokeniser, if any. Adapters need a named base model."""
        form, configs = self.layout.form, self._folder / CONFIGS
        library, tokenizer = require(form), None
        fix = "`p2ptrain export` writes the weights, for the script to load"
        with (
            TemporaryDirectory(ignore_cleanup_errors=True) as folder,
            user_code("the model cannot be rebuilt", fix),
        ):
            self.export(form, Path(folder))
            if form == "timm":
                # `pretrained=True` goes through `torch.load`, which in torch 2.10 cannot read safetensors.
                weights = Path(folder, "model.safetensors")
                return library.create_model(f"local-dir:{folder}", checkpoint_path=str(weights)).eval(), None
            transformers = require("transformers")
            safe = {"trust_remote_code": False, "use_safetensors": True}
            if (configs / "tokenizer_config.json").exists():
                tokenizer = transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
            if form == "transformers":
                return transformers.AutoModelForCausalLM.from_pretrained(folder, **safe), tokenizer
            config = library.PeftConfig.from_pretrained(folder)
            if config.task_type not in (None, "CAUSAL_LM") or not config.base_model_name_or_path:
                raise ConfigError(
                    "only adapters of a named causal language model can be merged or tried", fix
                )
            name = config.base_model_name_or_path
            with hub_client.model_in_cache(name, config.revision or ""):  # the user's script has named it
                base = transformers.AutoModelForCausalLM.from_pretrained(
                    name, revision=config.revision, **safe
                )
            return library.PeftModel.from_pretrained(base, folder), tokenizer

    def _tensors(self) -> dict[str, Any]:
        saved, layout, store = self._state.tensors, self.layout, SwarmFileStore(Path(self.setup.file_folder))
        tensors = {entry.name: entry.view(saved["weights"]) for entry in layout.spec.entries}
        reference = self.setup.task_config.get("frozen")
        if reference and (file := store.path(str(reference))).exists():
            for name, (dtype, shape) in layout.frozen.items():
                tensors[name] = torch.empty(shape, dtype=getattr(torch, dtype))
            packing.load_raw(file, [tensors[name] for name in layout.frozen])
        first = extras.kept(first_extras(self.setup.task_config, store))
        if not layout.frozen.keys() <= tensors.keys() | first.keys():  # a part of the base is of no use
            first = {key: one for key, one in first.items() if key not in layout.frozen}
        return tensors | plain.unpacked(first) | plain.unpacked(extras_in(saved))
