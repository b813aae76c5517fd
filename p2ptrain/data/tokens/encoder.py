"""Tokenises any stretch of a text as it would be tokenised within its whole document."""

import re

from tokenizers import Tokenizer

from p2ptrain.data.tokens.corpus import END

CUTS = tuple(map(re.compile, (rb"(?<=\0)|(?<=[^\s]) (?=[^\s])", rb"(?<=\n)[^\s]", rb"[^\x80-\xbf]")))
"""Where a text is best cut: at a document or a word, at a line, at any character."""


class TextEncoder:
    """`begin` has the tokens that the tokeniser puts before a text, such as BOS. `end` follows a document."""

    def __init__(self, tokenizer: Tokenizer, end: str) -> None:
        self.tokenizer = tokenizer
        probe = tokenizer.encode("a")
        self.begin: list[int] = probe.ids[: [*probe.special_tokens_mask, 0].index(0)]
        self.end: int = (tokenizer.encode(end, add_special_tokens=False).ids or [0])[-1]

    @staticmethod
    def safe_cut(text: bytes) -> int:
        return next((found.start() for cut in CUTS if (found := cut.search(text))), 0)

    def begun(self, tokens: list[int]) -> list[int]:
        return tokens if tokens[: len(self.begin)] == self.begin else self.begin + tokens

    def encode(self, before: str, text: str, after: str = "") -> list[int]:
        """Return the tokens that start in `text`, in which `END` follows each document.

        The text around it is tokenised too. Otherwise a word or special token could be cut in two, and some
        tokenisers would put a space in front.
        """
        before = before.rpartition(END)[2]
        after = after.partition(END)[0]
        parts = (before + text + after).split(END)
        tokens = list[int]()
        for at, found in enumerate(self.tokenizer.encode_batch(parts, add_special_tokens=False)):
            is_last = at == len(parts) - 1
            whole = found.ids
            low = 0 if at else len(before)
            high = len(parts[at]) - len(after) if is_last and after else None
            own = whole
            if low or high is not None:
                starts = zip(whole, found.offsets, strict=True)
                own = [one for one, (start, _) in starts if start >= low and (high is None or start < high)]
            tokens += self.begun(own) if own and not low else own
            if not is_last and whole[-1:] != [self.end]:
                tokens.append(self.end)
        return tokens
