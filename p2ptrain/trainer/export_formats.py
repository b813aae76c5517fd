"""Models as transformers, peft and timm store them: a folder with a config and safetensors."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors.torch import save_file
from torch import Tensor

from p2ptrain.protocol.errors import ConfigError

STATE_DICT = "state_dict"


def check_form(form: str, *possible: str) -> None:
    """Demand one of the forms that a net has; `state_dict` is always one.

    Raises:
        ConfigError: it is another.
    """
    if form not in (*possible, STATE_DICT):
        choices = " or ".join(f"`--as {one}`" for one in dict.fromkeys((*possible, STATE_DICT)))
        raise ConfigError(f"this net cannot be exported as {form}", f"choose {choices}")


def write_weights(tensors: Mapping[str, Any], folder: Path, form: str = STATE_DICT) -> None:
    """Write tensors under the file name that the library looks for."""
    own = {
        name: value.detach().cpu().clone(memory_format=torch.contiguous_format)
        for name, value in tensors.items()
        if isinstance(value, Tensor)
    }
    save_file(own, folder / f"{'adapter_' * (form == 'peft')}model.safetensors", {"format": "pt"})


def write_json(value: object, file: Path) -> None:
    """Write JSON that people can read."""
    file.write_bytes(msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n")


def write_timm_config(net: Any, folder: Path, labels: list[str] | None = None) -> None:
    """Write the `config.json` of a timm model."""
    elsewhere = ("url", "file", "hf_hub_id", "hf_hub_filename", "source", "label_names", "label_descriptions")
    known = {name: value for name, value in net.pretrained_cfg.items() if name not in elsewhere}
    config = {
        "architecture": known.pop("architecture"),
        "num_classes": net.num_classes,
        "pretrained_cfg": known | {"num_classes": net.num_classes},
    }
    write_json(config | ({"label_names": labels} if labels else {}), folder / "config.json")
