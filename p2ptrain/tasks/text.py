"""Your own texts: a GPT from scratch, or a pretrained language model with LoRA."""

import gc
import os
import shutil
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

import torch
from tokenizers import Tokenizer
from torch import Tensor, nn

from p2ptrain.data import base_config, base_model, marks, reader, vocabulary
from p2ptrain.data.config import Config as Config
from p2ptrain.data.own_files import check_range, check_same
from p2ptrain.data.records.kinds import Conversation
from p2ptrain.data.records.plain import as_document
from p2ptrain.data.shards.text import Survey
from p2ptrain.data.sources import hub_files
from p2ptrain.data.sources.reading_report import detail, notify
from p2ptrain.data.tokens import new_tokenizer, scripts
from p2ptrain.data.tokens.corpus import BYTES_PER_TOKEN, Corpus, read_tokenizer
from p2ptrain.data.tokens.examples import Example
from p2ptrain.display.formatting import human_bytes
from p2ptrain.models import base_check, packing, pretrained, rates, scoring, start, token_rows
from p2ptrain.models import loss as models_loss
from p2ptrain.models.chats import rehearsal
from p2ptrain.models.chats.adapters import Adapters
from p2ptrain.models.gpt import Llama, drawn, size_named
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED, Settings
from p2ptrain.protocol.types import TURN
from p2ptrain.trainer import activity, export_files, sampling, sentences, swarm_files
from p2ptrain.trainer.libraries import check_installed
from p2ptrain.trainer.task import Task

SHORT_BYTES = 5 * 10**6
TUNING_CONTEXT = 128

_FREED_BYTES = 10**8
"""A model has cycles. One of this size is collected after its check, since the caller may load it again."""

_LAST_RATE = 0.01
"""From edition 3 on. A learning rate that decays almost to nothing removes the most noise."""

_LATER_RATE = 0.5
"""A GPT of ours goes on at this share of its first learning rate. The rate for tuning barely moves it."""


def tokenizer_for(cfg: Config, sample: Corpus, size: str) -> Tokenizer:
    if cfg.start:
        return read_tokenizer(swarm_files.current().path(start.read(cfg.start).schema))
    return new_tokenizer.train(sample, size_named(size).vocabulary)


def inspect(cfg: Config) -> Settings:
    """Pin the model, or train a tokeniser; either way the tokeniser is the schema."""
    found: dict[str, Any] = {"batch_size": cfg.batch_size, "reader": cfg.reader_in_force}
    context_max = reader.CONTEXT_MAX
    # A bad file is refused here, before any download.
    if form := survey(cfg).form:
        found["form"] = form
    if cfg.model:
        _check_libraries(cfg)
        found |= {} if cfg.base else base_model.pin(cfg, base_config.check_supported)
        cfg = replace(cfg, **found)
        own = pretrained.own_size(base_model.folder_of(cfg))
        if own is None:  # ours has rotary positions, which training extends
            context_max = min(pretrained.context_max(base_model.folder_of(cfg)) or context_max, context_max)
        usual_context = own.context if own else min(TUNING_CONTEXT, context_max)
        check_range("context", cfg.context, 0, context_max)
        found |= {
            "schema": start.read(cfg.start).schema if cfg.start else vocabulary.pin_tokenizer(cfg),
            "about": f"LoRA of rank {cfg.lora}" if cfg.lora else "all weights of a pretrained language model",
            "context": cfg.context or (0 if cfg.form else usual_context),
            "lr": cfg.lr or (_LATER_RATE * own.lr if own and not cfg.lora else rates.for_tuning(cfg)),
        }
        if cfg.new_tokens and not cfg.start:
            found |= vocabulary.pin_extended(replace(cfg, **found), survey(cfg))
        found |= marks.pin_format(replace(cfg, **found))
        if base_model.has_weights(cfg):
            found |= _checked(replace(cfg, **found), survey(cfg))
    else:
        found |= _from_scratch(cfg)
    found |= reader.found(replace(cfg, **found), context_max)
    detail(f"{human_bytes(survey(cfg).text_bytes)} of text: {found['about']}")
    found |= hub_files.settings_of(cfg.source) if cfg.source else {}
    return found | ({"digest": reader.digest(cfg)} if cfg.data == "same" else {})


