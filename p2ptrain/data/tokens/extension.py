"""Extends a pretrained model's tokeniser by going on with its training: more merges, after its own.

The result is plain byte-pair encoding, so llama.cpp finds the same tokens. Every old token keeps its id, and
every new one is a sequence of old ones.
"""

import json
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any, NamedTuple

from tokenizers import Tokenizer, models, trainers

from p2ptrain.data.tokens.corpus import END, Corpus
from p2ptrain.data.tokens.new_tokenizer import TOKEN_BYTES_MAX

SAMPLE_BYTES = 8 * 10**6
MEASURED_BLOCKS = 32

USES_MIN = 20
"""A token that the sample has less often could hardly be learnt from it."""

RATIO_MAX = 0.75
"""The model must learn every new token, so they have to save a quarter (guess)."""

_FIRST_LETTER = 0x10000
"""The library's trainer merges letters, so each old token is spelt as one letter from here on."""


class Extension(NamedTuple):
    """`ratio` is its tokens over the old tokeniser's, on the texts that it was made for."""

    tokenizer: Tokenizer
    ratio: float


def for_texts(base: Tokenizer, texts: Sequence[Corpus], count_max: int) -> Extension | None:
    """Extend a tokeniser for those of the texts on which that pays; None if it pays on none."""
    samples = [[block.replace(END, "\n") for block in one.spread(SAMPLE_BYTES)] for one in texts]
    tried = [(sample, _for_sample(base, sample, count_max)) for sample in samples]
    paying = [(sample, found) for sample, found in tried if found.ratio <= RATIO_MAX]
    if len(paying) < 2:
        return paying[0][1] if paying else None
    return _for_sample(base, [block for sample, _ in paying for block in sample], count_max)


def _for_sample(base: Tokenizer, blocks: list[str], count_max: int) -> Extension:
    tokenizer = extended(base, blocks, count_max, USES_MIN)
    measured = blocks[:: 1 + len(blocks) // MEASURED_BLOCKS]
    after, before = (sum(map(len, one.encode_batch_fast(measured))) for one in (tokenizer, base))
    return Extension(tokenizer, after / max(1, before))


def is_extensible(tokenizer: Tokenizer) -> bool:
    """Return whether it encodes pairs of bytes, as GPT-2, SmolLM, Llama 3 and Qwen do."""
    model = tokenizer.model
    return (
        isinstance(model, models.BPE) and not model.byte_fallback and tokenizer.token_to_id("Ġ") is not None
    )


def first_free_id(tokenizer: Tokenizer) -> int:
    return int(max(tokenizer.get_vocab().values())) + 1


def extended(base: Tokenizer, texts: Sequence[str], count_max: int, uses_min: int) -> Tokenizer:
    """Add at most `count_max` tokens, each for a pair that occurs at least `uses_min` times in the texts."""
    stored: dict[str, Any] = json.loads(base.to_str())
    model = stored["model"]
    # The library numbers added tokens from the end of the vocabulary, unless they are in it.
    ids = model["vocab"] = base.get_vocab()
    first = free = first_free_id(base)
    for left, right in _merges(base, texts, count_max, uses_min):
        token = left + right
        is_new = token not in ids and len(token) <= TOKEN_BYTES_MAX and free - first < count_max
        if is_new and left in ids and right in ids:
            ids[token] = free
            free += 1
            model["merges"].append([left, right])
    return Tokenizer.from_str(json.dumps(stored))


def _merges(base: Tokenizer, texts: Sequence[str], count: int, uses_min: int) -> Iterator[list[str]]:
    """Yield pairs of tokens, the most frequent first."""
    words = [word for text in texts for word in _spelt_words(base, text)]
    letters = set("".join(words))
    learner = Tokenizer(models.BPE())
    trainer = trainers.BpeTrainer(
        vocab_size=len(letters) + count, min_frequency=uses_min, show_progress=False
    )
    learner.train_from_iterator(words, trainer)
    token_of = {ord(letter): base.id_to_token(ord(letter) - _FIRST_LETTER) for letter in letters}
    for pair in json.loads(learner.to_str())["model"]["merges"]:
        yield [side.translate(token_of) for side in pair]


def _spelt_words(base: Tokenizer, text: str) -> Iterator[str]:
    """Yield the words that take several tokens. A merge never crosses from one word to the next."""
    encoded = base.encode(text, add_special_tokens=False)
    for _, tokens in groupby(zip(encoded.word_ids, encoded.ids, strict=True), key=lambda one: one[0]):
        word = "".join(chr(_FIRST_LETTER + number) for _, number in tokens)
        if len(word) > 1:
            yield word


def pieces(tokenizer: Tokenizer, count: int) -> list[list[int]]:
    """Return the old tokens of which each of the last `count` consists."""
    ids = tokenizer.get_vocab()
    found: dict[str, list[int]] = {}
    for pair in json.loads(tokenizer.to_str())["model"]["merges"][-count:]:
        left, right = (found.get(side) or [ids[side]] for side in pair)
        found["".join(pair)] = left + right
    return list(found.values())


class NewTokens(NamedTuple):
    """The first one's id, and the old tokens of which each consists."""

    first: int
    pieces: list[list[int]]

    @property
    def ids(self) -> slice:
        return slice(self.first, self.first + len(self.pieces))
