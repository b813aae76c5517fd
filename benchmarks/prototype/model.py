"""A transformer of 131,072 parameters for each member, all in one tensor, and their optimiser."""

import hashlib
from pathlib import Path

import numpy as np
import torch
from tokenizers import ByteLevelBPETokenizer
from torch import Tensor
from torch.nn import functional

from p2ptrain.data.loaders import files

VOCABULARY = 512
WIDTH = 64
CONTEXT = 64
HEAD = 32
LAYERS = 2

ROWS = [VOCABULARY, *[3 * WIDTH, WIDTH, 4 * WIDTH, 4 * WIDTH] * LAYERS]
"""Every matrix has `WIDTH` columns: the embedding, then attention in and out and feed-forward in and out."""

TURNS = torch.outer(torch.arange(CONTEXT), torch.logspace(0, -3, HEAD // 2))
COSINES = TURNS.cos()
SINES = TURNS.sin()


def examples_of(text: Path) -> Tensor:
    """Return the text's tokens, of shape (examples, CONTEXT + 1)."""
    content = text.read_bytes()
    cached = files.cache().with_name("prototype") / f"{hashlib.sha256(content).hexdigest()[:16]}.npy"
    if not cached.exists():
        paragraphs = [f"{one}\n" for one in content.decode().split("\n\n")]
        tokenizer = ByteLevelBPETokenizer()
        tokenizer.train_from_iterator(paragraphs[:8000], VOCABULARY, show_progress=False)
        cached.parent.mkdir(parents=True, exist_ok=True)
        np.save(cached, np.concatenate([np.int16(tokenizer.encode(one).ids) for one in paragraphs]))
    return torch.from_numpy(np.load(cached)).long().unfold(0, CONTEXT + 1, CONTEXT + 1)


def rotated(heads: Tensor) -> Tensor:
    real, imaginary = heads.chunk(2, -1)
    return torch.cat([real * COSINES - imaginary * SINES, real * SINES + imaginary * COSINES], -1)


def normed(hidden: Tensor) -> Tensor:
    return functional.rms_norm(hidden, [WIDTH], eps=1e-5)


def summed_loss(weights: Tensor, batch: Tensor) -> Tensor:
    """`weights` is (members, rows, WIDTH), and `batch` is (members, examples, CONTEXT + 1)."""
    embedding, *matrices = weights.split(ROWS, 1)
    hidden = embedding[torch.arange(len(batch))[:, None], batch[..., :-1].flatten(1)]
    for first in range(0, len(matrices), 4):
        attention_in, attention_out, feed_in, feed_out = matrices[first : first + 4]
        projected = (normed(hidden) @ attention_in.mT).view(-1, CONTEXT, 3 * WIDTH // HEAD, HEAD)
        query, key, value = projected.transpose(1, 2).chunk(3, 1)
        seen = functional.scaled_dot_product_attention(rotated(query), rotated(key), value, is_causal=True)
        hidden = hidden + seen.transpose(1, 2).reshape(hidden.shape) @ attention_out
        hidden = hidden + (normed(hidden) @ feed_in.mT).relu() ** 2 @ feed_out
    logits = normed(hidden) @ embedding.mT
    return len(batch) * functional.cross_entropy(logits.flatten(0, 1), batch[..., 1:].flatten())


def orthogonalised(tall: Tensor) -> Tensor:
    """The Newton-Schulz iteration of Muon (Jordan 2024)."""
    tall = tall / (torch.linalg.matrix_norm(tall, keepdim=True) + 1e-7)
    for _ in range(5):
        square = tall.mT @ tall
        tall = 3.4445 * tall + tall @ (2.0315 * square @ square - 4.775 * square)
    return tall


def take_step(weights: Tensor, gradient: Tensor, mean: Tensor, square: Tensor, rate: Tensor) -> None:
    """Adam for the embedding and Muon for the rest. The warm-up stands in for Adam's bias correction."""
    gradient = gradient / torch.linalg.matrix_norm(gradient, keepdim=True).clamp(min=1)
    mean.lerp_(gradient, 0.1)
    square.lerp_(gradient[:, :VOCABULARY] ** 2, 0.01)
    changes = [mean[:, :VOCABULARY] / (square.sqrt() + 1e-8)]
    for matrix in mean.lerp(gradient, 0.1).split(ROWS, 1)[1:]:
        changes.append(0.2 * matrix.shape[1] ** 0.5 * orthogonalised(matrix))
    weights -= rate * (torch.cat(changes, 1) + 0.01 * weights)
