"""A member's examples from the text that its swarm shares. `reader.py` has cut it."""

from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

from p2ptrain.data import vocabulary
from p2ptrain.data.batches import datasets
from p2ptrain.data.batches.shard_set import Source
from p2ptrain.data.config import Config
from p2ptrain.data.records.hub_text import HubRecords
from p2ptrain.data.records.kinds import END
from p2ptrain.data.shards import conversations, holding
from p2ptrain.data.shards.dealing import Decode
from p2ptrain.data.shards.text import DocumentWindows
from p2ptrain.data.sources.reading_report import notify
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.index import ShardIndex, load_index
from p2ptrain.data.tokens.sieve import Sieve
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data.folders import HUB_PREFIX


def data(cfg: Config, split: str) -> Any:
    return datasets.mixed([_source(cfg, one, split) for one in load_index(cfg.shards).sources], split)


def _source(cfg: Config, index: ShardIndex, split: str) -> Source:
    hub = index.hub
    if hub is None or split != "train":
        return Source(index, _decoder(cfg, index))
    reader = cfg.reader_in_mix(HUB_PREFIX + hub.repository) if cfg.sources else cfg.record_reader
    reader = replace(reader, fine_tunes=bool(cfg.answer_tokens))
    withheld = {one for text in held_out(index) for one in text.split(END)}
    copies = holding.sieve(held_out(index)) if cfg.answer_tokens else _sieve(cfg.shards)
    turns = holding.held_turns(held_out(index))

    def read(shard: int) -> bytes:
        records = HubRecords(hub, partial(supply.read, source=hub), reader, withheld)
        text = records.text(shard)
        for entry in (one for one in records.contents.account.entries.values() if one.is_left_out):
            notify(f"shard {shard}: {entry}")
        return holding.without(text, withheld, copies, turns)

    return Source(index, _decoder(cfg, index), read)


@lru_cache(maxsize=1)
def _sieve(shards: str) -> Sieve:
    """One source may have copies of what another holds out."""
    return holding.sieve([text for one in load_index(shards).sources for text in held_out(one)])


def windows(cfg: Config) -> DocumentWindows:
    return DocumentWindows(vocabulary.text_encoder(cfg), cfg.context)


def _decoder(cfg: Config, index: ShardIndex) -> Decode:
    if not cfg.answer_tokens:
        return windows(cfg)
    if index.hub:
        return partial(
            conversations.open_records, vocabulary.chat_encoder(cfg), cfg.context, cfg.answer_tokens
        )
    size = vocabulary.text_encoder(cfg).tokenizer.get_vocab_size()
    return partial(conversations.open_tokens, size, cfg.context, cfg.answer_tokens)


def held_out(index: ShardIndex, *, waits: bool = True) -> list[bytes]:
    """Return a source's validation and test text. Unless it `waits`, leave out what has not arrived."""
    store = swarm_files.current()
    held = [one.reference for one in (index.validation, index.test)]
    held = [one for one in held if waits or supply.cache().blob_of(one) is not None]
    return [
        supply.unpack(supply.cache().read(one) or store.get(one, "the held-out text").read_bytes())
        for one in held
    ]
