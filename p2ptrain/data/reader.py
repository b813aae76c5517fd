"""Reads the user's text: what a founder derives from it, and the examples of a member with own files."""

import os
from collections.abc import Iterator
from dataclasses import replace
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch

from p2ptrain.data import shared, vocabulary
from p2ptrain.data.config import Config
from p2ptrain.data.loaders.images import cache_key
from p2ptrain.data.personal import replacing
from p2ptrain.data.records.collection import Collection, Reader, collect
from p2ptrain.data.records.kinds import END, BadRecordError, from_bytes
from p2ptrain.data.records.plain import as_document
from p2ptrain.data.shards import conversations, holding, hub_survey, mixture
from p2ptrain.data.shards import dealing as shared_data
from p2ptrain.data.shards import text as shards
from p2ptrain.data.shards.text import Survey
from p2ptrain.data.sources.reading_report import ReadingReport, detail, notify
from p2ptrain.data.sources.splits import key_of
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.index import ShardIndex, load_index
from p2ptrain.data.tokens import documents, examples, remembering, repeats
from p2ptrain.data.tokens.corpus import EXAMPLES_MAX, Corpus
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.data.tokens.examples import Examples, ExampleSet
from p2ptrain.data.tokens.sieve import Sieve
from p2ptrain.display.formatting import human_bytes
from p2ptrain.protocol.caveats import kinds_of
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.trainer.data import folders

SAMPLE_RECORDS = 2000
"""The mean lengths come from this many."""

CONTEXT_MAX = 32768


Source = Collection | Survey
"""All the records, or a sample of a data set that is read in parts."""


def _sources(cfg: Config) -> list[Source]:
    choices = folders.mixed_data()
    if not (choices and cfg.data == SHARED):
        return [_on_hub(cfg.source, cfg.record_reader, 0) if cfg.source else _own(cfg)]
    sources: list[Source] = []
    for number, choice in enumerate(choices):
        earlier = tuple(one.folder for one in sources if isinstance(one, Collection))
        reader = replace(cfg.reader_in_mix(choice.place), earlier=earlier, keeps_records=cfg.knows_answers)
        if choice.is_on_hub:
            sources.append(_on_hub(choice.place, reader, number))
        else:
            sources.append(_remembered(Path(choice.place), replace(reader, replacing=cfg.replacing)))
    return sources


def _on_hub(address: str, reader: Reader, number: int) -> Source:
    found = hub_survey.sample_or_download(address, reader, number)
    # Only the subset has been downloaded.
    return _collection(found, replace(reader, subset="")) if isinstance(found, Path) else found


def _own(cfg: Config) -> Collection:
    read = _collection if cfg.data == "same" and not cfg.ledger("text") else _remembered
    return read(folders.user_data(), replace(cfg.record_reader, replacing=cfg.replacing))


def _remembered(path: Path, reader: Reader) -> Collection:
    """Read files whose splits must outlast changes to them."""
    ledger = remembering.ledger_for(path, reader)
    return replace(_collection(path, replace(reader, ledger=ledger)), source=key_of(os.fsencode(path)))


def _collection(path: Path, reader: Reader) -> Collection:
    found = collect(path, reader)
    replaced = replacing.announcement(reader.replacing, found.contents.replaced)
    _show_once(found.folder, str(found.contents), *found.contents.account.lines(), *replaced)
    return found


@cache
def _show_once(_folder: Path, title: str, *lines: str) -> None:
    (notify if lines else detail)(title)
    for line in lines:
        notify(f"  {line}")


def _texts(collection: Collection) -> dict[str, documents.Text]:
    texts, report = documents.divide(collection)
    title = "{} for training, {} for validation, {} for testing".format(
        *(human_bytes(one.size) for one in texts.values())
    )
    _show_once(collection.folder, title, *report.lines())
    return texts


def _examples(cfg: Config, collection: Collection, context_max: int = CONTEXT_MAX) -> Examples:
    name = cache_key(cfg.base, cfg.schema, cfg.template or cfg.chat_format, cfg.train_on)
    encoder = vocabulary.chat_encoder(cfg)
    as_written = None
    if cfg.data == "own" and collection.contents.replaced:
        as_written = partial(collect, folders.user_data(), cfg.record_reader)
    limits = cfg.context, context_max
    found = Examples(collection, encoder, name, *limits, memorises=cfg.memorise, as_written=as_written)
    title = "{:,} examples for training, {:,} for validation, {:,} for testing".format(
        *map(len, found.spans.values())
    )
    if found.is_memorised:
        title = f"{len(found.spans['train']):,} examples for training, which are few enough to learn them all"
    _show_once(collection.folder, title, *found.account.lines())
    return found


