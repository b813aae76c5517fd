"""A GPT with rotary positions, RMS norm, SwiGLU and no biases (Touvron 2023, arXiv 2302.13971).

Its tensors have the names of transformers' Llama, which loads them as they are.

A small GPT: a decoder of transformer blocks, normalised before each part (Radford 2019).
"""

from math import sqrt
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention, silu

from p2ptrain.protocol.errors import ManifestError

SPREAD = 0.02
"""Standard deviation of fresh weights (Radford 2019)."""


def gpt(
    *,
    in_channels: int = 1,
    size: int,
    classes: int,
    width: int = 128,
    layers: int = 4,
    heads: int = 4,
    dropout: float = 0.0,
    tied: bool = True,
) -> nn.Module:
    """Return a model of the next token.

    Args:
        in_channels: one.
        size: longest context, in tokens.
        classes: how many tokens there are.
        width: numbers that stand for a token.
        layers: transformer blocks.
        heads: of attention in each; they share `width`.
        dropout: share that is left out of each part's result.
        tied: tokens have the same numbers where they enter and where they are scored (Press 2017). A net
            that is not can be cut into layers.

    Raises:
        ManifestError: the width cannot be shared by that many heads.
    """
    if heads < 1 or width % heads:
        raise ManifestError(f"{heads} heads cannot share a width of {width}", "make it a multiple of `heads`")
    return Gpt(size, classes, width, layers, heads, dropout, tied)


class Gpt(nn.Module):
    """Scores (examples, tokens, classes) of what follows each token of (examples, tokens), int64.

    Attributes:
        context: longest input, in tokens.
    """

    def __init__(
        self,
        context: int,
        classes: int,
        width: int,
        layers: int,
        heads: int,
        dropout: float,
        tied: bool = True,
    ) -> None:
        super().__init__()
        self.context = context
        self.tokens = nn.Embedding(classes, width)
        self.places = nn.Embedding(context, width)
        self.dropout = nn.Dropout(dropout)
        blocks = [Block(width, heads, dropout) for _ in range(layers)]
        self.blocks = nn.Sequential(*blocks)
        self.norm = nn.LayerNorm(width, bias=False)
        self.scores = nn.Linear(width, classes, bias=False)
        if tied:
            self.scores.weight = self.tokens.weight
        for module in self.modules():
            if isinstance(module, nn.Linear | nn.Embedding):
                nn.init.normal_(module.weight, std=SPREAD)
        for block in blocks:
            for last in (block.attention.joined, block.shrink):
                nn.init.normal_(last.weight, std=SPREAD / sqrt(2 * layers))

    def forward(self, tokens: Tensor) -> Tensor:
        places = torch.arange(tokens.shape[1], device=tokens.device)
        numbers = self.dropout(self.tokens(tokens) + self.places(places))
        scores: Tensor = self.scores(self.norm(self.blocks(numbers)))
        return scores


