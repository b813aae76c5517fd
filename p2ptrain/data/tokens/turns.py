"""Recognises copies among conversations by their *turns*: an answer with the question before it.

Only the letters count, so a copy may have another system prompt, format or case, or be the start of a longer
conversation. An answer to another question is no copy, and neither is a template with other values: both are
what a user wants learnt.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from p2ptrain.data.records.kinds import Completion, Record
from p2ptrain.data.sources.splits import LEFT_OUT, TRAIN, are_among, key_of
from p2ptrain.data.tokens.letters import folded
from p2ptrain.data.tokens.repeats import PHRASE_LETTERS_MAX
from p2ptrain.data.tokens.sieve import COMMON_MIN

COPIES_MIN = 8
"""A turn may always be in so many examples without being a common phrase, such as a greeting."""

NEVER_DRAWN = 1 << 62
"""A lot that is far from those of both held-out splits."""


def keys_of(record: Record) -> list[int]:
    """Return a key for each turn that is longer than a phrase. A document is one turn."""
    letters = (folded(text.encode(errors="ignore")).translate(None, b"\0") for text in _texts(record))
    return list(dict.fromkeys(key_of(one) for one in letters if len(one) > PHRASE_LETTERS_MAX))


def _texts(record: Record) -> Iterator[str]:
    if isinstance(record, str | Completion):
        yield record if isinstance(record, str) else record.prompt + record.completion
        return
    asked = ""
    for message in record.messages:
        if message.get("role") != "system":
            asked += f"{message.get('content') or ''}{message.get('tool_calls') or ''}"
        if message.get("role") == "assistant":
            yield asked
            asked = ""


def in_sample(records: Iterable[list[int]]) -> frozenset[int]:
    """Take the keys of a few records from a large set, and return them without its common phrases."""
    counts = Counter(key for keys in records for key in keys)
    return frozenset(key for key, count in counts.items() if count < COMMON_MIN)


class Turns:
    """Those of all examples. `pairs` has rows of an example's number and a key, in their order.

    keys: of the examples themselves. share: what each held-out split takes of them.
    """

    def __init__(self, pairs: Any, keys: Any, share: float) -> None:
        self._most = max(COPIES_MIN, share * len(keys) / 2)
        self._examples, self._turns = pairs[self._are_rare(pairs[:, 1])].T
        self._keys = keys

    def _are_rare(self, keys: Any) -> Any:
        _, group, counts = np.unique(keys, return_inverse=True, return_counts=True)
        return counts[group] <= self._most

    def lots(self) -> Any:
        """Return each example's lot. A conversation has that of its start, here and at any friend's."""
        lots = np.where(self._are_rare(self._keys), self._keys, NEVER_DRAWN)
        examples, firsts = np.unique(self._examples, return_index=True)
        lots[examples] = self._turns[firsts]
        return lots

    def copies(self, found: Any) -> Any:
        """Return the training examples that have a turn of a held-out one. `found` has each one's split."""
        splits = found[self._examples]
        held = np.sort(self._turns[(splits != TRAIN) & (splits != LEFT_OUT)])
        return np.unique(self._examples[(splits == TRAIN) & are_among(self._turns, held)])
