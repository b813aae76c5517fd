"""Takes out of training text whatever the held-out text holds, however it is wrapped, cased or punctuated.

The held-out text is known by all its *shingles*, which are 24 letters in a row, and by its short lines. The
training text is probed at every few letters. Hits that follow each other in both texts are one copy, even
across small edits. A copy goes if it has eight words or is a whole line. Common phrases stay.
"""

import zlib
from collections.abc import Collection
from itertools import combinations
from typing import Any

import numpy as np

from p2ptrain.data.records.kinds import END
from p2ptrain.data.sources.splits import MIX
from p2ptrain.data.tokens import repeats
from p2ptrain.data.tokens.letters import WORD, Letters
from p2ptrain.protocol.limits import MIB

LETTERS = 3 * WORD
COPY_WORDS, COPY_LETTERS = 8, 2 * LETTERS
"""A copy has so many words or so many letters. Some scripts have no spaces."""

COMMON_MIN = 3
"""A shingle that the held-out text has in so many different sentences is of a common phrase."""

GAP_LETTERS, SHIFT_LETTERS = 96, 32
"""Edits within a copy may hide so many letters from the probes, and add or remove so many."""

EDITED_LETTERS = 2 * COPY_LETTERS
"""A copy whose edits leave no eight words in a row has so many letters between them."""

EDGE_LETTERS = 8
"""A copy that ends so near the end of a line ends there."""

EDGE_BYTES = 24

PROBED_BYTES = 16 * MIB
"""A longer text is probed at fewer letters, down to every eighth. That finds every copy of 31 letters."""

SCREENED_BYTES = WORD * PROBED_BYTES
"""A longer text is first probed as it stands, which is several times quicker. Only the blocks near a hit are
reduced to letters. A copy is then found if it is a whole line, or has 55 bytes with the same punctuation."""

BLOCK_BYTES, NEAR_BLOCKS, SCREEN_STRIDE = 64, 3, 2 * WORD

_KEPT = np.uint64(2**64 - 2**25)
"""The bits of a shingle's hash. The others can number the letters of 32 MiB."""

_PLAIN = np.uint64(0xD5D5_D5D5_D5D5_D5D5)
"""Without the other bits, a line break is a space, and a capital is a small letter."""

_BITS = np.array([sum(1 << at for at in one) for one in combinations(range(16), 4)][::7][:256], np.uint16)
"""A hash sets one of these in a filter."""

_BYTES = np.uint64(1) << np.arange(0, 64, 8, dtype=np.uint64)