def survey(cfg: Config) -> Survey:
    sources = _sources(cfg)
    forms = [one.form if isinstance(one, Survey) else one.contents.form for one in sources]
    form = "conversation" if "conversation" in forms else max(forms)
    surveys = [_survey(one, has_answers=bool(cfg.knows_answers and form)) for one in sources]
    return surveys[0] if len(surveys) == 1 else mixture.survey(folders.mixed_data(), surveys, form)


def _survey(source: Source, *, has_answers: bool) -> Survey:
    if isinstance(source, Survey):
        return source
    form = source.contents.form
    if has_answers:
        size = source.file.stat().st_size
        records = 0 if "document" in source.contents.kinds else sum(source.contents.kinds.values())
        return Survey(Corpus(source.file, size, ""), size, form=form, records=records)
    texts = _texts(source)
    size = repeats.in_corpus(texts["train"]).distinct_bytes + texts["validation"].size + texts["test"].size
    return Survey(texts["train"], size, form=form)


def digest(cfg: Config) -> str:
    return _own(cfg).contents.digest


def replaced(cfg: Config) -> dict[str, int]:
    """Return how many personal details each placeholder stands for."""
    return _own(cfg).contents.replaced


def own_texts(cfg: Config) -> Iterator[str]:
    """Yield all that is read of a member's own files, in pieces that end with a line if it is not long."""
    collection = _own(cfg)
    if cfg.knows_answers and collection.contents.form:
        with collection.file.open("rb") as stream:
            for size in np.diff(collection.index()[:, 0], prepend=0).tolist():
                yield as_document(from_bytes(stream.read(size)), end="")
    else:
        for text in _texts(collection).values():
            yield from text.pieces()


def found(cfg: Config, context_max: int) -> dict[str, Any]:
    """Show an example, cut any shards, and return the settings that follow from the data."""
    surveyed = survey(cfg)
    settings = mixture.settings(folders.mixed_data(), surveyed.parts) if surveyed.parts else {}
    if cfg.knows_answers and cfg.form:
        pinned = vocabulary.pin_template(cfg)
        cfg = replace(cfg, template=pinned.get("template", ""))
        return settings | pinned | _found_conversations(cfg, surveyed, context_max)
    encoder = vocabulary.text_encoder(cfg)
    examples.show(
        torch.tensor(encoder.encode("", surveyed.sample.block(0))[: cfg.context]), encoder.tokenizer
    )
    if cfg.data != SHARED:
        return {}
    sources = _sources(cfg)
    held = list(map(_held_out, sources))
    sieve = holding.sieve([text for one in held for text in one]) if len(sources) > 1 else None
    indices = [_documents_index(cfg, *one, sieve) for one in zip(sources, held, strict=True)]
    shares = [one.share for one in surveyed.sources]
    return settings | shared_data.settings_of(mixture.index(surveyed.sources, indices, shares))


def _held_out(source: Source) -> tuple[bytes, ...]:
    if isinstance(source, Survey):
        return source.held_out
    return tuple(map(shards.excerpt, list(_texts(source).values())[1:]))


def _documents_index(cfg: Config, source: Source, held: tuple[bytes, ...], sieve: Sieve | None) -> ShardIndex:
    """The `sieve` has the held-out text of all sources, if there are several."""
    surveyed = replace(_survey(source, has_answers=False), held_out=held)
    index = shards.build_index(surveyed, shared.windows(cfg), _held(cfg), sieve)
    caveats = remembering.caveats(source) if isinstance(source, Collection) else ()
    return msgspec.structs.replace(index, caveats=kinds_of(caveats))