def _checked(cfg: Config, surveyed: Survey) -> Settings:
    from p2ptrain.models.gguf import outlook as gguf_outlook

    found = base_check.checked(cfg, surveyed)
    if cfg.base_bytes > _FREED_BYTES:
        gc.collect()
    if (outlook := gguf_outlook.of(cfg)).startswith(gguf_outlook.NO):
        notify(f"the result {outlook}")
    return found


def _from_scratch(cfg: Config) -> dict[str, Any]:
    surveyed = survey(cfg)
    name = cfg.size or ("1m" if surveyed.text_bytes < SHORT_BYTES else "5m")
    tokenizer = tokenizer_for(cfg, surveyed.sample, name)
    size = cfg.size_named(name)._replace(vocabulary=tokenizer.get_vocab_size())
    origin = "from its last stage" if cfg.start else "from scratch"
    rate = size.lr * (_LATER_RATE if cfg.start else 1)
    found: dict[str, Any] = {
        "schema": swarm_files.current().put([tokenizer.to_str().encode()]),
        "about": f"a GPT of {size.parameters:,} parameters {origin}, with {size.vocabulary:,} tokens",
        "size": name,
        "edition": cfg.gpt_edition.number,
        "context": cfg.context or size.context,
        "lr": cfg.lr or (rate if cfg.optimizer == "muon" else 0.0),
    }
    if cfg.gpt_edition.has_group_schedule:
        found["lr_final"] = _LAST_RATE
    return found


def compare(cfg: Config) -> None:
    if cfg.model:
        _check_libraries(cfg)
    if cfg.data != SHARED:
        check_same(cfg, reader.digest(cfg))


def _check_libraries(cfg: Config) -> None:
    check_installed("transformers")
    if cfg.lora:
        check_installed("peft")
    if cfg.bits == 4:
        check_installed("bitsandbytes")


def survey(cfg: Config) -> Survey:
    """Read the founder's text, or a sample of it from the hub. Raises ConfigError or ManifestError."""
    return reader.survey(cfg)


def data(cfg: Config, split: str) -> Any:
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # the other cores are for training
    if cfg.data == "same":
        compare(cfg)
    examples = reader.data(cfg, split)
    if (cfg.data, split) == ("own", "validation") and not (cfg.model or cfg.answer_tokens):
        _check_scripts(cfg, examples)
    return examples


def _check_scripts(cfg: Config, windows: Any) -> None:
    """Warn if the founder's tokeniser lacks a script of this member's text."""
    tokenizer = vocabulary.text_encoder(cfg).tokenizer
    held_out = "".join(windows.text.spread(scripts.SAMPLE_BYTES))
    warning = activity.warnings[id(scripts)] = scripts.warning(tokenizer, held_out)
    if warning:
        notify(warning)


def model(cfg: Config) -> nn.Module:
    net = _pretrained(cfg) if cfg.model else _gpt(cfg)
    if cfg.start:
        start.load_into(net, cfg.start)
    return net


def _gpt(cfg: Config) -> nn.Module:
    tokens = vocabulary.text_encoder(cfg).tokenizer.get_vocab_size()
    net = Llama(cfg.size_named(cfg.size)._replace(vocabulary=tokens, context=cfg.context), tied=cfg.tied)
    if cfg.gpt_edition.alternates_signs and cfg.tied:
        net.alternate_signs()
    return net


def _pretrained(cfg: Config) -> nn.Module:
    net = pretrained.load(cfg, cfg.lora, cfg.bits, vocabulary.new_tokens(cfg))
    unknown = [slice(at, at + 1) for at in cfg.mark_ids]
    if net.new_tokens and not cfg.start:
        unknown.append(net.new_tokens.ids)
    if unknown:
        token_rows.quicken(net, unknown, cfg.rate)
    if pretrained.own_size(base_model.folder_of(cfg)):
        net.config.max_position_embeddings = max(net.config.max_position_embeddings, cfg.context)
    if (end := vocabulary.end_of_turn(cfg)) is not None:  # a base model knows only the end of a text
        net.generation_config.eos_token_id = sampling.stop_tokens(net, end)
    return cast("nn.Module", net)


def loss(net: nn.Module, batch: Tensor | Example) -> tuple[Tensor, dict[str, Tensor]]:
    """Return each example's cross-entropy in nats per token. Windows are int64 (examples, context + 1)."""
    if not isinstance(batch, Tensor):
        return packing.loss(net, batch)
    inputs = batch[:, :-1]
    targets = batch[:, 1:]
    nats, likeliest = models_loss.next_token(net, inputs, targets.flatten())
    if torch.is_grad_enabled():
        return nats.view(inputs.shape).mean(1), {}
    return nats.view(inputs.shape).mean(1), {
        "accuracy": (likeliest.view_as(targets) == targets).float().mean(1)
    }


