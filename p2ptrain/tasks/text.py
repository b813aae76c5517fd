"""Your own texts: a GPT from scratch, or a pretrained language model with LoRA."""

import os
import shutil
import warnings
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2ptrain.control.formatting import human_bytes
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.manifest import SHARED, Settings
from p2ptrain.protocol.types import TURN, clean
from p2ptrain.tasks import shared_data
from p2ptrain.tasks.models.gpt import SCALE, SIZES, Llama, size_named
from p2ptrain.tasks.own_files import (
    PretrainedConfig,
    check_choice,
    check_range,
    check_same,
    hub,
    listed,
    notify,
)
from p2ptrain.tasks.own_files.corpus import (
    BYTES_PER_TOKEN,
    END_TOKEN,
    Chat,
    Corpus,
    TokenCache,
    TokenWindows,
    read_corpus,
    read_tokenizer,
    train_tokenizer,
)
from p2ptrain.tasks.shared_data import hub_files
from p2ptrain.tasks.shared_data.hub_survey import survey_hub
from p2ptrain.tasks.shared_data.hub_text import HubText
from p2ptrain.tasks.shared_data.text import Survey, Windows, build_index
from p2ptrain.trainer import result, swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.libraries import check_installed, require
from p2ptrain.trainer.shards import supply
from p2ptrain.trainer.shards.index import load_index
from p2ptrain.trainer.task import Task

SHORT_BYTES = 5 * 10**6
VALIDATION_BATCHES, TEST_BATCHES = 4, 16
"""These are small because evaluating an example costs a third as much as training on it."""

SCALE_TEST_EXAMPLES = 1024
"""Speedups are read off the scale model's test loss, where 0.01 is 4 % of a speedup (measured)."""

F32_BYTES_MAX = 10**9
"""A larger base model keeps its stored dtype. A smaller one becomes float32, which is fast on CPUs."""

UNSAFE = ("implementation", "auto_map", "kernel", "transformers_weights", "quantization", "custom_")
"""Config keys containing these words can make transformers load other code or files."""


@dataclass(frozen=True, kw_only=True)
class Config(PretrainedConfig):
    """Settings of the language model.

    size: size of a GPT from scratch: 1m, 5m, 15m, 40m, 125m or 350m; by default 1m, or 5m for over 5 MB.
    lora: rank of the LoRA adapters on a frozen `model`; 0 trains all its weights.
    context: tokens per example; 0 uses the default for `size`, or 128 for a `model`.
    field: the text field in JSON Lines or Parquet; by default `text`, `messages` or another common name.
    tied: share the input and output embeddings of a GPT from scratch; `pipeline` needs them untied.
    optimizer: by default `muon` from scratch, and `adamw` for a `model`.
    batch_size: examples per step; 0 uses 16 from scratch, and 4 for a `model`.
    """

    size: str = ""
    lora: int = 0
    context: int = 0
    field: str = ""
    tied: bool = True
    optimizer: str = ""
    batch_size: int = 0
    clip: float = 1.0
    warmup: int = 10

    def __post_init__(self) -> None:
        object.__setattr__(self, "optimizer", self.optimizer or ("adamw" if self.model else "muon"))
        object.__setattr__(self, "batch_size", self.batch_size or (4 if self.model else 16))
        object.__setattr__(self, "size", self.size.lower())
        super().__post_init__()
        if self.size != SCALE:
            check_choice("size", self.size, ("", *SIZES))
        check_range("lora", self.lora, 0, 1024)
        check_range("context", self.context, 0, 32768)
        if self.lora and not self.model:
            raise ManifestError("`lora` needs a pretrained model", "add `--set model=NAME`")
        if self.label_smoothing:
            raise ManifestError("the task `text` does not support `label_smoothing`", "leave it out")
        if self.size and self.model:
            raise ManifestError("`size` is for a GPT from scratch", "leave out `size` or `model`")


