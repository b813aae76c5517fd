"""Writes a folder with a config and safetensors, as transformers, peft and timm store their models."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
from safetensors.torch import save_file
from torch import Tensor, nn

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.weights import plain

STATE_DICT = "state_dict"

WITHOUT_FROZEN = "The frozen weights are not in the file: load it into the base model with `strict=False`."


def check_form(form: str, *possible: str) -> None:
    """Raise ConfigError unless `form` is `state_dict` or one of `possible`."""
    if form not in (*possible, STATE_DICT):
        choices = " or ".join(f"`--as {one}`" for one in dict.fromkeys((*possible, STATE_DICT)))
        raise ConfigError(f"this model cannot be exported as {form}", f"choose {choices}")


def storable(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return a `state_dict` as plain tensors on the CPU. Copies only those that safetensors would refuse."""
    tensors = {
        key: part.cpu().contiguous()
        for name, one in state.items()
        if _is_stored(name, one)
        for key, part in plain.packed(name, one).items()
    }
    end = 0
    for name, one in sorted(tensors.items(), key=lambda pair: pair[1].data_ptr()):
        if one.data_ptr() < end:  # it overlaps another, as tied weights do
            tensors[name] = one.clone()
        end = max(end, one.data_ptr() + one.nbytes)
    return tensors


def note_on(state: Mapping[str, Any]) -> str:
    """Say how to load a `state_dict` that has values which safetensors can hold only in parts."""
    names = (
        name for name, one in state.items() if _is_stored(name, one) and name not in plain.packed(name, one)
    )
    name = next(names, "")
    return name and f"`{name}` is stored in parts: load the file with `p2ptrain.api.load_weights(net, path)`."


def _is_stored(name: str, value: Any) -> bool:
    """A quantised layer lists its packed weights too, which are frozen, and which only it can read."""
    return (isinstance(value, Tensor) and not value.is_quantized) or name.endswith(plain.EXTRA_STATE)


def stored_names(net: nn.Module, state: Mapping[str, Any]) -> dict[str, str]:
    """Map the names in a state of a model's own tensors to those under which the tensors are stored."""
    called = {id(one): name for name, one in [*net.named_parameters(), *net.named_buffers()]}
    return {key: called[id(one)] for key, one in state.items() if id(one) in called}


def named_state(names: Mapping[str, str], stored: Mapping[str, Any], form: str) -> dict[str, Any]:
    """Undo `stored_names`. A `state_dict` also gets the buffers that training has added or untied."""
    found = {key: stored[name] for key, name in names.items() if name in stored}
    renamed = set(names.values()) - set(names)
    return found | {name: one for name, one in stored.items() if form == STATE_DICT and name not in renamed}


def write_weights(tensors: Mapping[str, Any], folder: Path, form: str = STATE_DICT, edition: int = 0) -> None:
    """Write tensors under the file name that the library expects."""
    name = "adapter_model.safetensors" if form == "peft" else "model.safetensors"
    save_file(storable(tensors), folder / name, metadata_of(edition))


def metadata_of(edition: int) -> dict[str, str]:
    """Return a weights file's metadata. With its `edition`, it can be used rightly without its swarm."""
    return {"format": "pt"} | ({"edition": str(edition)} if edition else {})


def write_json(value: object, file: Path) -> None:
    file.write_bytes(msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n")


def write_timm_config(
    net: Any, folder: Path, labels: list[str] | None = None, arguments: Mapping[str, Any] | None = None
) -> None:
    """Write the `config.json` of a timm model that was built with these `arguments`."""
    elsewhere = ("url", "file", "hf_hub_id", "hf_hub_filename", "source", "label_names", "label_descriptions")
    known = {name: value for name, value in net.pretrained_cfg.items() if name not in elsewhere}
    config = {
        "architecture": known.pop("architecture"),
        "num_classes": net.num_classes,
        "pretrained_cfg": known | {"num_classes": net.num_classes},
    }
    config |= {"model_args": arguments} if arguments else {}
    write_json(config | ({"label_names": labels} if labels else {}), folder / "config.json")
