"""Reads the settings of a pretrained language model and its tokeniser, without any that can select code."""

from functools import lru_cache
from pathlib import Path
from typing import Any

from p2ptrain.data import base_model
from p2ptrain.data.sources.reading_report import listed
from p2ptrain.data.tokens.corpus import read_tokenizer
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.libraries import require

UNSAFE = ("implementation", "auto_map", "kernel", "transformers_weights", "quantization", "custom_")
"""Config keys containing these words can make transformers load other code or files."""


def check_supported(config: dict[str, Any]) -> None:
    """Raise ConfigError unless `AutoModelForCausalLM` loads a model with this config."""
    kinds = [str(one) for one in config.get("architectures") or []]
    is_causal = all(one.endswith(("ForCausalLM", "LMHeadModel")) for one in kinds)
    if not is_causal and "text_config" in config:  # it also sees pictures
        names = require("transformers.models.auto.modeling_auto").MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
        is_causal = str(config.get("model_type")) in names
    if "model_type" not in config or not is_causal:
        raise ConfigError(
            f"this is not a causal language model: {listed(kinds)}", "try HuggingFaceTB/SmolLM2-135M"
        )
    if config.get("quantization_config"):
        raise ConfigError("this model is quantised", "use the unquantised original")


def config_of(folder: Path) -> dict[str, Any]:
    """Read a model's config without its unsafe keys. Raises ConfigError if the model is unsupported."""
    check_supported(config := base_model.read_json(folder / "config.json"))
    if not (folder / "tokenizer.json").exists():
        raise ConfigError("this model has no tokenizer.json", "save its tokeniser with `save_pretrained`")
    return dict(_without_unsafe_keys(config))


def _without_unsafe_keys(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {
        name: _without_unsafe_keys(one)
        for name, one in value.items()
        if not name.startswith("_") and (type(one) is int or not any(word in name for word in UNSAFE))
    }


@lru_cache(maxsize=2)
def tokenizer_settings(folder: Path) -> dict[str, str]:
    """Return the special tokens, always including `eos_token`, and the `chat_template` if there is one."""
    given, found = base_model.read_json(folder / "tokenizer_config.json"), dict[str, str]()
    given = (
        base_model.read_json(folder / "special_tokens_map.json")
        | base_model.read_json(folder / "chat_template.json")
        | given
    )
    if (folder / "chat_template.jinja").exists():
        given["chat_template"] = (folder / "chat_template.jinja").read_text("utf-8", "replace")
    for name in ("bos_token", "eos_token", "unk_token", "pad_token", "chat_template"):
        value = given[name].get("content") if isinstance(given.get(name), dict) else given.get(name)
        found |= {name: value} if isinstance(value, str) else {}
    if "eos_token" not in found:
        number = config_of(folder).get("eos_token_id") or 0
        tokenizer = read_tokenizer(folder / "tokenizer.json")
        found["eos_token"] = tokenizer.id_to_token(number[0] if isinstance(number, list) else number) or "\n"
    return found
