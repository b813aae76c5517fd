"""Shakespeare's plays, 1.1 million characters: a small GPT learns to predict the next character."""

from dataclasses import dataclass, replace
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from p2ptrain.data.loaders import files
from p2ptrain.models.gpt import Gpt, drawn
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import MIB
from p2ptrain.trainer.losses import smoothed
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.sampling import temperature
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.weights.evaluate import evaluating

CHARACTERS = "\n !$&',-.3:;?ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
SAMPLE_LENGTH = 400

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
        codes = list(map(ord, characters))
        self._tokens = np.full(max(codes) + 2, -1, np.int64)  # by code point; the last is for all higher ones
        self._tokens[codes] = range(len(codes))

    def encode(self, text: str) -> Tensor:
        """Return int64 tokens, skipping unknown characters."""
        tokens = self._tokens.take(
            np.frombuffer(text.encode("utf-32-le", "surrogatepass"), "<i4"), mode="clip"
        )
        return torch.from_numpy(tokens[tokens >= 0])

    def decode(self, tokens: Tensor) -> str:
        return "".join(self.characters[token] for token in tokens.tolist())


class EncodedText(NamedTuple):
    """int64 tokens of shape (characters,), and the vocabulary that all splits share."""

    tokens: Tensor
    vocabulary: Vocabulary


def read(source: Path, split: str, dataset: str = "") -> EncodedText:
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
    return EncodedText(vocabulary.encode(text[border:] if split == "test" else text[:border]), vocabulary)


def windows(tokens: Tensor, length: int) -> tuple[Tensor, Tensor]:
    """Split tokens into inputs and next-token targets, both views of shape (count, length).

    Raises:
        ConfigError: the text is shorter than one example.
    """
    if len(tokens) <= length:
        raise ConfigError(
            f"{len(tokens)} characters are too few for examples of {length}", "choose a shorter context"
        )
    return tokens[:-1].unfold(0, length, length), tokens[1:].unfold(0, length, length)


@dataclass(frozen=True, kw_only=True)
class Config(Recipe):
    """Settings of the model.

    context: context length in characters.
    width: embedding width.
    layers: number of transformer blocks.
    heads: attention heads per block; must divide `width`.
    dropout: dropout rate after each sublayer.
    tied: share the input and output embeddings; only an untied model can be split into layers for
        `layerwise` and `pipeline`.
    """

    context: int = 64
    width: int = 128
    layers: int = 4
    heads: int = 4
    dropout: float = 0.0
    tied: bool = True
    optimizer: str = "muon"
    lr: float = 6e-3


def model(cfg: Config) -> nn.Module:
    return Gpt(cfg.context, len(CHARACTERS), cfg.width, cfg.layers, cfg.heads, cfg.dropout, cfg.tied)


def data(cfg: Config, split: str) -> TensorDataset:
    tokens, _ = read(files.find("shakespeare"), split, "shakespeare")
    return TensorDataset(*windows(tokens, cfg.context))


def loss(net: nn.Module, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
    """Return each example's cross-entropy, in nats per character, and its accuracy.

    Inputs and targets are int64 of shape (examples, context). Smoothed targets are probabilities of shape
    (examples, context, characters).
    """
    inputs, targets = batch
    scores = net(inputs)
    losses = cross_entropy(scores.flatten(0, 1), targets.flatten(0, 1), reduction="none")
    correct = scores.argmax(2) == (targets if targets.ndim == 2 else targets.argmax(2))
    return losses.view(inputs.shape).mean(1), {"accuracy": correct.float().mean(1)}


def prepare(cfg: Config, batch: tuple[Tensor, Tensor], training: bool) -> tuple[Tensor, Tensor]:
    inputs, targets = batch
    if training and cfg.label_smoothing:
        targets = smoothed(targets, len(CHARACTERS), cfg.label_smoothing)
    return inputs, targets


def sample(net: nn.Module, cfg: Any, prompt: str) -> str:
    """Continue a text, ignoring characters outside the vocabulary."""
    vocabulary = Vocabulary(CHARACTERS)
    tokens = vocabulary.encode(prompt)
    if not len(tokens):
        tokens = vocabulary.encode("\n")
    with evaluating(net):
        added = list(drawn(net, tokens.tolist(), cfg.context, SAMPLE_LENGTH, temperature()))
    return vocabulary.decode(torch.cat([tokens, torch.tensor(added)]))


def text(cfg: Config) -> str:
    tokens, vocabulary = read(files.find("shakespeare"), "train", "shakespeare")
    return vocabulary.decode(tokens)


task = Task(
    "shakespeare",
    version="1",
    model=model,
    data=data,
    loss=loss,
    config=Config,
    sample=sample,
    text=text,
    prepare=prepare,
)


@dataclass(frozen=True, kw_only=True)
class ConfigOfFormat1(Config):
    """The defaults of swarms whose manifest has format 1."""

    optimizer: str = "adamw"
    lr: float = 1e-3


task_of_format_1 = replace(task, config=ConfigOfFormat1)