class Sieve:
    """For `phrases`, see `Repeats`. `size` is that of all the training text.

    Attributes:
        cut_bytes: how much it has taken out so far.
    """

    def __init__(self, held: bytes, phrases: Collection[int], size: int = 0) -> None:
        lines = zip(held.replace(END, b"\n").split(b"\n"), repeats.lines_of(held), strict=True)
        held = b"\n".join(line for line, key in lines if zlib.crc32(key) not in phrases)
        self._held = Letters(held)
        self.cut_bytes = 0
        self._stride = min(1 + size // PROBED_BYTES, WORD)
        self._lines = _Table(np.unique(_short_lines(self._held)[1]))
        hashes = _shingles(self._held, 1)
        order, firsts = _grouped(hashes)
        counts = np.add.reduceat(_is_original(hashes)[order], firsts, dtype=np.int32)
        is_common = np.zeros(len(order), np.bool_)
        is_common[order] = (counts >= COMMON_MIN).repeat(np.diff(firsts, append=len(order)))
        # A shingle that is mostly of such a phrase would be hit by chance.
        self._places = order[firsts][~_widened(is_common, LETTERS // 2, LETTERS // 2)[order[firsts]]]
        self._shingles = _Table(hashes[self._places])
        del hashes, order, firsts, counts, is_common
        self._screen = _Table(np.sort(_stretches(_padded(held), 1)[1])) if size > SCREENED_BYTES else None

    def sifted(self, text: bytes) -> bytes:
        """Return a text without its copies. Where more than whole lines go, the document ends."""
        kept, at, whole = list[bytes | memoryview](), 0, memoryview(text)
        for start, stop in self._screened(text).tolist():
            are_lines = text[start - 1] in b"\n\0" and text[stop - 1] in b"\n\0"
            goes_on = are_lines and text.find(END, start, stop) < 0
            kept += whole[at:start], b"" if goes_on or text[start - 1 : start] in END else END
            at = stop
            self.cut_bytes += stop - start
        return b"".join([*kept, whole[at:]])

    def counted(self, text: bytes) -> bytes:
        """Return a text as it is, and only add its copies to `cut_bytes`."""
        self.sifted(text)
        return text

    def _screened(self, text: bytes) -> Any:
        """Like `_copies`."""
        if self._screen is None:
            return self._copies(text)
        places, hashes = _stretches(raw := _padded(text), SCREEN_STRIDE)
        blocks, is_near = raw.view(f"V{BLOCK_BYTES}"), np.zeros(len(raw) // BLOCK_BYTES, np.bool_)
        hits = places[self._screen.find(hashes)[0]] // BLOCK_BYTES
        is_near.put(hits[:, None] + np.arange(-NEAR_BLOCKS, NEAR_BLOCKS + 1), True, "clip")
        near = np.flatnonzero(is_near)
        copies = self._copies(blocks[near].tobytes())
        # A copy stays within the run of blocks that has its middle.
        skipped = near - np.arange(len(near))
        own = skipped[copies.sum(1) // (2 * BLOCK_BYTES)]
        bounds = (BLOCK_BYTES * skipped.searchsorted(own, side)[:, None] for side in ("left", "right"))
        copies = (copies.clip(*bounds) + BLOCK_BYTES * own[:, None]).clip(0, len(text))
        while (is_inside := raw[copies] & 0xC0 == 0x80).any():  # of a character
            copies += is_inside
        return copies

    def _copies(self, text: bytes) -> Any:
        """Return the byte at which each starts and stops, in order and apart from each other."""
        letters = Letters(text)
        firsts, lasts, goes_on = self._runs(letters)
        starts, stops = letters.marks.place(firsts), letters.marks.place(lasts - 1) + 1
        is_enough = (letters.whole_words(starts, stops) >= COPY_WORDS) | (lasts - firsts >= COPY_LETTERS)
        heads, tails = np.flatnonzero(~goes_on), np.flatnonzero(~np.roll(goes_on, -1))
        is_copy = np.logical_or.reduceat(is_enough, heads) | (
            np.add.reduceat(lasts - firsts, heads) >= EDITED_LETTERS
        )
        starts = _at_edges(letters, firsts[heads[is_copy]], starts[heads[is_copy]], -1)
        stops = _at_edges(letters, lasts[tails[is_copy]], stops[tails[is_copy]], 1)
        numbers, hashes = _short_lines(letters)
        numbers = numbers[self._lines.find(hashes)[0]]
        starts, stops = (
            np.append(starts, letters.lines[numbers]),
            np.append(stops, letters.lines[numbers + 1]),
        )
        order = starts.argsort()
        starts, stops = starts[order], np.maximum.accumulate(stops[order])
        is_apart = letters.marks.before(starts[1:]) > letters.marks.before(stops[:-1])
        starts, stops = (
            np.append(starts[:1], starts[1:][is_apart]),
            np.append(stops[:-1][is_apart], stops[-1:]),
        )
        return np.column_stack([starts, stops])

    def _runs(self, letters: Letters) -> tuple[Any, Any, Any]:
        """Return the letters at which each run of hits starts and stops, and whether it follows an edit."""
        probes, numbers = self._shingles.find(_shingles(letters, self._stride))
        here, there = probes * self._stride, self._places[numbers]
        steps = np.diff(here, prepend=-2 * GAP_LETTERS)
        goes_on = (steps <= GAP_LETTERS) & (np.abs(np.diff(there, prepend=0) - steps) <= SHIFT_LETTERS)
        first = steps > self._stride
        last = np.roll(first, -1)
        # The probes have skipped some letters, so those on either side are compared.
        before = letters.words(here[first] - WORD) ^ self._held.words(there[first] - WORD)
        after = letters.words(here[last] + LETTERS) ^ self._held.words(there[last] + LETTERS)
        starts = here[first] - WORD + _BYTES.searchsorted(before, "right")
        stops = here[last] + LETTERS + WORD - _BYTES.searchsorted(after.byteswap(), "right")
        return starts.clip(0), stops.clip(0, letters.count), goes_on[first]


class _Table:
    """Sorted hashes. A Bloom filter spares most searches, each of which would wait for memory many times."""

    def __init__(self, hashes: Any) -> None:
        self._hashes = hashes
        self._shift = np.uint64(64 - (len(hashes) + 1).bit_length())
        self._filter = np.zeros(1 << 64 - int(self._shift), np.uint16)
        np.bitwise_or.at(self._filter, self._slots(hashes), self._bits(hashes))

    def _slots(self, hashes: Any) -> Any:
        return (hashes >> self._shift).view(np.int64)

    def _bits(self, hashes: Any) -> Any:
        return _BITS.take((hashes >> np.uint64(25)).astype(np.uint8))

    def find(self, hashes: Any) -> tuple[Any, Any]:
        """Return the indices of those that it has, and their numbers in it."""
        bits = self._bits(hashes)
        some = np.flatnonzero(self._filter.take(self._slots(hashes)) & bits == bits)
        numbers = self._hashes.searchsorted(hashes[some]).clip(0, len(self._hashes) - 1)
        is_there = self._hashes[numbers] == hashes[some]
        return some[is_there], numbers[is_there]


def _stirred(hashes: Any, words: Any) -> Any:
    hashes ^= hashes >> np.uint64(32)
    hashes += words
    hashes *= MIX
    return hashes


def _shingles(letters: Letters, stride: int) -> Any:
    count = len(range(0, letters.count - LETTERS + 1, stride))
    hashes = letters.spaced_words(0, count, stride) * MIX
    for first in range(WORD, LETTERS, WORD):
        _stirred(hashes, letters.spaced_words(first, count, stride))
    return hashes & _KEPT


def _stretches(raw: Any, stride: int) -> tuple[Any, Any]:
    """Return the places and hashes of stretches of 40 bytes, and of the lines that are too short for them."""
    words: Any = np.ndarray(len(raw) - WORD + 1, "<u8", raw, strides=(1,))
    halves = (words[:-WORD:stride] & _PLAIN) * MIX + (words[WORD::stride] & _PLAIN)
    halves ^= halves >> np.uint64(32)
    lasts = words[4 * WORD :: stride]
    hashes = halves[: len(lasts)] * MIX + halves[SCREEN_STRIDE // stride :][: len(lasts)]
    _stirred(hashes, lasts & _PLAIN)
    stops = np.flatnonzero(raw <= ord("\n"))
    sizes = np.diff(stops, prepend=-1) - 1
    is_short = (sizes >= repeats.LETTERS_MIN) & (sizes < 5 * WORD + SCREEN_STRIDE)
    starts, lasts = (stops - sizes)[is_short], stops[is_short] - WORD
    lines = sizes[is_short].astype(np.uint64)
    for places in (starts, (starts + lasts) >> 1, lasts):
        _stirred(lines, words[places] & _PLAIN)
    places = np.append(np.arange(0, stride * len(hashes), stride), starts)
    return places, np.append(hashes, lines)


def _padded(text: bytes) -> Any:
    return np.frombuffer(text + bytes(BLOCK_BYTES - len(text) % BLOCK_BYTES), np.uint8)


def _short_lines(letters: Letters) -> tuple[Any, Any]:
    """Return the numbers and hashes of the lines that may be too short for a copy. Code is indented."""
    sizes = np.diff(letters.firsts)
    numbers = np.flatnonzero((sizes >= repeats.LETTERS_MIN) & (sizes < COPY_LETTERS))
    numbers = numbers[letters.raw[letters.lines[numbers]] > ord(" ")]
    firsts, lasts = letters.firsts[numbers], letters.firsts[numbers + 1] - WORD
    hashes = (lasts - firsts).astype(np.uint64) * MIX
    for offset in range(0, COPY_LETTERS, WORD):
        _stirred(hashes, letters.words(np.minimum(firsts + offset, lasts)))
    return numbers, hashes


def _grouped(hashes: Any) -> tuple[Any, Any]:
    """Return the order that sorts them by their `_KEPT` bits, and where in it each distinct one begins.

    Their places take the other bits, since `sort` is several times quicker than `argsort`.
    """
    ordered = hashes & _KEPT
    ordered |= np.arange(len(hashes), dtype=np.uint32)
    ordered.sort()
    order = (ordered & ~_KEPT).astype(np.int32)
    ordered &= _KEPT
    return order, np.flatnonzero(np.append(len(order) > 0, ordered[1:] != ordered[:-1]))


def _is_original(hashes: Any) -> Any:
    """Mark the shingles that are in no repeat of an earlier sentence. Such a repeat makes nothing common."""
    order, firsts = _grouped(hashes[:-LETTERS] * MIX + hashes[LETTERS:])
    is_repeat = np.arange(len(hashes)) < len(order)
    is_repeat[order[firsts]] = False
    return ~_widened(is_repeat, 0, LETTERS)


def _widened(is_marked: Any, before: int, after: int) -> Any:
    """Also mark so many places before and after each mark."""
    wide = np.zeros(before + len(is_marked) + after, np.bool_)
    for offset in range(before + 1 + after):
        wide[offset : offset + len(is_marked)] |= is_marked
    return wide[before : before + len(is_marked)]


def _at_edges(letters: Letters, numbers: Any, places: Any, outwards: int) -> Any:
    """Move the ends of copies to those of lines if they are near, or else of words, or else of characters.

    `numbers` are the same `places`, counted in letters. `outwards` is -1 for starts, and 1 for stops.
    """
    raw, firsts = letters.raw, letters.firsts
    around = (places[:, None] + outwards * np.arange(EDGE_BYTES)).clip(0, len(raw))
    signs = np.where(around < len(raw), raw.take(around, mode="clip"), 0)
    fitness = 2 * (signs <= ord(" ")) + (signs & 0xC0 != 0x80)
    places = around[np.arange(len(places)), fitness.argmax(1)]
    later = firsts.searchsorted(numbers).clip(1)
    nearest = firsts[later - (numbers - firsts[later - 1] < firsts[later] - numbers)]
    lines = firsts.searchsorted(nearest, "right") - 1  # so empty lines stay with the text before them
    return np.where(np.abs(nearest - numbers) < EDGE_LETTERS, letters.lines[lines], places)
