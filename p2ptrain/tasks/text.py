"""Your own texts: a GPT from scratch, or a pretrained language model with LoRA."""

import os
import shutil
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2ptrain.compat import keep_moved_names
from p2ptrain.control.formatting import human_bytes
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.manifest import SHARED, Settings
from p2ptrain.protocol.types import TURN
from p2ptrain.tasks import shared_data
from p2ptrain.tasks.models import pretrained
from p2ptrain.tasks.models.gpt import SCALE, SIZES, Llama, LlamaSize, size_named
from p2ptrain.tasks.models.pretrained import config_of as config_of
from p2ptrain.tasks.models.pretrained import tokenizer_of, tokenizer_settings
from p2ptrain.tasks.own_files import (
    PretrainedConfig,
    check_choice,
    check_range,
    check_same,
    hub,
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
from p2ptrain.trainer import losses, result, swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.layers import ModelProxy
from p2ptrain.trainer.libraries import check_installed
from p2ptrain.trainer.shards import supply
from p2ptrain.trainer.shards.index import load_index
from p2ptrain.trainer.task import Task, added_setting

SHORT_BYTES = 5 * 10**6
VALIDATION_BATCHES, TEST_BATCHES = 4, 16
"""These are small because evaluating an example costs a third as much as training on it."""

SCALE_TEST_EXAMPLES = 1024
"""Speedups are read off the scale model's test loss, where 0.01 is 4 % of a speedup (measured)."""

EVALUATED_MAX = 16
"""Examples that are evaluated at once."""

EDITION = 2


@dataclass(frozen=True, kw_only=True)
class Config(PretrainedConfig):
    """Settings of the language model.

    size: size of a GPT from scratch: 1m, 5m, 15m, 40m, 125m or 350m; by default 1m, or 5m for over 5 MB.
    lora: rank of the LoRA adapters on a frozen `model`; 0 trains all its weights.
    context: tokens per example; 0 uses the default for `size`, or 128 for a `model`.
    field: the text field in JSON Lines or Parquet; by default `text`, `messages` or another common name.
    tied: share the input and output embeddings of a GPT from scratch; `pipeline` unties them.
    optimizer: by default `muon` from scratch, and `adamw` for a `model`.
    batch_size: examples per step; 0 uses 16 from scratch, more from `125m` on, and 4 for a `model`.
    bits: 4 quantises the base model of `lora`, and 16 forbids it; by default members do if memory is short.
    edition: of a GPT from scratch: 1 is a Llama; 2, the default, normalises queries and keys as Qwen3 does,
        and has a quicker Muon.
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
    bits: int = added_setting(0)
    edition: int = added_setting(0)

    def __post_init__(self) -> None:
        object.__setattr__(self, "optimizer", self.optimizer or ("adamw" if self.model else "muon"))
        object.__setattr__(self, "size", self.size.lower())
        object.__setattr__(self, "batch_size", self.batch_size or self._usual_batch())
        super().__post_init__()
        if self.size != SCALE:
            check_choice("size", self.size, ("", *SIZES))
        check_range("lora", self.lora, 0, 1024)
        check_range("context", self.context, 0, 32768)
        check_choice("bits", str(self.bits), ("0", "4", "16"))
        check_range("edition", self.edition, 0, EDITION)
        if self.bits and not self.lora:
            raise ManifestError("only the frozen base of `lora` can have fewer `bits`", "add `--set lora=16`")
        if self.lora and not self.model:
            raise ManifestError("`lora` needs a pretrained model", "add `--set model=NAME`")
        if self.label_smoothing:
            raise ManifestError("the task `text` does not support `label_smoothing`", "leave it out")
        if self.size and self.model:
            raise ManifestError("`size` is for a GPT from scratch", "leave out `size` or `model`")

    @property
    def has_quick_muon(self) -> bool:
        """Whether this is edition 2. A swarm that names none is older, and the scale model stays as it is."""
        is_new = not (self.schema or self.model or self.size == SCALE)
        return self.edition == EDITION if self.edition else is_new

    @property
    def evaluated_at_once(self) -> int:
        return min(self.batch_size, EVALUATED_MAX)

    def size_named(self, name: str) -> LlamaSize:
        """Return a GPT's usual dimensions in this edition."""
        return size_named(name)._replace(qk_norm=self.has_quick_muon)

    def _usual_batch(self) -> int:
        size = SIZES.get(self.size) if self.has_quick_muon else None
        usual = 4 if self.model else 16
        return max(usual, size.step_tokens // (self.context or size.context)) if size else usual


def inspect(cfg: Config) -> Settings:
    """Pin the model, or train a tokeniser; either way the tokeniser is the schema."""
    store = swarm_files.current()
    if cfg.model:
        _check_libraries(cfg)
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
        size = cfg.size_named(name)._replace(vocabulary=tokenizer.get_vocab_size())
        found = {
            "schema": store.put([tokenizer.to_str().encode()]),
            "about": f"a GPT of {size.parameters:,} parameters from scratch, with {size.vocabulary:,} tokens",
            "size": name,
            "context": cfg.context or size.context,
            "lr": cfg.lr or (size.lr if cfg.optimizer == "muon" else 0.0),
        } | ({"edition": EDITION} if cfg.has_quick_muon else {})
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
        _check_libraries(cfg)
    if cfg.data != SHARED:
        check_same(cfg, _plain_corpus(cfg).digest)


def _check_libraries(cfg: Config) -> None:
    check_installed("transformers", *["peft"] * bool(cfg.lora), *["bitsandbytes"] * (cfg.bits == 4))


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
        net: nn.Module = pretrained.load(cfg, cfg.lora, cfg.bits)
        return net
    vocabulary = read_tokenizer(_tokenizer_file(cfg)).get_vocab_size()
    return Llama(cfg.size_named(cfg.size)._replace(vocabulary=vocabulary, context=cfg.context), tied=cfg.tied)


def loss(net: nn.Module, batch: Tensor) -> tuple[Tensor, dict[str, Tensor]]:
    """Return each example's cross-entropy in nats per token. `batch` is int64 (examples, context + 1)."""
    inputs, targets = batch[:, :-1], batch[:, 1:]
    nats, likeliest = _next_token(net, inputs, targets.flatten())
    if torch.is_grad_enabled():
        return nats.view(inputs.shape).mean(1), {}
    return nats.view(inputs.shape).mean(1), {
        "accuracy": (likeliest.view_as(targets) == targets).float().mean(1)
    }


def _next_token(net: Any, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """See `losses.next_token`. A stand-in for the model, as in a pipeline, must be called as a whole."""
    if type(net) is Llama:
        return losses.next_token(net.model(inputs).flatten(0, 1), net.lm_head.weight, targets)
    if not isinstance(net, ModelProxy) and getattr(net, "has_plain_head", False):
        hidden = pretrained.hidden_states(net, inputs).flatten(0, 1)
        return losses.next_token(hidden, net.get_output_embeddings().weight, targets)
    scores = net(input_ids=inputs, use_cache=False).logits if hasattr(net, "generate") else net(inputs)
    scores = scores.flatten(0, 1).float()
    likeliest = targets[:0] if torch.is_grad_enabled() else scores.argmax(1)
    return cross_entropy(scores, targets, reduction="none"), likeliest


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
        pretrained.export(net, cfg, form, folder)
    shutil.copyfile(_tokenizer_file(cfg), folder / "tokenizer.json")
    usual = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_input_names": ["input_ids", "attention_mask"],
    }
    result.write_json(usual | _special_tokens(cfg), folder / "tokenizer_config.json")
    return ""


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


keep_moved_names(__name__)
