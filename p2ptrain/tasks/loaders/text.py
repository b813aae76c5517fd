"""Reads text for a character-level language model."""

from importlib.resources.abc import Traversable
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import MIB
from p2ptrain.tasks.loaders import files

TEXT_BYTES_MAX = 64 * MIB
"""As int64 tokens, a text takes eight times its size in memory."""

TEST_SHARE = 0.1
"""The test split is the end of the text, as in nanoGPT."""

CHARACTERS_MAX = 4096
"""The limit on distinct characters, since the embedding table grows with them."""


class Vocabulary:
    """Maps characters to token ids and back."""

    def __init__(self, characters: str) -> None:
        self.characters = characters
        self._numbers = {character: number for number, character in enumerate(characters)}

    def __len__(self) -> int:
        return len(self.characters)

    def encode(self, text: str) -> Tensor:
        """Return int64 tokens, skipping unknown characters."""
        known = (self._numbers[character] for character in text if character in self._numbers)
        return torch.tensor(list(known), dtype=torch.int64)

    def decode(self, tokens: Tensor) -> str:
        return "".join(self.characters[token] for token in tokens.tolist())


class Text(NamedTuple):
    """int64 tokens of shape (characters,), and the vocabulary that all splits share."""

    tokens: Tensor
    vocabulary: Vocabulary


def read(source: Path, split: str, dataset: str = "") -> Text:
    """Read `train` or `test` from a UTF-8 file or the Shakespeare folder. For `dataset`, see `files.read`.

    Raises:
        ConfigError: the file is missing, damaged, not text, or too short.
    """
    file: Traversable = source
    if source.is_dir():
        found = [files.choose(source, name) for name in ("tinyshakespeare.txt", "input.txt")]
        file = next((one for one in found if one.is_file() or one.is_dir()), found[0])
    content = files.read(file, dataset, TEXT_BYTES_MAX)
    try:
        text = content.decode("utf-8")
    except UnicodeDecodeError as error:
        raise ConfigError(
            f"{file} is not UTF-8 text: byte {error.start} is invalid", "save it as UTF-8"
        ) from None
    characters = "".join(sorted(set(text)))
    if not 2 <= len(characters) <= CHARACTERS_MAX:
        raise ConfigError(f"{file} has {len(characters)} different characters", "choose another text")
    vocabulary = Vocabulary(characters)
    border = len(text) - round(TEST_SHARE * len(text))
    return Text(vocabulary.encode(text[border:] if split == "test" else text[:border]), vocabulary)


def windows(tokens: Tensor, length: int, step: int = 0) -> tuple[Tensor, Tensor]:
    """Split tokens into inputs and next-token targets, both views of shape (count, length).

    Windows start `step` tokens apart. By default they do not overlap.

    Raises:
        ConfigError: the text is shorter than one example.
    """
    if len(tokens) <= length:
        raise ConfigError(
            f"{len(tokens)} characters are too few for examples of {length}", "choose a shorter context"
        )
    step = step or length
    return tokens[:-1].unfold(0, length, step), tokens[1:].unfold(0, length, step)
