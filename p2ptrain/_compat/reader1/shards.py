"""Reads shards, and samples data sets on the hub, as the first reader does."""

import io
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from p2ptrain._compat.reader1.corpus import Chat, documents, read_corpus
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.tasks._data.records.cache import encoded
from p2ptrain.tasks._data.records.collection import Reader
from p2ptrain.tasks._data.records.hub_text import LINES, PARQUET, PLAIN, HubRecords
from p2ptrain.tasks._data.shards.hub_survey import Division, Sampler, sample_of
from p2ptrain.tasks._data.shards.text import END, EXCERPT_BYTES, HELD_BLOCKS, Blocks, ShardWindows, Survey
from p2ptrain.tasks._data.sources import hub_files
from p2ptrain.tasks._data.storage.index import HubSet
from p2ptrain.tasks._data.tokens import corpus as corpora
from p2ptrain.tasks._data.tokens.corpus import BLOCK_BYTES_MAX
from p2ptrain.tasks.own_files import notify
from p2ptrain.trainer import swarm_files


@dataclass(frozen=True)
class Windows(ShardWindows):
    def _window(self, text: bytes, start: int, usual: int) -> Tensor:
        """Return the tokens from the word at `start` on. They usually take at most `usual` bytes."""
        start = max(start, text.find(b" ", start, start + corpora.BOUNDARY_BYTES))
        for length in (usual, 2 * usual, 16 * self.context, 400 * (self.context + 2)):
            piece = text[start : start + length]
            while len(piece) < length:  # the shard starts over
                again = text[: length - len(piece)]
                piece += again if piece.endswith(END) else END + again
            if len(tokens := self._tokens(piece)) > self.context + 1:  # the last may be half a word
                return torch.tensor(tokens[: self.context + 1])
        raise ManifestError("the swarm's tokeniser cannot encode its text")

    def _tokens(self, text: bytes) -> list[int]:
        readable = text.decode(errors="ignore").replace(corpora.END, self.end)  # only its ends can be invalid
        return list(self.tokenizer.encode_batch_fast([readable], add_special_tokens=False)[0].ids)


class HubText(HubRecords):
    def __init__(self, hub: HubSet, read: Callable[[str], bytes], field: str, chat: Chat | None) -> None:
        super().__init__(hub, read, Reader())
        self._field, self._chat = field, chat

    def _stored(self, records: Iterator[tuple[str, Any]]) -> Iterator[bytes]:
        return map(encoded, documents(records, self._field, self._chat))


def survey_hub(address: str, field: str, chat: Chat | None, chat_name: str) -> Survey:
    """Read a sample of a data set, or all of one that is small or cannot be read in parts.

    Raises:
        ConfigError, ManifestError: it is unavailable, or holds no usable text.
    """
    key = address, field, chat_name, swarm_files.current().folder
    if key not in _surveys:
        _surveys.clear()
        _surveys[key] = _survey_hub(address, field, chat, chat_name)
    return _surveys[key]


_surveys: dict[tuple[str, str, str, Path], Survey] = {}


def _survey_hub(address: str, field: str, chat: Chat | None, chat_name: str) -> Survey:
    splits = hub_files.data_files(address, (PARQUET, LINES, PLAIN))
    hub_files.check_one_set(address, splits["train"])
    if survey := sample_of(address, splits, partial(HubText, field=field, chat=chat), LastShardSampler):
        return survey
    if splits["validation"] or splits["test"]:
        notify("validation and test data are held out from the training files; the hub's own are left out")
    corpus = read_corpus(hub_files.download(address, splits["train"]), field, chat, chat_name, any_file=True)
    return Survey(corpus, corpus.size)


class LastShardSampler(Sampler):
    """Readers 1 and 2 hold out one whole shard, because their members cannot cut passages out of others."""

    def _opening(self, hub: HubSet, wanted: int) -> tuple[int, ...]:
        last = sum(one.shards for one in hub.files) - 1
        return tuple(last * at // wanted for at in range(wanted))

    def _hold_out(self, hub: HubSet, own: list[HubSet], read: dict[int, bytes], records: int) -> Division:
        last = sum(one.shards for one in hub.files) - 1
        texts = [self._text_of(one, {}).text(0) for one in own] or [self._text_of(hub, {}).text(last)]
        held = _held_records(texts) if records else _held_out(texts)
        return held, () if own else (last,), list(read.values())


def _held_out(texts: list[bytes]) -> tuple[bytes, ...]:
    """Return validation and test text, from one text for each or from one for both."""
    parts = []
    for side, text in enumerate((texts[0], texts[-1])):
        step = min(max(len(text) // (2 * HELD_BLOCKS), corpora.BLOCK_BYTES_MIN), BLOCK_BYTES_MAX)
        blocks = Blocks(io.BytesIO(text), len(text), step)
        parts.append(blocks.join(blocks.spread(max(2, min(2 * HELD_BLOCKS, blocks.count)))[side::2]))
    return tuple(parts)


def _held_records(texts: list[bytes]) -> tuple[bytes, ...]:
    """The same with whole records, of which none is in both."""
    parts: list[list[bytes]] = []
    for text in (texts[0], texts[-1]):
        taken = set(parts[0] if parts else ())
        left = [one for one in dict.fromkeys(text.split(END)) if one and one not in taken]
        parts.append(left[:: max(2 - len(parts), ceil(sum(map(len, left)) / EXCERPT_BYTES))])
    return tuple(END.join(one) + END for one in parts) if all(parts) else _held_out(texts)
