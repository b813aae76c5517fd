"""A swarm's text data: what its founder derives from it, and each member's examples."""

from dataclasses import replace
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from p2ptrain._compat.reader1.shards import LastShardSampler
from p2ptrain.control.formatting import human_bytes
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.tasks._data import shards as shared_data
from p2ptrain.tasks._data import vocabulary
from p2ptrain.tasks._data.batches import datasets
from p2ptrain.tasks._data.config import Config
from p2ptrain.tasks._data.records.collection import Collection, collect
from p2ptrain.tasks._data.records.hub_text import HubRecords
from p2ptrain.tasks._data.records.kinds import END, BadRecordError
from p2ptrain.tasks._data.shards import Decode, conversations, holding, hub_survey
from p2ptrain.tasks._data.shards import text as shards
from p2ptrain.tasks._data.shards.text import Survey
from p2ptrain.tasks._data.sources.account import Account, notify
from p2ptrain.tasks._data.storage import supply
from p2ptrain.tasks._data.storage.index import load_index
from p2ptrain.tasks._data.tokens import documents, examples
from p2ptrain.tasks._data.tokens.corpus import EXAMPLES_MAX, Corpus
from p2ptrain.tasks._data.tokens.encoder import TextEncoder
from p2ptrain.tasks._data.tokens.examples import Examples, ExampleSet
from p2ptrain.tasks.loaders.images import cache_key
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders

SAMPLE_RECORDS = 2000
"""The mean lengths come from this many."""

CONTEXT_MAX = 32768


def _source(cfg: Config) -> Collection | Survey:
    """Return all the records, or a sample of a data set that is read in parts."""
    sampler = hub_survey.Sampler if cfg._has_third_reader else LastShardSampler
    found = (
        hub_survey.sample_or_download(cfg.source, cfg.record_reader, sampler)
        if cfg.source
        else folders.user_data()
    )
    return _collection(cfg, found) if isinstance(found, Path) else found


def _collection(cfg: Config, path: Path) -> Collection:
    # Of a data set on the hub, only the subset has been downloaded.
    found = collect(path, replace(cfg.record_reader, subset="") if cfg.source else cfg.record_reader)
    _show_once(found.folder, str(found.contents), *found.contents.account.lines())
    return found


@cache
def _show_once(_folder: Path, title: str, *lines: str) -> None:
    for line in (title, *(f"  {one}" for one in lines)):
        notify(line)


def _texts(collection: Collection) -> dict[str, documents.Text]:
    texts, account = documents.divide(collection)
    title = "{} for training, {} for validation, {} for testing".format(
        *(human_bytes(one.size) for one in texts.values())
    )
    _show_once(collection.folder, title, *account.lines())
    return texts


def _examples(cfg: Config, collection: Collection, context_max: int = CONTEXT_MAX) -> Examples:
    name = cache_key(cfg.base, cfg.schema, cfg.template, cfg.train_on)
    found = Examples(collection, vocabulary.chat_encoder(cfg), name, cfg.context, context_max)
    title = "{:,} examples for training, {:,} for validation, {:,} for testing".format(
        *map(len, found.spans.values())
    )
    _show_once(collection.folder, title, *found.account.lines())
    return found


def survey(cfg: Config) -> Survey:
    if isinstance(source := _source(cfg), Survey):
        return source
    form = source.contents.form
    if cfg.model and form:
        size = source.file.stat().st_size
        records = 0 if "document" in source.contents.kinds else sum(source.contents.kinds.values())
        return Survey(Corpus(source.file, size, ""), size, form=form, records=records)
    texts = _texts(source)
    return Survey(texts["train"], sum(one.size for one in texts.values()), form=form)


def digest(cfg: Config) -> str:
    return _collection(cfg, folders.user_data()).contents.digest


def found(cfg: Config, context_max: int) -> dict[str, Any]:
    """Show an example, cut any shards, and return the settings that follow from the data."""
    source = _source(cfg)
    surveyed = survey(cfg)
    if cfg.model and cfg.form:
        pinned = vocabulary.pin_template(cfg)
        return pinned | _found_conversations(
            replace(cfg, template=pinned.get("template", "")), source, context_max
        )
    encoder = vocabulary.text_encoder(cfg)
    examples.show(
        torch.tensor(encoder.encode("", surveyed.sample.block(0))[: cfg.context]), encoder.tokenizer
    )
    if cfg.data != SHARED:
        return {}
    if isinstance(source, Collection):
        surveyed = replace(surveyed, held_out=tuple(map(shards.excerpt, list(_texts(source).values())[1:])))
    return shared_data.settings_of(shards.build_index(surveyed, _windows(cfg), _held(cfg)))


