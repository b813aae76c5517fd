"""Describes a `tokenizer.json` to llama.cpp, which has its own tokenisers and must be told which to use."""

import json
import re
from pathlib import Path
from typing import Any

from gguf import TokenType

from p2ptrain.data.base_config import tokenizer_settings
from p2ptrain.data.tokens.corpus import read_tokenizer
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.models.gguf.architectures import unsupported

SPLITTERS = {
    "gpt-2": "I|'|M| aB|(|x| 1234|.|\n|क|ि|त| a日",
    "smollm": "I|'|M| aB|(|x| |1|2|3|4|.|\n|क|ि|त| a日",
    "llama-bpe": "I|'M| aB|(x| |123|4|.\n|क|ित| a日",
    "qwen2": "I|'M| aB|(x| |1|2|3|4|.\n|क|ित| a日",
    "qwen35": "I|'M| aB|(x| |1|2|3|4|.\n|कित| a日",
    "tekken": "I|'M| a|B|(x| |1|2|3|4|.\n|कित| a日",
    "gpt-4o": "I'M| a|B|(x| |123|4|.\n|कित| a日",
}
"""llama.cpp's ways to split text into words, each known by what it does to this one."""


class Vocabulary:
    """`stops` has the ids at which the model stops. Raises ConfigError if llama.cpp lacks the tokeniser."""

    def __init__(self, folder: Path, stops: list[int]) -> None:
        self.settings = tokenizer_settings(folder)
        self._tokenizer: Any = read_tokenizer(folder / "tokenizer.json")
        self._encoder = TextEncoder(self._tokenizer, self.settings["eos_token"])
        self._stops = [
            one for one in dict.fromkeys([self._encoder.end, *stops]) if self._tokenizer.id_to_token(one)
        ]
        self.stops = [str(self._tokenizer.id_to_token(one)) for one in self._stops]
        self.begin = "".join(str(self._tokenizer.id_to_token(one)) for one in self._encoder.begin)
        self._model = json.loads(self._tokenizer.to_str())["model"]
        if self._model["type"] != "BPE":
            raise unsupported(f"a {self._model['type']} tokeniser")

    @property
    def splitter(self) -> str:
        """One of `SPLITTERS`; empty for SentencePiece."""
        return "" if self._model["byte_fallback"] else self._splitter()

    def describe(self, writer: Any, size: int) -> None:
        """`size` is that of the embedding, which may have rows to spare."""
        tokenizer, merges, begin = self._tokenizer, self._model["merges"], self._encoder.begin
        tokens, added = list(map(tokenizer.id_to_token, range(size))), tokenizer.get_added_tokens_decoder()
        kinds = [self._kind(token, added.get(at)) for at, token in enumerate(tokens)]
        if self._model["byte_fallback"]:  # SentencePiece merges the pair whose result has the best score
            ranks = {"".join(pair): rank for rank, pair in reversed(list(enumerate(merges)))}
            writer.add_tokenizer_model("llama")
            writer.add_token_scores([-float(ranks.get(one, len(merges))) for one in tokens])
            writer.add_add_space_prefix(tokenizer.encode("a", add_special_tokens=False).tokens[0][0] == "▁")
        else:
            writer.add_tokenizer_model("gpt2")
            writer.add_tokenizer_pre(self._splitter())
            writer.add_token_merges([" ".join(pair) for pair in merges] or ["\ufffe \ufffe"])
        writer.add_token_list([one or f"[unused {at}]" for at, one in enumerate(tokens)])
        writer.add_token_types(kinds)
        named = tokenizer.token_to_id(self.settings.get("bos_token", self.stops[0]))
        writer.add_bos_token_id(begin[0] if begin else named or 0)
        writer.add_add_bos_token(bool(begin))
        writer.add_add_eos_token(False)
        adders = writer.add_eos_token_id, writer.add_eot_token_id, writer.add_eom_token_id
        for add, stop in zip(adders, self._stops, strict=False):
            add(stop)
        if "chat_template" in self.settings:
            writer.add_chat_template(self.settings["chat_template"])

    def _kind(self, token: str | None, added: Any) -> Any:
        if token is None:
            return TokenType.UNUSED
        if self._model["byte_fallback"] and re.fullmatch("<0x[0-9A-F]{2}>", token):
            return TokenType.BYTE
        if added is None or (not added.special and "▁" in token):
            return TokenType.NORMAL
        return TokenType.CONTROL if added.special else TokenType.USER_DEFINED

    def _splitter(self) -> str:
        text, splitter = SPLITTERS["gpt-2"].replace("|", ""), self._tokenizer.pre_tokenizer
        words = splitter.pre_tokenize_str(text) if splitter else []
        found = "|".join(text[start:stop] for _, (start, stop) in words)
        for name, expected in SPLITTERS.items():
            if found == expected and words[0][0][0] == text[0]:
                return name
        raise unsupported("this tokeniser's way to split words")