class Block(nn.Module):
    """Attention, then two layers for each token alone; both are added to what came in."""

    def __init__(self, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(width, bias=False)
        self.attention = Attention(width, heads)
        self.norm2 = nn.LayerNorm(width, bias=False)
        self.widen = nn.Linear(width, 4 * width, bias=False)
        self.gelu = nn.GELU()
        self.shrink = nn.Linear(4 * width, width, bias=False)
        self.dropout = nn.Dropout(dropout)

    def forward(self, numbers: Tensor) -> Tensor:
        numbers = numbers + self.dropout(self.attention(self.norm1(numbers)))
        inner = self.shrink(self.gelu(self.widen(self.norm2(numbers))))
        return numbers + self.dropout(inner)  # type: ignore[no-any-return]


class Attention(nn.Module):
    """Each token looks at itself and those before it."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self._heads = heads
        self.asked = nn.Linear(width, 3 * width, bias=False)
        self.joined = nn.Linear(width, width, bias=False)

    def forward(self, numbers: Tensor) -> Tensor:
        examples, length, width = numbers.shape
        parts = self.asked(numbers).view(examples, length, 3, self._heads, width // self._heads)
        queries, keys, values = parts.permute(2, 0, 3, 1, 4)
        seen = scaled_dot_product_attention(queries, keys, values, is_causal=True)
        joined: Tensor = self.joined(seen.transpose(1, 2).reshape(examples, length, width))
        return joined


@torch.no_grad()
def write(net: Gpt, tokens: list[int], count: int, temperature: float = 0.8) -> list[int]:
    """Return `count` more tokens after these, drawn from torch's global generator.

    Args:
        net: in evaluation mode.
        tokens: at least one.
        count: how many to add.
        temperature: 1: as the net believes; towards 0: only the likeliest; 0.8 is a common choice.
    """
    device = net.tokens.weight.device
    text = list(tokens)
    for _ in range(count):
        seen = torch.tensor([text[-net.context :]], device=device)
        shares = (net(seen)[0, -1].float().cpu() / temperature).softmax(0)
        text.append(int(torch.multinomial(shares, 1)))
    return text[len(tokens) :]


HEAD_WIDTH, THETA, EPSILON, DEVIATION = 64, 10_000.0, 1e-5, 0.02


class Size(NamedTuple):
    """A net's shape, and the vocabulary, context and learning rate that go with it."""

    width: int
    layers: int
    vocabulary: int
    context: int
    lr: float

    @property
    def hidden(self) -> int:
        """Width of the feed-forward part: 8/3 of the net's, rounded."""
        return round(self.width / 24) * 64

    @property
    def parameters(self) -> int:
        """With tied embeddings."""
        return self.width * (self.vocabulary + 1 + self.layers * (4 * self.width + 3 * self.hidden + 2))

    def memory_bytes(self, sequences: int) -> int:
        """Estimate a GPU's memory in f32: 7 copies of the weights in a swarm, activations, CUDA itself."""
        a_token = self.layers * (12 * self.width + 4 * self.hidden) + 3 * self.vocabulary
        return 4 * (7 * self.parameters + sequences * self.context * a_token) + 500 * 10**6


SIZES = {
    "1m": Size(128, 4, 2048, 128, 4e-3),
    "5m": Size(256, 5, 4096, 128, 3e-3),
    "15m": Size(384, 7, 8192, 256, 2e-3),
    "40m": Size(512, 10, 16384, 512, 2e-3),
    "125m": Size(768, 14, 32768, 512, 1e-3),
    "350m": Size(1024, 25, 32768, 512, 1e-3),
}
"""The rates of the larger ones are guesses."""


class LlamaBlock(nn.Module):
    """Attention and feed-forward, each after its norm."""

    def __init__(self, size: Size) -> None:
        super().__init__()
        width, hidden = size.width, size.hidden
        self.input_layernorm = nn.RMSNorm(width, EPSILON)
        self.self_attn = nn.ModuleDict({f"{name}_proj": nn.Linear(width, width, False) for name in "qkvo"})
        self.post_attention_layernorm = nn.RMSNorm(width, EPSILON)
        shapes = {"gate_proj": (width, hidden), "up_proj": (width, hidden), "down_proj": (hidden, width)}
        self.mlp = nn.ModuleDict({name: nn.Linear(*shape, False) for name, shape in shapes.items()})
        angles = torch.arange(size.context).outer(THETA ** -(torch.arange(0, HEAD_WIDTH, 2) / HEAD_WIDTH))
        self.cos = nn.Buffer(angles.cos().repeat(1, 2), persistent=False)
        self.sin = nn.Buffer(torch.cat([-angles.sin(), angles.sin()], 1), persistent=False)

    def forward(self, numbers: Tensor) -> Tensor:
        """Shape (examples, tokens, width), in and out."""
        seen = self.input_layernorm(numbers)
        queries, keys, values = (
            self.self_attn[f"{name}_proj"](seen).unflatten(2, (-1, HEAD_WIDTH)).transpose(1, 2)
            for name in "qkv"
        )
        mixed = scaled_dot_product_attention(
            self._turned(queries), self._turned(keys), values, is_causal=True
        )
        numbers = numbers + self.self_attn["o_proj"](mixed.transpose(1, 2).flatten(2))
        seen = self.post_attention_layernorm(numbers)
        added: Tensor = self.mlp["down_proj"](silu(self.mlp["gate_proj"](seen)) * self.mlp["up_proj"](seen))
        return numbers + added

    def _turned(self, heads: Tensor) -> Tensor:
        length = heads.shape[2]
        return heads * self.cos[:length] + heads.roll(HEAD_WIDTH // 2, 3) * self.sin[:length]


class Llama(nn.Module):
    """Scores of shape (examples, tokens, vocabulary) for the token after each."""

    def __init__(self, size: Size, *, tied: bool = True) -> None:
        super().__init__()
        self.size, self.tied = size, tied
        self.model = nn.Sequential()
        self.model.add_module("embed_tokens", nn.Embedding(size.vocabulary, size.width))
        self.model.add_module("layers", nn.Sequential(*(LlamaBlock(size) for _ in range(size.layers))))
        self.model.add_module("norm", nn.RMSNorm(size.width, EPSILON))
        self.lm_head = nn.Linear(size.width, size.vocabulary, False)
        if tied:
            self.lm_head.weight = self.model.get_parameter("embed_tokens.weight")
        for name, parameter in self.named_parameters():
            if parameter.ndim > 1:
                is_added = name.endswith(("o_proj.weight", "down_proj.weight"))
                nn.init.normal_(parameter, std=DEVIATION / (sqrt(2 * size.layers) if is_added else 1))

    def forward(self, tokens: Tensor) -> Tensor:
        """tokens: int64, shape (examples, at most `context`)."""
        scores: Tensor = self.lm_head(self.model(tokens))
        return scores

    def transformers_config(self) -> dict[str, Any]:
        """Return its `config.json`; token 0 ends a document."""
        size = self.size
        return {
            "architectures": ["LlamaForCausalLM"],
            "model_type": "llama",
            "vocab_size": size.vocabulary,
            "hidden_size": size.width,
            "intermediate_size": size.hidden,
            "num_hidden_layers": size.layers,
            "num_attention_heads": size.width // HEAD_WIDTH,
            "max_position_embeddings": size.context,
            "rms_norm_eps": EPSILON,
            "rope_theta": THETA,
            "tie_word_embeddings": self.tied,
            "bos_token_id": 0,
            "eos_token_id": 0,
        }