def inspect(cfg: Config) -> Settings:
    """Pin the model, or train a tokeniser; either way the tokeniser is the schema."""
    store = swarm_files.current()
    if cfg.model:
        check_installed("transformers", *["peft"] * bool(cfg.lora))
        found: dict[str, Any] = hub.pin(cfg)
        cfg = replace(cfg, **found)
        folder = hub.folder_of(cfg)
        config, surveyed = config_of(folder), survey(cfg)
        context_max = config.get("max_position_embeddings") or config.get("n_positions") or 32768
        check_range("context", cfg.context, 0, context_max)
        found |= {
            "schema": swarm_files.reference_of(swarm_files.pieces_of(folder / "tokenizer.json")),
            "about": f"LoRA of rank {cfg.lora}" if cfg.lora else "all weights of a pretrained language model",
            "context": cfg.context or min(128, context_max),
            "lr": cfg.lr or (1e-3 if cfg.lora else 5e-5),
        }
    else:
        surveyed = survey(cfg)
        name = cfg.size or ("1m" if surveyed.text_bytes < SHORT_BYTES else "5m")
        tokenizer = train_tokenizer(surveyed.sample, size_named(name).vocabulary)
        size = size_named(name)._replace(vocabulary=tokenizer.get_vocab_size())
        found = {
            "schema": store.put([tokenizer.to_str().encode()]),
            "about": f"a GPT of {size.parameters:,} parameters from scratch, with {size.vocabulary:,} tokens",
            "size": name,
            "context": cfg.context or size.context,
            "lr": cfg.lr or (size.lr if cfg.optimizer == "muon" else 0.0),
        }
    notify(f"{human_bytes(surveyed.text_bytes)} of text: {found['about']}")
    found["batch_size"] = cfg.batch_size
    if cfg.data == SHARED:
        cfg = replace(cfg, **found)
        held = _held_examples(cfg, "validation"), _held_examples(cfg, "test")
        found |= shared_data.settings_of(build_index(surveyed, _windows(cfg), held))
        found |= hub_files.settings_of(cfg.source) if cfg.source else {}
    return found | ({"digest": _plain_corpus(cfg).digest} if cfg.data == "same" else {})


def compare(cfg: Config) -> None:
    if cfg.model:
        check_installed("transformers", *["peft"] * bool(cfg.lora))
    if cfg.data != SHARED:
        check_same(cfg, _plain_corpus(cfg).digest)


def survey(cfg: Config) -> Survey:
    """Read the founder's text, or a sample of it from the hub. Raises ConfigError or ManifestError."""
    if cfg.source:
        return survey_hub(cfg.source, cfg.field, *_chat(cfg))
    corpus = _corpus(cfg)
    return Survey(corpus, corpus.size)


def _plain_corpus(cfg: Config) -> Corpus:
    return read_corpus(folders.user_data(), cfg.field)


def _corpus(cfg: Config) -> Corpus:
    return read_corpus(folders.user_data(), cfg.field, *_chat(cfg))


def _chat(cfg: Config) -> tuple[Chat | None, str]:
    """Return the model's chat template, if it is pinned and has one, and a name for it."""
    if not cfg.base or "chat_template" not in tokenizer_settings(folder := hub.folder_of(cfg)):
        return None, ""

    def chat(turns: list[dict[str, str]]) -> str:
        return str(tokenizer_of(folder).apply_chat_template(turns, tokenize=False))

    return chat, cfg.base


def _tokenizer_file(cfg: Config) -> Path:
    return swarm_files.current().get(cfg.schema, "the swarm's tokeniser")


def _special_tokens(cfg: Config) -> dict[str, str]:
    own = dict.fromkeys(("bos_token", "eos_token"), END_TOKEN)
    return tokenizer_settings(hub.folder_of(cfg)) if cfg.model else own


@lru_cache(maxsize=2)
def _tokens(corpus: Corpus, file: Path, end: str) -> TokenCache:
    tokens = TokenCache(corpus, read_tokenizer(file), file.name[:16], end)
    tokens.fill_in_background()
    return tokens


def _windows(cfg: Config) -> Windows:
    return Windows(read_tokenizer(_tokenizer_file(cfg)), _special_tokens(cfg)["eos_token"], cfg.context)


def _held_examples(cfg: Config, split: str) -> int:
    if cfg.size == SCALE and split == "test":
        return SCALE_TEST_EXAMPLES
    return (TEST_BATCHES if split == "test" else VALIDATION_BATCHES) * (4 if cfg.model else 16)


def _shared(cfg: Config, split: str) -> Any:
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # the other cores are for training
    source = load_index(cfg.shards).hub
    reader = source and HubText(source, partial(supply.read, source=source), cfg.field, _chat(cfg)[0])
    return shared_data.dataset(cfg, split, _windows(cfg), reader.text if reader else None)