def sample(net: nn.Module, cfg: Config, prompt: str) -> str:
    """Continue a text, or reply in a conversation; see `sampling.generate_text`."""
    if cfg.form == "completion" and prompt.startswith(TURN):  # it was trained on single prompts
        prompt = prompt[prompt.rindex(TURN) :]
    if cfg.model:
        return sampling.generate_text(net, vocabulary.for_transformers(cfg), prompt)
    tokenizer = vocabulary.text_encoder(cfg).tokenizer
    asked = prompt.replace(TURN, "") or "\n"
    if cfg.form == "conversation" and prompt:
        asked = as_document(Conversation(sampling.messages_of(prompt)), asks=True)
        prompt = TURN
    new = list[int]()
    tokens = tokenizer.encode(asked).ids
    for token in drawn(net, tokens, cfg.context, sampling.NEW_TOKENS, sampling.temperature(), sampling.TOP_K):
        new.append(token)
        if len(new) > 1 and not token:  # it ends a document
            break
    return ("" if prompt.startswith(TURN) else prompt) + str(tokenizer.decode(new))


def text(cfg: Config) -> str:
    if cfg.model or cfg.answer_tokens:
        return ""
    if cfg.data == SHARED:
        return b"\n".join(reader.held_out(cfg)).decode(errors="ignore")
    windows = data(cfg, "train")
    tokenizer = vocabulary.text_encoder(cfg).tokenizer
    count = min(len(windows), sentences.TEXT_CHARS_MAX // (BYTES_PER_TOKEN * cfg.context))
    return "\n".join(tokenizer.decode(windows[index].tolist()) for index in range(count))


def export(net: nn.Module, cfg: Config, form: str, folder: Path) -> str:
    adapter_forms = ["peft", "gguf-adapter"] if cfg.lora else []
    export_files.check_form(form, "transformers", "gguf", *adapter_forms)
    if cfg.new_tokens and form in ("peft", "gguf-adapter"):
        raise ConfigError(
            "the base model lacks the new tokens, so adapters alone do not work",
            "use --as gguf or --as transformers",
        )
    if form.startswith("gguf"):
        return _export_gguf(net, cfg, folder, keeps_adapters=form != "gguf")
    if isinstance(net, Llama):
        export_files.write_weights(
            dict(net.named_parameters()) if form == "transformers" else net.state_dict(), folder
        )
        export_files.write_json(net.transformers_config(), folder / "config.json")
    else:
        generation: Any = net.generation_config
        generation.eos_token_id = sampling.stop_tokens(net, vocabulary.text_encoder(cfg).end)
        pretrained.export(net, cfg, form, folder)
        generation.save_pretrained(folder)
        for file in base_model.licence_files(cfg):
            shutil.copyfile(file, folder / file.name)
    shutil.copyfile(vocabulary.tokenizer_file(cfg), folder / "tokenizer.json")
    usual = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_input_names": ["input_ids", "attention_mask"],
        "clean_up_tokenization_spaces": False,
    }
    export_files.write_json(usual | vocabulary.for_prompts(cfg), folder / "tokenizer_config.json")
    return ""


def _export_gguf(net: Any, cfg: Config, folder: Path, *, keeps_adapters: bool) -> str:
    from p2ptrain.models.gguf import conversion as gguf_export

    with TemporaryDirectory(dir=folder, ignore_cleanup_errors=True) as staging:
        export(net, cfg, "peft" if keeps_adapters else "transformers", Path(staging))
        if cfg.model:
            net.config.to_json_file(Path(staging, "config.json"), use_diff=False)
        base = base_model.folder_of(cfg) if keeps_adapters else None
        return gguf_export.convert(Path(staging), folder, base, cfg if cfg.model else None)


task = Task(
    "text",
    version="1",
    model=model,
    data=data,
    loss=loss,
    collate=packing.collate,
    config=Config,
    sample=sample,
    text=text,
    validation=lambda cfg: data(cfg, "validation"),
    inspect=inspect,
    compare=compare,
    export=export,
    token_bytes=scoring.token_bytes,
    head=lambda cfg: Adapters(cfg, lambda: data(cfg, "train")) if cfg.combine else None,
    supply=rehearsal.supply,
)
