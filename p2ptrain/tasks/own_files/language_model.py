"""Loads and exports a pretrained causal language model, with or without LoRA adapters."""

import warnings
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean
from p2ptrain.tasks.own_files import hub
from p2ptrain.tasks.own_files.corpus import read_tokenizer
from p2ptrain.tasks.own_files.settings import PretrainedConfig, listed
from p2ptrain.trainer import result
from p2ptrain.trainer.libraries import require

F32_BYTES_MAX = 10**9
"""A larger base model keeps its stored dtype. A smaller one becomes float32, which is fast on CPUs."""

UNSAFE = ("implementation", "auto_map", "kernel", "transformers_weights", "quantization", "custom_")
"""Config keys containing these words can make transformers load other code or files."""


def config_of(folder: Path) -> dict[str, Any]:
    """Read a model's config without its unsafe keys. Raises ConfigError if the model is unsupported."""
    config = hub.read_json(folder / "config.json")
    kinds = [str(one) for one in config.get("architectures") or []]
    if "model_type" not in config or not all(one.endswith(("ForCausalLM", "LMHeadModel")) for one in kinds):
        raise ConfigError(
            f"this is not a causal language model: {listed(kinds)}", "try HuggingFaceTB/SmolLM2-135M"
        )
    if config.get("quantization_config"):
        raise ConfigError("this model is quantised", "use the unquantised original")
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


def load(cfg: PretrainedConfig, rank: int) -> Any:
    """Load the swarm's model. A non-zero `rank` freezes it and adds adapters to all linear layers.

    Raises:
        ConfigError: a library is missing, or transformers does not support the architecture.
    """
    folder, transformers = hub.folder_of(cfg), require("transformers")
    settings = config_of(folder)
    if settings["model_type"] not in transformers.CONFIG_MAPPING:
        raise ConfigError(
            f"transformers lacks `{clean(str(settings['model_type']))}`, and a model's own code is never run",
            "update transformers, or choose another model",
        )
    transformers.logging.disable_progress_bar()
    net = transformers.AutoModelForCausalLM.from_pretrained(
        folder,
        config=transformers.CONFIG_MAPPING[settings["model_type"]].from_dict(settings),
        dtype="auto" if rank and cfg.base_bytes > F32_BYTES_MAX else torch.float32,
        use_safetensors=True,
        trust_remote_code=False,
        local_files_only=True,
    )
    net.name_or_path = net.config.name_or_path = cfg.model
    if not rank:
        return net
    peft = require("peft")
    lora = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear", task_type="CAUSAL_LM")
    with warnings.catch_warnings(action="ignore"):  # peft warns when it adjusts to GPT-2's layers
        return peft.get_peft_model(net, lora, revision=cfg.revision or None)


@lru_cache(maxsize=2)
def tokenizer_settings(folder: Path) -> dict[str, str]:
    """Return the special tokens, always including `eos_token`, and the `chat_template` if there is one."""
    given, found = hub.read_json(folder / "tokenizer_config.json"), dict[str, str]()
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


@lru_cache(maxsize=2)
def tokenizer_of(folder: Path) -> Any:
    """Return the model's tokeniser, wrapped for transformers."""
    inner = read_tokenizer(folder / "tokenizer.json")
    return require("transformers").PreTrainedTokenizerFast(
        tokenizer_object=inner, **tokenizer_settings(folder)
    )


def export(net: Any, cfg: PretrainedConfig, form: str, folder: Path) -> None:
    """Write the adapters, or the whole model. The latter merges any adapters into `net`."""
    has_adapters = hasattr(net, "merge_and_unload")
    result.check_form(form, "transformers", *(["peft"] if has_adapters else []))
    if form == "peft":
        if not cfg.revision:  # the base model is not on the hub, so point peft to the local copy
            net.active_peft_config.base_model_name_or_path = str(hub.folder_of(cfg))
        net.save_pretrained(folder, save_embedding_layers=False)
        return
    whole = net.merge_and_unload() if has_adapters else net
    if form == result.STATE_DICT:
        result.write_weights(whole.state_dict(), folder)
    else:
        whole.save_pretrained(folder)