def _found_conversations(cfg: Config, source: Collection | Survey, context_max: int) -> dict[str, Any]:
    if isinstance(source, Survey):
        context, sample = _hub_sample(cfg, source, context_max)
    else:
        own = _examples(cfg, source, context_max)
        context = own.context
        sample = list(map(own.tokens, own.some("train", SAMPLE_RECORDS)))
    settings: dict[str, Any] = {
        "context": context,
        "example_tokens": round(np.mean(list(map(len, sample)))),
        "answer_tokens": _answer_tokens(sample),
    }
    shown = next((one for one in sample if one[0] < 0), sample[0])
    examples.show(examples.example_of(shown, 1), vocabulary.text_encoder(cfg).tokenizer)
    held = _held(replace(cfg, **settings))
    if isinstance(source, Survey):
        blobs = (
            supply.pack(one, min(one.count(END), n)) for one, n in zip(source.held_out, held, strict=True)
        )
        return settings | shared_data.settings_of(shards.hub_index(source, source.records, *blobs))
    return settings | (
        shared_data.settings_of(conversations.build_index(own, held)) if cfg.data == SHARED else {}
    )


def _hub_sample(cfg: Config, surveyed: Survey, context_max: int) -> tuple[int, list[Any]]:
    """Return the context, and the tokens of some records."""
    records = surveyed.sample.file.read_bytes().split(END)[:-1]
    encoder = vocabulary.chat_encoder(cfg)
    records = records[:: 1 + len(records) // SAMPLE_RECORDS]
    account = Account()
    sample = []
    for record in records:
        try:
            note = partial(account.note, "record")
            sample.append(conversations.usable_tokens(encoder, record, cfg.context or context_max, note))
        except BadRecordError as error:
            account.leave_out("record", str(error))
    if not sample:
        raise ConfigError(f"no record of {cfg.source} can be used", "; ".join(account.lines()[:3]))
    context = cfg.context or examples.choose_context(list(map(len, sample)), context_max)
    account.note("record", f"cut at {context} tokens", count=sum(len(one) > context for one in sample))
    _show_once(surveyed.sample.file, f"tokenised a sample of {len(records):,} records", *account.lines())
    return context, [one[:context] for one in sample]


def _answer_tokens(sample: list[Any]) -> int:
    return max(1, round(float(np.mean([(one[1:] >= 0).sum() for one in sample]))))


def _held(cfg: Config) -> tuple[int, int]:
    return cfg.held_examples("validation"), cfg.held_examples("test")


def _windows(cfg: Config) -> shards.DocumentWindows:
    encoder = vocabulary.text_encoder(cfg)
    return shards.DocumentWindows(encoder.tokenizer, "", cfg.context, encoder)


def data(cfg: Config, split: str) -> Any:
    if cfg.data == SHARED:
        return _shared(cfg, split)
    collection = _collection(cfg, folders.user_data())
    if cfg.model and collection.contents.form:
        own = _examples(cfg, collection)
        usual = _answer_tokens(list(map(own.tokens, own.some("train", SAMPLE_RECORDS))))
        return ExampleSet(
            own, own.spans[split] if split == "train" else own.some(split, cfg.held_examples(split)), usual
        )
    tokens = _tokens(_texts(collection)[split], vocabulary.text_encoder(cfg), cache_key(cfg.schema, cfg.base))
    return documents.TextWindows(
        tokens, split, cfg.context, EXAMPLES_MAX if split == "train" else cfg.held_examples(split)
    )


@lru_cache(maxsize=6)
def _tokens(text: documents.Text, encoder: TextEncoder, name: str) -> documents.TextTokens:
    tokens = documents.TextTokens(text, encoder, name)
    tokens.fill_in_background()
    return tokens


def _shared(cfg: Config, split: str) -> Any:
    source = load_index(cfg.shards).hub
    decode = _decoder(cfg)
    if source is None or split != "train":
        return datasets.dataset(cfg, split, decode)
    reader = replace(cfg.record_reader, fine_tunes=bool(cfg.answer_tokens))
    withheld = {one for text in held_out(cfg) for one in text.split(END)}

    def read(shard: int) -> bytes:
        records = HubRecords(source, partial(supply.read, source=source), reader, withheld)
        text = records.text(shard)
        for entry in (one for one in records.contents.account.entries.values() if one.is_left_out):
            notify(f"shard {shard}: {entry}")
        return holding.without(text, withheld) if cfg._has_third_reader else text

    return datasets.dataset(cfg, split, decode, read)


def _decoder(cfg: Config) -> Decode:
    if not cfg.answer_tokens:
        return _windows(cfg)
    if load_index(cfg.shards).hub:
        return partial(
            conversations.open_records, vocabulary.chat_encoder(cfg), cfg.context, cfg.answer_tokens
        )
    size = vocabulary.text_encoder(cfg).tokenizer.get_vocab_size()
    return partial(conversations.open_tokens, size, cfg.context, cfg.answer_tokens)


def held_out(cfg: Config) -> list[bytes]:
    """Return the shared validation and test text. Every member has it, so this fetches no shard."""
    index = load_index(cfg.shards)
    store = swarm_files.current()
    held = (one.reference for one in (index.validation, index.test))
    return [
        supply.unpack(supply.cache().read(one) or store.get(one, "the held-out text").read_bytes())
        for one in held
    ]
