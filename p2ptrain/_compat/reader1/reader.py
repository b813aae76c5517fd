"""The data of a swarm that began with the first reader, which joins all records into one text."""

import json
from collections.abc import Iterator
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any

from p2ptrain._compat.reader1 import changed_text
from p2ptrain._compat.reader1.corpus import REPLACED, Chat, PartWindows, TokenWindows, read_corpus
from p2ptrain._compat.reader1.shards import HubText, Windows, survey_hub
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.tasks._data import shards as shared_data
from p2ptrain.tasks._data import vocabulary
from p2ptrain.tasks._data.batches import datasets
from p2ptrain.tasks._data.config import Config
from p2ptrain.tasks._data.personal import replacing
from p2ptrain.tasks._data.personal.rules import Rules
from p2ptrain.tasks._data.shards.text import Survey, build_index
from p2ptrain.tasks._data.sources.dividing import doubts
from p2ptrain.tasks._data.storage import supply
from p2ptrain.tasks._data.storage.index import load_index
from p2ptrain.tasks._data.tokens.corpus import EXAMPLES_MAX, Corpus, TokenCache, read_tokenizer
from p2ptrain.tasks.models.pretrained import tokenizer_of, tokenizer_settings
from p2ptrain.tasks.own_files import hub, notify
from p2ptrain.trainer.data import folders


def survey(cfg: Config) -> Survey:
    if cfg.source:
        return survey_hub(cfg.source, str(cfg.field), *_chat(cfg))
    corpus = _corpus(cfg)
    return Survey(corpus, corpus.size)


def found(cfg: Config, _context_max: int) -> dict[str, Any]:
    held = cfg.held_examples("validation"), cfg.held_examples("test")
    return (
        shared_data.settings_of(build_index(survey(cfg), _windows(cfg), held)) if cfg.data == SHARED else {}
    )


def digest(cfg: Config) -> str:
    return _read(cfg).digest


def replaced(cfg: Config) -> dict[str, int]:
    return _counts(_corpus(cfg)) if cfg.replacing else {}


def own_texts(cfg: Config) -> Iterator[str]:
    return _corpus(cfg).pieces()


def data(cfg: Config, split: str) -> Any:
    if cfg.data == SHARED:
        source = load_index(cfg.shards).hub
        reader = source and HubText(
            source, partial(supply.read, source=source), str(cfg.field), _chat(cfg)[0]
        )
        return datasets.dataset(cfg, split, _windows(cfg), reader.text if reader else None)
    corpus = _corpus(cfg)
    part = changed_text.part_of(corpus, split) if cfg.data == "own" else None
    tokens = _tokens(part or corpus, vocabulary.tokenizer_file(cfg), vocabulary.settings(cfg)["eos_token"])
    windows = TokenWindows if part is None else PartWindows
    found = windows(
        tokens, split, cfg.context, EXAMPLES_MAX if split == "train" else cfg.held_examples(split)
    )
    if ledger := cfg.ledger("blocks"):
        found.caveats = tuple(doubts(ledger.read().lost))
    return found


def _windows(cfg: Config) -> Windows:
    return Windows(vocabulary.text_encoder(cfg).tokenizer, vocabulary.settings(cfg)["eos_token"], cfg.context)


def _corpus(cfg: Config) -> Corpus:
    return _read(cfg, *_chat(cfg))


def _read(cfg: Config, chat: Chat | None = None, chat_name: str = "") -> Corpus:
    corpus = read_corpus(folders.user_data(), str(cfg.field), chat, chat_name, replacing=cfg.replacing)
    if cfg.replacing:
        _announce(corpus, cfg.replacing)
    return corpus


@cache
def _announce(corpus: Corpus, rules: Rules) -> None:
    for line in replacing.announcement(rules, _counts(corpus)):
        notify(line)


def _counts(corpus: Corpus) -> dict[str, int]:
    return dict(json.loads(corpus.file.with_name(REPLACED).read_bytes()))


def _chat(cfg: Config) -> tuple[Chat | None, str]:
    """Return the model's chat template, if it is pinned and has one, and a name for it."""
    if not cfg.base or "chat_template" not in tokenizer_settings(folder := hub.folder_of(cfg)):
        return None, ""

    def chat(turns: list[dict[str, str]]) -> str:
        return str(tokenizer_of(folder).apply_chat_template(turns, tokenize=False))

    return chat, cfg.base


@lru_cache(maxsize=4)
def _tokens(corpus: Corpus, file: Path, end: str) -> TokenCache:
    tokens = TokenCache(corpus, read_tokenizer(file), file.name[:16], end)
    tokens.fill_in_background()
    return tokens
