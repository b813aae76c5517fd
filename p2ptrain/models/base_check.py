"""Checks, before a swarm is created, that the model which it will train still is its base."""

import re
from dataclasses import replace
from typing import Any

import safetensors
import torch
from torch import Tensor

from p2ptrain.data import base_config, base_model, marks, vocabulary
from p2ptrain.data.config import Config
from p2ptrain.data.shards.text import Survey
from p2ptrain.data.sources.reading_report import listed, notify
from p2ptrain.data.tokens.corpus import END, read_tokenizer
from p2ptrain.models import pretrained, token_rows
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import clean, plural
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.libraries import require

PROBE_TOKENS = 4
"""Few, because most CPUs are slow in the 16 bits of a large base."""

ERROR_MAX = 0.03
"""Of the logits, as a share of their norm. That leaves room for the rounding of bfloat16."""

OF_A_LAYER = re.compile(r"(?!.*(vision|visual|audio|mtp)).*\b(layers|h)\.\d+\..*(weight|proj\.bias)")

RESAVE = "get the original files, or save the plain model with `save_pretrained`"


@torch.no_grad()
def checked(cfg: Config, survey: Survey) -> Settings:
    """Load the base once, and return the settings that follow from its weights.

    A later stage keeps the model that its swarm began with, and only gets further marks.

    Raises:
        ConfigError: the files do not make a whole model, or preparing it changes its tokens or outputs.
    """
    with doing("checking the base model"), torch.random.fork_rng(devices=[]):
        net, report = _read(cfg)
        found: dict[str, Any] = {}
        if not cfg.start:
            _check_tensors(cfg, report)
            _check_tokens(cfg, len(net.get_input_embeddings().weight), survey)
            found |= _pin_head(net)
        found |= marks.pin(cfg, survey, net.get_output_embeddings().weight)
        if not cfg.start:
            _check_outputs(net, replace(cfg, **found))
    return found


def _read(cfg: Config) -> tuple[Any, dict[str, Any]]:
    is_large = cfg.base_bytes > pretrained.F32_BYTES_MAX
    dtype = pretrained.stored_dtype(cfg) if is_large else torch.float32
    logging = require("transformers").logging
    level = logging.get_verbosity()
    logging.set_verbosity_error()  # its own table of the tensors would bury the message
    try:
        return pretrained.read_base(cfg, dtype, ignore_mismatched_sizes=True)
    except (OSError, RuntimeError, ValueError, safetensors.SafetensorError) as error:
        raise ConfigError(
            f"the weights of {cfg.model} cannot be read: {clean(str(error), 300)}", RESAVE
        ) from None
    finally:
        logging.set_verbosity(level)


def _check_tensors(cfg: Config, report: dict[str, Any]) -> None:
    """Refuse a model that transformers has filled with random values, or has read only in part."""
    unused = sorted(report["unexpected_keys"])
    faults = {
        "missing": sorted(report["missing_keys"]),
        "of another shape": sorted(one[0] for one in report["mismatched_keys"]),
        "unknown": list(filter(OF_A_LAYER.fullmatch, unused)),
    }
    told = [
        f"{plural(len(names), 'tensor')} {fault}, such as `{clean(names[0], 100)}`"
        for fault, names in faults.items()
        if names
    ]
    if told:
        raise ConfigError(f"the weights of {cfg.model} do not fit its config.json: {'; '.join(told)}", RESAVE)
    if unused:
        notify(f"the language model does not use these tensors: {listed(unused)}")


def _check_tokens(cfg: Config, rows: int, survey: Survey) -> None:
    """Refuse a tokeniser that exceeds the embedding, or whose new tokens are not made of the base's."""
    base = read_tokenizer(base_model.folder_of(cfg) / "tokenizer.json")
    used = vocabulary.short_chat(vocabulary.settings(cfg)) + vocabulary.settings(cfg)["eos_token"]
    needed = max(base.get_vocab_size(with_added_tokens=False), 1 + max(base.encode(used).ids, default=0))
    if needed > rows:
        raise ConfigError(
            f"the tokeniser of {cfg.model} has {needed:,} tokens, but its weights have {rows:,}", RESAVE
        )
    new = vocabulary.new_tokens(cfg)
    if not vocabulary.file_is_right(
        base, str(base_config.config_of(base_model.folder_of(cfg))["model_type"])
    ):
        return
    text = vocabulary.PROBE + used + "".join(survey.sample.spread(1)).replace(END, "\n")
    ours = []
    for one in vocabulary.text_encoder(cfg).tokenizer.encode(text).ids:
        ours += new.pieces[one - new.first] if new and one >= new.first else [one]
    if ours != base.encode(text).ids:
        raise ConfigError(f"new tokens would change how {cfg.model} reads text", "add `--set new_tokens=0`")


def _pin_head(net: Any) -> Settings:
    """Untie an output layer that differs from the embedding, as merging adapters can leave it."""
    table, head = token_rows.tables(net)
    configs = net.config, net.config.get_text_config()
    is_called_tied = any(getattr(one, "tie_word_embeddings", False) for one in configs)
    if not is_called_tied or head.weight is table.weight or torch.equal(head.weight, table.weight):
        return {}
    notify("the model's config calls its output layer tied, but it has its own, which is kept")
    for one in configs:
        one.tie_word_embeddings = False
    return {"own_head": True}


def _check_outputs(net: Any, cfg: Config) -> None:
    """Prepare the model as a member does, and compare the old tokens' logits before and after."""
    new = vocabulary.new_tokens(cfg)
    known = min(len(net.get_input_embeddings().weight), new.first if new else 2**31)
    words = [one for one in vocabulary.text_encoder(cfg).encode("", vocabulary.PROBE) if one < known]
    tokens = torch.tensor([[*cfg.mark_ids[:1], *words, 0][:PROBE_TOKENS]])

    def logits(model: Any) -> Tensor:
        found: Tensor = model.eval()(input_ids=tokens, use_cache=False).logits
        return found[..., :known].float()

    before = logits(net)
    if not before.isfinite().all():
        raise ConfigError(f"the weights of {cfg.model} give outputs that are not numbers", RESAVE)
    net = pretrained.prepared(net, cfg, new)
    after = logits(pretrained.with_adapters(net, cfg, cfg.lora) if cfg.lora else net)
    if not (after - before).norm() <= ERROR_MAX * before.norm():
        raise ConfigError(
            f"{cfg.model} gives other outputs once it is prepared for training",
            "try `--set new_tokens=0` or `--set lora=0`, or choose another model",
        )