def data(cfg: Config, split: str) -> Any:
    if cfg.data == SHARED:
        return _shared(cfg, split)
    if cfg.data == "same":
        compare(cfg)
    tokens = _tokens(_corpus(cfg), _tokenizer_file(cfg), _special_tokens(cfg)["eos_token"])
    if split == "train":
        return TokenWindows(tokens, split, cfg.context)
    return TokenWindows(tokens, split, cfg.context, _held_examples(cfg, split))


def model(cfg: Config) -> nn.Module:
    if cfg.model:
        net: nn.Module = _load_pretrained(cfg)
        return net
    vocabulary = read_tokenizer(_tokenizer_file(cfg)).get_vocab_size()
    return Llama(size_named(cfg.size)._replace(vocabulary=vocabulary, context=cfg.context), tied=cfg.tied)


def loss(net: nn.Module, batch: Tensor) -> tuple[Tensor, dict[str, Tensor]]:
    """Return each example's cross-entropy in nats per token. `batch` is int64 (examples, context + 1)."""
    inputs, targets = batch[:, :-1], batch[:, 1:]
    scores = net(input_ids=inputs, use_cache=False).logits if hasattr(net, "generate") else net(inputs)
    losses = cross_entropy(scores.flatten(0, 1).float(), targets.flatten(), reduction="none")
    correct = {} if torch.is_grad_enabled() else {"accuracy": (scores.argmax(2) == targets).float().mean(1)}
    return losses.view(inputs.shape).mean(1), correct


def sample(net: nn.Module, cfg: Config, prompt: str) -> str:
    """Continue a text, or reply in a conversation; see `result.generate_text`."""
    if cfg.model:
        return result.generate_text(net, tokenizer_of(hub.folder_of(cfg)), prompt)
    tokenizer: Tokenizer = read_tokenizer(_tokenizer_file(cfg))
    tokens, device = tokenizer.encode(prompt.replace(TURN, "") or "\n").ids, next(net.parameters()).device
    given = len(tokens)
    while len(tokens) < given + result.NEW_TOKENS and (len(tokens) < given + 2 or tokens[-1]):
        best = net(torch.tensor([tokens[-cfg.context :]], device=device))[0, -1].cpu().topk(result.TOP_K)
        tokens.append(int(best.indices[(best.values / result.TEMPERATURE).softmax(0).multinomial(1)]))
    return ("" if prompt.startswith(TURN) else prompt) + str(tokenizer.decode(tokens[given:]))


def text(cfg: Config) -> str:
    if cfg.model:
        return ""
    if cfg.data == SHARED:  # every member has the held-out text, so this fetches no shard
        index, store = load_index(cfg.shards), swarm_files.current()
        held = (store.get(one.reference, "the held-out text") for one in (index.validation, index.test))
        return "\n".join(supply.unpack(file.read_bytes()).decode(errors="ignore") for file in held)
    windows, tokenizer = data(cfg, "train"), read_tokenizer(_tokenizer_file(cfg))
    count = min(len(windows), result.TEXT_CHARS_MAX // (BYTES_PER_TOKEN * cfg.context))
    return "\n".join(tokenizer.decode(windows[index].tolist()) for index in range(count))


def export(net: nn.Module, cfg: Config, form: str, folder: Path) -> str:
    if isinstance(net, Llama):
        result.check_form(form, "transformers")
        result.write_weights(
            dict(net.named_parameters()) if form == "transformers" else net.state_dict(), folder
        )
        result.write_json(net.transformers_config(), folder / "config.json")
    else:
        _export_pretrained(net, cfg, form, folder)
    shutil.copyfile(_tokenizer_file(cfg), folder / "tokenizer.json")
    usual = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_input_names": ["input_ids", "attention_mask"],
    }
    result.write_json(usual | _special_tokens(cfg), folder / "tokenizer_config.json")
    return ""


# -- pretrained models -----------------------------------------------------------------------------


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


def _load_pretrained(cfg: Config) -> Any:
    """Load the swarm's model. A non-zero `lora` freezes it and adds adapters to all linear layers.

    Raises:
        ConfigError: a library is missing, or transformers does not support the architecture.
    """
    folder, transformers = hub.folder_of(cfg), require("transformers")
    settings, rank = config_of(folder), cfg.lora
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


def _export_pretrained(net: Any, cfg: PretrainedConfig, form: str, folder: Path) -> None:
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


task = Task(
    "text",
    version="1",
    model=model,
    data=data,
    loss=loss,
    config=Config,
    sample=sample,
    text=text,
    validation=lambda cfg: data(cfg, "validation"),
    inspect=inspect,
    compare=compare,
    export=export,
)
