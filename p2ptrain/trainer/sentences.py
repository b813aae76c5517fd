"""Recognises a language model's first whole sentence."""

import re
from collections.abc import Callable
from functools import lru_cache
from itertools import pairwise

from p2ptrain.protocol.errors import P2PTrainError

WORDS_MIN = 5
"""Shorter sentences turn up by chance (guess)."""

PAIRS_MIN = 0.75
"""Even unseen text by the same author has many new word pairs (measured on Shakespeare)."""

TEXT_CHARS_MAX = 2_000_000
"""The word pairs of this much text take some tens of megabytes."""

WORD = re.compile(r"\w+(?:'\w+)*")
SENTENCE = re.compile(r"(?:^|(?<=[.!?:])\s)\s*([^.!?:]+[.!?])(?=\s|$)")


def whole_sentence(output: str, training_text: Callable[[], str]) -> str:
    """Return the first sentence whose words, and most of whose word pairs, are in the training text.

    Real words alone would prove nothing, because a model with whole words as tokens writes them at once.

    Raises:
        P2PTrainError: there is no training text to compare with.
    """
    known, pairs = _words_and_pairs(training_text)
    if not known:
        raise P2PTrainError("this model does not learn to write from scratch")
    for match in SENTENCE.finditer(output):
        words = WORD.findall(match[1].lower())
        starts_well = match[1][0].isalpha() and not match[1][0].islower()
        is_fluent = sum(pair in pairs for pair in pairwise(words)) >= PAIRS_MIN * (len(words) - 1)
        if starts_well and is_fluent and len(set(words)) >= WORDS_MIN and known.issuperset(words):
            return " ".join(match[1].split())
    return ""


@lru_cache(maxsize=1)
def _words_and_pairs(training_text: Callable[[], str]) -> tuple[set[str], set[tuple[str, str]]]:
    words = WORD.findall(training_text()[:TEXT_CHARS_MAX].lower())
    return set(words), set(pairwise(words))
