"""Shakespeare's plays, 1.1 million characters: a small GPT learns to predict the next character."""

from dataclasses import dataclass, replace
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from p2ptrain.tasks import models
from p2ptrain.tasks.loaders import files, text
from p2ptrain.tasks.loaders.text import Vocabulary
from p2ptrain.tasks.models.gpt import Gpt, write
from p2ptrain.trainer.losses import smoothed
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task

CHARACTERS = "\n !$&',-.3:;?ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"

WRITTEN = 400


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
    return models.build(
        "gpt",
        in_channels=1,
        size=cfg.context,
        classes=len(CHARACTERS),
        width=cfg.width,
        layers=cfg.layers,
        heads=cfg.heads,
        dropout=cfg.dropout,
        tied=cfg.tied,
    )


def data(cfg: Config, split: str) -> TensorDataset:
    tokens, _ = text.read(files.find("shakespeare"), split, "shakespeare")
    return TensorDataset(*text.windows(tokens, cfg.context))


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
    was_training = net.training
    net.eval()
    added = write(cast(Gpt, net), tokens.tolist(), WRITTEN)
    net.train(was_training)
    return vocabulary.decode(torch.cat([tokens, torch.tensor(added)]))


task = Task(
    "shakespeare",
    version="1",
    model=model,
    data=data,
    loss=loss,
    config=Config,
    sample=sample,
    prepare=prepare,
)


@dataclass(frozen=True, kw_only=True)
class ConfigOfFormat1(Config):
    """The defaults of swarms whose manifest has format 1."""

    optimizer: str = "adamw"
    lr: float = 1e-3


task_of_format_1 = replace(task, config=ConfigOfFormat1)
