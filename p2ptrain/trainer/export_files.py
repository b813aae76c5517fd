"""Writes a folder with a config and safetensors, as transformers, peft and timm store their models."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
from safetensors.torch import save_file
from torch import Tensor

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
        if (isinstance(one, Tensor) and not one.is_quantized) or name.endswith(plain.EXTRA_STATE)
        for key, part in plain.packed(name, one).items()
    }
    end = 0
    for name, one in sorted(tensors.items(), key=lambda pair: pair[1].data_ptr()):
        if one.data_ptr() < end:  # it overlaps another, as tied weights do
            tensors[name] = one.clone()
        end = max(end, one.data_ptr() + one.nbytes)
    return tensors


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
