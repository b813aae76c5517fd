"""Repeats an export's settings under the names that transformers 4 reads.

It silently takes its defaults for the names of transformers 5, and then computes another model.
"""

import json
from pathlib import Path
from typing import Any

Config = dict[str, Any]


def add_settings(folder: Path, base: Config | None = None) -> None:
    """Complete the configs that transformers 5 has saved in a folder. `base` is the config that it read."""
    if (file := folder / "config.json").exists():
        _write(_completed(json.loads(file.read_bytes()), base or {}), file)
    if (file := folder / "tokenizer_config.json").exists():
        settings = json.loads(file.read_bytes())
        if settings.get("tokenizer_class") == "TokenizersBackend":
            settings["tokenizer_class"] = "PreTrainedTokenizerFast"
        if isinstance(settings.get("extra_special_tokens"), list):
            settings["additional_special_tokens"] = settings.pop("extra_special_tokens")
        _write(settings, file)


def _write(config: Config, file: Path) -> None:
    file.write_bytes(json.dumps(config, indent=2).encode() + b"\n")  # unlike msgspec, it keeps `Infinity`


def _completed(config: Config, base: Config) -> Config:
    older = {name: one for name, one in base.items() if name.startswith("rotary_")}  # as GPT-NeoX has them
    if config.get("dtype"):
        older["torch_dtype"] = config["dtype"]
    if config.get("text_config"):
        older["text_config"] = _completed(config["text_config"], base.get("text_config") or {})
    by_layer = config.get("rope_parameters") or {}
    if local := by_layer.get("sliding_attention"):
        older["rope_local_base_freq"] = local["rope_theta"]
    rope = dict(by_layer.get("full_attention") or by_layer)
    if "rope_theta" in rope:
        older |= {name: rope.pop(name) for name in ("rope_theta", "partial_rotary_factor") if name in rope}
        if rope.get("rope_type", "default") != "default":
            older["rope_scaling"] = base.get("rope_scaling") or rope
    return config | older
