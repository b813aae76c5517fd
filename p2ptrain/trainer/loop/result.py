"""What an own loop leaves beside its checkpoint, so that `export`, `evaluate` and `try` work without it."""

import copy
import math
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import torch
from msgspec import Struct
from torch import Tensor, nn

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.limits import MIB
from p2ptrain.protocol.types import clean
from p2ptrain.trainer import export_formats
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.loop import Loop, fingerprint_of, logger
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.result import Measured
from p2ptrain.trainer.swarm_files import Store, parse
from p2ptrain.trainer.task_errors import blame, own_code
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.checkpoint import peek
from p2ptrain.trainer.weights.vector import Spec

LAYOUT, SCORE, CONFIGS = "layout.json", "score.json", "configs"

KEPT_BYTES_MAX = 4 * MIB
"""So few frozen weights are kept on disk: they may be random, and differ in the script's next run."""


class Layout(Struct, frozen=True):
    """How a checkpoint's numbers become named tensors.

    frozen: dtype and shape of each frozen parameter, in the order of their file.
    form: the library whose model is in the net, or `state_dict`.
    names: for `state_dict` and for that form, the vector's name of each tensor that the form stores.
    shows: the running loop can show what the net does. talks: it is a language model with its tokeniser.
    """

    spec: Spec
    frozen: dict[str, tuple[str, list[int]]]
    form: str
    names: dict[str, dict[str, str]]
    shows: bool
    talks: bool


def read_layout(setup: Setup) -> Layout:
    """Read what `describe` wrote. Raises ConfigError if it has not."""
    try:
        return msgspec.json.decode(Path(setup.checkpoint_folder, LAYOUT).read_bytes(), type=Layout)
    except (OSError, msgspec.DecodeError):
        name = clean(setup.task.partition(":")[2])
        raise ConfigError(
            f"`{name}` is trained by a loop of your own, and only that has its net",
            "run the script once: it leaves a description of the net here",
        ) from None


def describe(loop: Loop, setup: Setup) -> None:
    """Write the net's layout, and the configs of the library model in it, if there is one."""
    folder, vector = Path(setup.checkpoint_folder), loop.vector
    configs = folder / CONFIGS
    shutil.rmtree(configs, ignore_errors=True)
    configs.mkdir()
    try:
        form, stored = _library_model(loop.net, configs)
        if hasattr(loop.tokenizer, "save_pretrained"):
            loop.tokenizer.save_pretrained(configs)
    except Exception as error:  # noqa: BLE001 - of another library, and no reason not to train
        logger.warning("p2ptrain: this net can be exported as a state dict only: %s", blame(error))
        form, stored = export_formats.STATE_DICT, {}
    if {id(one) for one in loop.net.parameters() if one.requires_grad} - set(map(id, stored.values())):
        form = export_formats.STATE_DICT  # the library's own form would lose some of what is trained
    called = {id(one): name for name, one in [*loop.net.named_parameters(), *loop.net.named_buffers()]}
    names = {
        kind: {key: called[id(one)] for key, one in state.items() if id(one) in called}
        for kind, state in ((form, stored), (export_formats.STATE_DICT, loop.net.state_dict(keep_vars=True)))
    }
    shapes = {name: (str(one.dtype)[len("torch.") :], list(one.shape)) for name, one in vector.frozen.items()}
    talks = (
        form != export_formats.STATE_DICT
        and (configs / "tokenizer_config.json").exists()
        and hasattr(loop.net, "generate")
    )
    _write(folder / LAYOUT, Layout(vector.spec, shapes, form, names, loop.sample is not None, talks))
    reference = setup.task_config.get("frozen")
    if reference and (form in ("transformers", "timm") or parse(reference)[1] <= KEPT_BYTES_MAX):
        write_frozen(loop, setup)


def write_frozen(loop: Loop, setup: Setup) -> None:
    """Put the frozen weights among the swarm's files, unless they are there."""
    store = Store(Path(setup.file_folder))
    if not store.path(str(setup.task_config["frozen"])).exists():
        store.put(packing.pieces(loop.vector.frozen.values()))


def write_score(setup: Setup, step: int, event: Evaluated) -> None:
    """Keep the latest measurement of the own weights."""
    loss, error, accuracy = event.losses[0], event.errors[0], event.accuracies[0]
    if math.isfinite(loss + error):
        known = None if math.isnan(accuracy) else accuracy
        measured = Measured(loss, error, known, None, event.examples, event.seconds)
        _write(Path(setup.checkpoint_folder, SCORE), (step, measured))


