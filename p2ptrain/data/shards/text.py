"""Cuts a founder's corpus into shards, and opens shards of text as windows of tokens."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import BinaryIO, NamedTuple

import torch
from msgspec.structs import replace
from torch import Tensor

from p2ptrain.data.loaders.download import StderrProgress
from p2ptrain.data.shards.dealing import Rows, shard_count
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.index import EXAMPLES_MAX, Blob, HubSet, ShardIndex
from p2ptrain.data.tokens import corpus as corpora
from p2ptrain.data.tokens.corpus import BLOCK_BYTES_MIN, Corpus
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.data.tokens.sieve import Sieve
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.limits import MIB

END = corpora.END.encode()

HELD_BLOCKS = 64
"""Validation and test data each come from this many places."""

EXCERPT_BYTES = 640_000

RUN_EXAMPLES = 4
"""A text is dealt into shards in runs of this many examples. With shorter runs, more examples straddle two.
With longer ones, a shard covers few topics: runs of 46 cost 0.11 nats on a dictionary (measured)."""

MIX_MAX = 4
MIX_BYTES = 12 * 10**6
MIX_SHARE = 1 / 16
"""A shard on the hub is one stretch of a file, so several are shuffled together: at most this many, of this
size in all, and of this share of the data, so that a new member still starts soon."""

MEASURED_BYTES = 400_000
"""This much text is tokenised to learn how long a token is."""

GOLDEN = 0.6180339887498949
"""Multiples of this spread evenly between 0 and 1."""


@dataclass(frozen=True)
class DocumentWindows:
    """Opens text as examples: int64 of shape (context + 1,). Each begins as the model's texts do.

    The examples start at evenly spaced bytes, which shift with each epoch. Each is tokenised when it is used,
    so opening a shard takes no time.
    """

    encoder: TextEncoder
    context: int

    def __call__(self, text: bytes, count: int) -> Rows:
        if not text or not count:
            raise ManifestError("a shard holds no text")
        stride = len(text) / count
        usual = round(min(1.25 * stride, 5 * self.context)) + corpora.BOUNDARY_BYTES
        return lambda row, epoch: self._window(text, int((row + epoch * GOLDEN % 1) * stride), usual)

    def bytes_per_example(self, sample: Corpus) -> float:
        blocks = [sample.block(at) for at in range(0, len(sample), 1 + sample.size // MEASURED_BYTES)]
        tokens = sum(len(self.encoder.encode("", block)) for block in blocks)
        return self.context * sum(len(block.encode()) for block in blocks) / max(1, tokens)

    def _window(self, text: bytes, start: int, usual: int) -> Tensor:
        """Return the tokens from the word at `start` on. They usually take at most `usual` bytes."""
        start += TextEncoder.safe_cut(text[start : start + corpora.BOUNDARY_BYTES])
        tokens: list[int] = []
        for _ in range(400 + self.context):
            start = start if start < len(text) else 0  # the shard starts over
            stop = (
                start
                + usual
                + TextEncoder.safe_cut(text[start + usual : start + usual + corpora.BOUNDARY_BYTES])
            )
            piece = text[start:stop]
            if stop >= len(text) and not text.endswith(END):
                piece += END
            parts = (
                text[max(0, start - corpora.BOUNDARY_BYTES) : start],
                piece,
                text[stop : stop + corpora.BOUNDARY_BYTES],
            )
            tokens += self.encoder.encode(*(one.decode(errors="ignore") for one in parts))
            if len(tokens) > self.context:
                return torch.tensor(self.encoder.begun(tokens)[: self.context + 1])
            start = stop
        raise ManifestError("the swarm's tokeniser cannot encode its text")


@dataclass(frozen=True)
class Survey:
    """What a founder learns about a text before choosing a model.

    sample: all the text, or some shards of a hub data set.
    text_bytes: the size of all the text, without its repeats; an estimate for a hub data set.
    hub, hub_bytes: the data set, if members read it from the hub, and the size of its text with the repeats.
    held_out: the validation and test text of data that is shared.
    form, records: see `Contents.form`, and about how many records have that form.
    parts: the sources, if there are several.
    """

    sample: Corpus
    text_bytes: int
    hub: HubSet | None = None
    held_out: tuple[bytes, ...] = ()
    form: str = ""
    records: int = 0
    parts: tuple[Part, ...] = ()
    hub_bytes: int = 0

    @property
    def sources(self) -> tuple[Part, ...]:
        return self.parts or (Part("", 1.0, self),)


class Part(NamedTuple):
    """One source of a mix, and its share of the tokens."""

    name: str
    share: float
    survey: Survey


def excerpt(corpus: Corpus) -> bytes:
    """Return enough of a held-out text, from all over it. Every member downloads that before it starts."""
    with corpus.file.open("rb") as stream:
        blocks = Blocks(stream, corpus.size, EXCERPT_BYTES // HELD_BLOCKS)
        return blocks.join(blocks.spread(min(HELD_BLOCKS, blocks.count)))


def hub_index(survey: Survey, examples: float, validation: Blob, test: Blob) -> ShardIndex:
    """Spread the estimated number of examples over the shards of a data set on the hub."""
    assert survey.hub is not None
    stored_bytes = sum(one.size_bytes for one in survey.hub.files)
    per_byte = examples / stored_bytes
    counted = (
        replace(one, examples=min(max(1, round(per_byte * one.size_bytes / one.shards)), EXAMPLES_MAX))
        for one in survey.hub.files
    )
    count = sum(one.shards for one in survey.hub.files)
    mix = max(1, int(min(MIX_MAX, MIX_BYTES * count / stored_bytes, MIX_SHARE * count)))
    return ShardIndex(validation, test, hub=replace(survey.hub, files=tuple(counted)), mix=mix)


def build_index(
    survey: Survey, windows: DocumentWindows, held_examples: tuple[int, int], sieve: Sieve | None = None
) -> ShardIndex:
    """Store the shards that members will fetch. `held_examples` limits the validation and test examples."""
    example_bytes = windows.bytes_per_example(survey.sample)

    def pack(text: bytes, limit: int = EXAMPLES_MAX) -> Blob:
        return supply.pack(text, min(max(2, round(len(text) / example_bytes)), limit))

    if survey.hub is not None:
        return hub_index(
            survey, survey.hub_bytes / example_bytes, *map(pack, survey.held_out, held_examples, strict=True)
        )
    corpus = survey.sample
    with corpus.file.open("rb") as stream, StderrProgress("cutting the text", corpus.size) as progress:
        run_bytes = round(RUN_EXAMPLES * example_bytes)
        step = min(corpus.size // (2 * shard_count(corpus.size)), run_bytes)
        blocks = Blocks(stream, corpus.size, max(BLOCK_BYTES_MIN, step))
        validation, test = map(pack, survey.held_out, held_examples, strict=True)
        count = shard_count(corpus.size)
        shards = list[Blob]()
        for shard in range(count):
            text = blocks.join(blocks.dealt(shard, count, run_bytes))
            shards.append(pack(sieve.sifted(text) or END if sieve else text))
            if corpus.size > 50 * MIB:
                progress.at(corpus.size * len(shards) // count)
    return ShardIndex(validation, test, tuple(shards))


class Blocks:
    """A text in blocks of about `step` bytes, which end with a document if they can, or else with a line."""

    def __init__(self, stream: BinaryIO, size: int, step: int) -> None:
        self._stream = stream
        self._size = size
        self._step = step
        self.count = max(1, size // step)

    def spread(self, count: int) -> list[int]:
        return [(2 * at + 1) * self.count // (2 * count) for at in range(count)]

    def dealt(self, shard: int, shards: int, run_bytes: int) -> Iterator[int]:
        """Yield runs of blocks from all over the text, so that each shard is a fair sample of it."""
        run = max(1, min(run_bytes // self._step, self.count // shards))
        for first in range(shard * run, self.count, shards * run):
            yield from range(first, min(first + run, self.count))

    def join(self, numbers: Iterable[int]) -> bytes:
        """Return these blocks. Where one is left out, the document ends, unless a paragraph does."""
        text = bytearray()
        following = -1
        for number in numbers:
            if text and number != following and not text.endswith((END, b"\n\n")):
                text += END
            start = self._start(number)
            stop = self._start(number + 1)
            self._stream.seek(start)
            text += self._stream.read(stop - start)
            following = number + 1
        return bytes(text)

    def _start(self, number: int) -> int:
        if not 0 < number < self.count:
            return self._size if number else 0
        self._stream.seek(number * self._step)
        ahead = self._stream.read(self._step - 1)
        ends = (ahead.find(mark) + len(mark) for mark in (END, b"\n\n", b"\n", b" ") if mark in ahead)
        characters = (at for at, byte in enumerate(ahead) if byte & 0xC0 != 0x80)
        return number * self._step + (next(ends, None) or next(characters, 0))