def _found_conversations(cfg: Config, surveyed: Survey, context_max: int) -> dict[str, Any]:
    sources = _sources(cfg)
    if len(sources) > 1 and not cfg.context:
        cfg = replace(cfg, context=max(_sample(cfg, one, context_max)[0] for one in sources))
    contexts, samples = zip(*(_sample(cfg, one, context_max) for one in sources), strict=True)
    lengths = np.array([np.mean(list(map(len, sample))) for sample in samples])
    shares = np.array([one.share for one in surveyed.sources]) / lengths  # from tokens to examples
    shares /= shares.sum()
    settings: dict[str, Any] = {
        "context": contexts[0],
        "example_tokens": round(shares @ lengths),
        "answer_tokens": round(shares @ list(map(_answer_tokens, samples))),
    }
    shown = next((one for sample in samples for one in sample if one[0] < 0), samples[0][0])
    examples.show(examples.example_of(shown, 1), vocabulary.text_encoder(cfg).tokenizer)
    if cfg.data != SHARED:
        return settings
    indices = [_conversations_index(replace(cfg, **settings), one, context_max) for one in sources]
    return settings | shared_data.settings_of(mixture.index(surveyed.sources, indices, shares.tolist()))


def _conversations_index(cfg: Config, source: Source, context_max: int) -> ShardIndex:
    held = _held(cfg)
    if isinstance(source, Collection):
        return conversations.build_index(_examples(cfg, source, context_max), held)
    if not source.records:
        raise ConfigError("plain text files on the hub cannot be mixed with conversations", "download them")
    blobs = (supply.pack(one, min(one.count(END), n)) for one, n in zip(source.held_out, held, strict=True))
    return shards.hub_index(source, source.records, *blobs)


def _sample(cfg: Config, source: Source, context_max: int) -> tuple[int, list[Any]]:
    """Return the context, and the tokens of some examples."""
    if isinstance(source, Survey):
        return _hub_sample(cfg, source, context_max)
    own = _examples(cfg, source, context_max)
    return own.context, list(map(own.tokens, own.some("train", SAMPLE_RECORDS)))


def _hub_sample(cfg: Config, surveyed: Survey, context_max: int) -> tuple[int, list[Any]]:
    records = surveyed.sample.file.read_bytes().split(END)[:-1]
    encoder = vocabulary.chat_encoder(cfg)
    records = records[:: 1 + len(records) // SAMPLE_RECORDS]
    report = ReadingReport()
    sample = []
    for record in records:
        try:
            note = partial(report.note, "record")
            sample.append(conversations.usable_tokens(encoder, record, cfg.context or context_max, note))
        except BadRecordError as error:
            report.leave_out("record", str(error))
    if not sample:
        raise ConfigError(
            f"no record of {cfg.source or 'a data set'} can be used", "; ".join(report.lines()[:3])
        )
    context = cfg.context or examples.choose_context(list(map(len, sample)), context_max)
    report.note("record", f"cut at {context} tokens", count=sum(len(one) > context for one in sample))
    _show_once(surveyed.sample.file, f"tokenised a sample of {len(records):,} records", *report.lines())
    return context, [one[:context] for one in sample]


def _answer_tokens(sample: list[Any]) -> int:
    return max(1, round(float(np.mean([(one[1:] >= 0).sum() for one in sample]))))


def _held(cfg: Config) -> tuple[int, int]:
    return cfg.held_examples("validation"), cfg.held_examples("test")


def data(cfg: Config, split: str) -> Any:
    if cfg.data == SHARED:
        return shared.data(cfg, split)
    collection = _own(cfg)
    if cfg.knows_answers and collection.contents.form:
        own = _examples(cfg, collection)
        usual = _answer_tokens(list(map(own.tokens, own.some("train", SAMPLE_RECORDS))))
        if split == "train":  # an earlier stage may have trained on the late ones
            return ExampleSet(own, own.spans[split], usual, own.late if cfg.combine and not cfg.start else 0)
        count = cfg.held_examples("test" if own.is_memorised and cfg.combine else split)
        return ExampleSet(own, own.some(split, count), usual)
    tokens = _tokens(_texts(collection)[split], vocabulary.text_encoder(cfg), cache_key(cfg.schema, cfg.base))
    windows = documents.TextWindows(
        tokens, split, cfg.context, EXAMPLES_MAX if split == "train" else cfg.held_examples(split)
    )
    windows.caveats = remembering.caveats(collection)
    return windows


@lru_cache(maxsize=6)
def _tokens(text: documents.Text, encoder: TextEncoder, name: str) -> documents.TextTokens:
    return documents.TextTokens(text, encoder, name)


def held_out(cfg: Config) -> list[bytes]:
    """Return the shared validation and test text that is here. Whoever has the rest may have left."""
    return [
        text for source in load_index(cfg.shards).sources for text in shared.held_out(source, waits=False)
    ]