def _write(file: Path, value: object) -> None:
    new = file.with_suffix(".new")
    new.write_bytes(msgspec.json.encode(value))
    new.replace(file)


def _library_model(net: nn.Module, configs: Path) -> tuple[str, dict[str, Any]]:
    """Find the outermost library model that has all that is trained; write its config, return its tensors."""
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
            export_formats.write_timm_config(module, configs)
            return "timm", state
    return export_formats.STATE_DICT, {}


def _trained(module: nn.Module) -> int:
    return sum(parameter.requires_grad for parameter in module.parameters())


class LoopResult:
    """The last checkpoint of an own loop.

    Raises:
        ConfigError: the loop has not described its net.
        WeightsError: it has saved nothing yet.
    """

    def __init__(self, setup: Setup) -> None:
        self.setup, self._folder = setup, Path(setup.checkpoint_folder)
        self.layout = read_layout(setup)
        self._state = peek(self._folder, fingerprint_of(setup, self.layout.spec))
        self.step, self.parameters = self._state.facts.step, self.layout.spec.trainable

    def score(self) -> tuple[int, Measured]:
        """Return the step of the loop's latest measurement on its held-out data, and that."""
        try:
            return msgspec.json.decode((self._folder / SCORE).read_bytes(), type=tuple[int, Measured])
        except (OSError, msgspec.DecodeError):
            raise ConfigError("the script has not measured its weights yet", "let it train on") from None

    def save(self, file: Path) -> str:
        """Write the state dict as one file; return what `export` does."""
        file.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory() as folder:
            note = self.export(export_formats.STATE_DICT, Path(folder))
            shutil.copyfile(Path(folder, "model.safetensors"), file)
        return note

    def export(self, form: str, folder: Path) -> str:
        """Write the net into an empty folder; return what its user must know, mostly nothing."""
        own = self.layout.form
        export_formats.check_form(form, own, *(["transformers"] if own == "peft" else []))
        if form != export_formats.STATE_DICT:
            left_out = shutil.ignore_patterns("adapter_*") if form != own else None
            shutil.copytree(self._folder / CONFIGS, folder, ignore=left_out, dirs_exist_ok=True)
        if form not in self.layout.names:
            self.rebuild()[0].merge_and_unload().save_pretrained(folder)
            return ""
        tensors, names = self._tensors(), self.layout.names[form]
        found = {key: tensors[name] for key, name in names.items() if name in tensors}
        export_formats.write_weights(found, folder, form)
        partly = "The frozen weights are not in the file: load it into the base model with `strict=False`."
        return partly if len(found) < len(names) else ""

    def rebuild(self) -> tuple[Any, Any]:
        """Return the library's model and its tokeniser, if any; adapters need a base with a name."""
        form, configs = self.layout.form, self._folder / CONFIGS
        library, tokenizer = require(form), None
        fix = "`p2ptrain export` writes the weights, for the script to load"
        with (
            TemporaryDirectory(ignore_cleanup_errors=True) as folder,
            own_code("the net cannot be rebuilt", fix),
        ):
            self.export(form, Path(folder))
            if form == "timm":
                return library.create_model(f"local-dir:{folder}", pretrained=True).eval(), None
            transformers, safe = (
                require("transformers"),
                {"trust_remote_code": False, "use_safetensors": True},
            )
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
            base = transformers.AutoModelForCausalLM.from_pretrained(name, revision=config.revision, **safe)
            return library.PeftModel.from_pretrained(base, folder), tokenizer

    def _tensors(self) -> dict[str, Tensor]:
        saved, layout = self._state.tensors, self.layout
        tensors = {name[len("counter/") :]: one for name, one in saved.items() if name.startswith("counter/")}
        for entry in layout.spec.entries:
            tensors[entry.name] = saved["weights"][entry.offset : entry.offset + entry.count].view(
                entry.shape
            )
        reference = self.setup.task_config.get("frozen")
        if reference and (file := Store(Path(self.setup.file_folder)).path(str(reference))).exists():
            for name, (dtype, shape) in layout.frozen.items():
                tensors[name] = torch.empty(shape, dtype=getattr(torch, dtype))
            packing.load(file, [tensors[name] for name in layout.frozen])
        return tensors
