"""Reduces a text to its letters and digits, which editions of it share, and finds the way back to its bytes.

Everything works on whole arrays, since a corpus may have gigabytes.
"""

from typing import Any

import numpy as np

_ASCII = bytes(ord(chr(at).lower()) * chr(at).isalnum() for at in range(128))
_FOLDED = _ASCII + bytes(at & ~0x20 for at in range(0x80, 0xC0)) + bytes(64)
"""Beyond ASCII, a character loses its first byte, and the bit of its case in Latin-1, Greek and Cyrillic."""

WORD = 8
"""So many letters are read as one number."""

_ONE = np.uint64(1)


def folded(text: bytes, kept: bytes = b"") -> bytes:
    """Return a text of the same length, with zeros for all but its letters and the `kept` signs of ASCII."""
    result = text.translate(
        bytes(at if at in kept else one for at, one in enumerate(_FOLDED)) if kept else _FOLDED
    )
    if text.isascii():
        return result
    raw = np.frombuffer(bytes(2) + text, np.uint8)
    before, second = raw[1:-1], raw[:-2]
    is_sign = (before == 0xC2) | (second == 0xE2)  # « and “, dashes, unbreakable spaces
    is_sign |= ((second == 0xE3) & (before == 0x80)) | ((second == 0xEF) & (before == 0xBC))  # 。 and ，
    is_script = before - np.uint8(0xE0) < 3  # in Hindi or Thai, a letter's second byte tells nothing
    return (np.frombuffer(result, np.uint8) * ~(is_sign | is_script)).tobytes()


class Marks:
    """Some places in a text. It counts and finds them without a list of them all."""

    def __init__(self, is_marked: Any) -> None:
        bits = np.packbits(is_marked, bitorder="little").tobytes()
        self._bits = np.frombuffer(bits + bytes(8 - len(bits) % 8), "<u8")
        counts = np.bitwise_count(self._bits)
        self._sums = counts.cumsum(dtype=np.int64) - counts

    def before(self, places: Any) -> Any:
        """Return how many marks are before each place."""
        lower = (_ONE << (places & 63).astype(np.uint64)) - _ONE
        return self._sums[places >> 6] + np.bitwise_count(self._bits[places >> 6] & lower)

    def place(self, numbers: Any) -> Any:
        """Return where the marks with these numbers are."""
        places = (self._sums.searchsorted(numbers, "right") - 1) << 6
        for step in (32, 16, 8, 4, 2, 1):
            places += step * (self.before(places + step) <= numbers)
        return places


class Letters:
    """A text's `count` letters.

    Attributes:
        marks: where they are in the text.
        lines, firsts: the byte and the letter at which each line begins, and those at which the text ends.
    """

    def __init__(self, text: bytes) -> None:
        self.raw = np.frombuffer(text, np.uint8)
        spaced = folded(text)
        self.marks = Marks(np.frombuffer(spaced, np.uint8) != 0)
        letters = spaced.translate(None, b"\0")
        self.count = len(letters)
        padded = b"".join((bytes(WORD), letters, bytes(WORD)))
        self._words: Any = np.ndarray(self.count + WORD + 1, "<u8", padded, strides=(1,))
        breaks = np.flatnonzero((self.raw == ord("\n")) | (self.raw == 0))
        self.lines = np.concatenate([[0], breaks + 1, [len(text)]])
        self.firsts = self.marks.before(self.lines)

    def whole_words(self, starts: Any, stops: Any) -> Any:
        """Count the words between bytes at which a letter starts and one stops."""
        is_blank = self.raw <= ord(" ")
        gaps = Marks(is_blank[1:] & ~is_blank[:-1])
        begun = self.marks.before(starts) - self.marks.before((starts - 1).clip(0))
        unended = self.marks.before((stops + 1).clip(0, len(self.raw))) - self.marks.before(stops)
        return gaps.before(stops - 1) - gaps.before(starts) + 1 - begun - unended

    def words(self, starts: Any) -> Any:
        """Return the `WORD` letters from each start on, as uint64. Beyond either end there are zeros."""
        return self._words[starts + WORD]

    def spaced_words(self, first: int, count: int, stride: int) -> Any:
        """The same, more quickly, for evenly spaced starts."""
        return self._words[first + WORD :: stride][:count]
