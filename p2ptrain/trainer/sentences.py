"""Recognises a whole sentence in a language model's output, by comparing it with the training text."""

import re
from collections.abc import Callable
from functools import lru_cache
from itertools import pairwise

from p2ptrain.protocol.errors import P2PTrainError

WORDS_MIN = 5
"""Shorter sentences turn up by chance (guess)."""

TEXT_CHARS_MAX = 2_000_000
"""The word pairs of this much text take some tens of megabytes."""

WORD = re.compile(r"\w+(?:'\w+)*")
SENTENCE = re.compile(r"(?:^|(?<=[.!?:])\s)\s*([^.!?:]+[.!?])(?=\s|$)")


def whole_sentence(output: str, training_text: Callable[[], str]) -> str:
    """Return the first sentence whose neighbouring words are all neighbours in the training text too.

    Real words alone would prove nothing, because a model with whole words as tokens writes them at once.

    Raises:
        P2PTrainError: there is no training text to compare with.
    """
    known = _word_pairs(training_text)
    if not known:
        raise P2PTrainError("this model does not learn to write from scratch")
    for match in SENTENCE.finditer(output):
        words = WORD.findall(match[1].lower())
        starts_well = match[1][0].isalpha() and not match[1][0].islower()
        if starts_well and len(set(words)) >= WORDS_MIN and known.issuperset(pairwise(words)):
            return " ".join(match[1].split())
    return ""


@lru_cache(maxsize=1)
def _word_pairs(training_text: Callable[[], str]) -> frozenset[tuple[str, str]]:
    return frozenset(pairwise(WORD.findall(training_text()[:TEXT_CHARS_MAX].lower())))
