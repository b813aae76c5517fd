"""Draws validation and test text from shards all over a hub data set, and cuts it out of those shards."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from io import BytesIO
from itertools import groupby

from p2ptrain.data.records.kinds import END, TYPED, BadRecordError, from_bytes
from p2ptrain.data.shards.text import EXCERPT_BYTES
from p2ptrain.data.tokens import repeats, turns
from p2ptrain.data.tokens.drawing import HELD_SHARE, passages
from p2ptrain.data.tokens.sieve import Sieve
from p2ptrain.protocol.limits import KIB

PASSAGE_BYTES = 4 * KIB
"""Long documents give only passages, or one book would be all the held-out text."""


def draw(texts: list[bytes], share: float = HELD_SHARE) -> tuple[bytes, ...]:
    """Return validation and test text, each at most `share` of the whole. Nothing is in both."""
    units = list(
        dict.fromkeys(unit for text in texts for record in text.split(END) for unit in _units(record))
    )
    share = min(share, EXCERPT_BYTES / sum(map(len, units)))
    count = 2 * max(1, int(share * len(units)))
    drawn = [units[(2 * at + 1) * len(units) // (2 * count)] for at in range(count)]
    return END.join(drawn[::2]) + END, END.join(drawn[1::2]) + END


def sieve(held: Sequence[bytes]) -> Sieve:
    """Return what finds copies of the documents in some held-out texts."""
    text = END.join(one for text in held for one in text.split(END) if not one.startswith(TYPED))
    return Sieve(text, repeats.in_sample([text], len(text)).phrases)


def held_turns(held: Sequence[bytes]) -> frozenset[int]:
    """Return what finds copies of the conversations in some held-out texts."""
    return turns.in_sample(_turns(one) for text in held for one in text.split(END) if one.startswith(TYPED))


def without(text: bytes, held: Collection[bytes], copies: Sieve, keys: frozenset[int] = frozenset()) -> bytes:
    """Return a shard without the held-out records and passages, and without their copies.

    `copies` finds those of documents, and `keys` are the `held_turns`.
    """
    records = (b"".join(END if one in held else one for one in _units(record)) for record in text.split(END))
    parts = (part + END for record in records for part in record.split(END) if part)
    parts = (part for part in parts if not part.startswith(TYPED) or keys.isdisjoint(_turns(part)))
    runs = groupby(parts, lambda part: part.startswith(TYPED))
    return b"".join(b"".join(run) if is_typed else copies.sifted(b"".join(run)) for is_typed, run in runs)


def _turns(stored: bytes) -> list[int]:
    with suppress(BadRecordError):  # it is skipped when it is used
        return turns.keys_of(from_bytes(stored))
    return []


def _units(record: bytes) -> Iterator[bytes]:
    if record.startswith(TYPED) or 0 < len(record) <= 4 * PASSAGE_BYTES:
        yield record
    elif record:
        yield from passages(BytesIO(record), len(record), PASSAGE_BYTES)
