"""Two decoder-only transformers.

`Gpt` is a small pre-norm GPT (Radford 2019). `Llama` has rotary positions, RMS norm, SwiGLU and no biases
(Touvron 2023, arXiv 2302.13971). With normalised queries and keys it is a Qwen3. Its tensor names match those
models of transformers, which loads them directly.
"""

from collections.abc import Iterator
from math import sqrt
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import rms_norm, scaled_dot_product_attention, silu

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.trainer import window

INIT_STD = 0.02
"""Standard deviation of the initial weights (Radford 2019)."""

HEAD_WIDTH, THETA, EPSILON = 64, 10_000.0, 1e-5

DEVICE_COPIES, BASE_BYTES = 4, 500 * 10**6
"""The weights, their gradient, the optimiser's state and its temporary values; and torch itself."""

KvCache = dict[nn.Module, tuple[Tensor, Tensor]]
"""Each block's keys and values so far, of shape (examples, heads, tokens, a head's width)."""


def _attended(
    owner: nn.Module, queries: Tensor, keys: Tensor, values: Tensor, cache: KvCache | None
) -> Tensor:
    """Attend causally. A filled cache takes one token at a time."""
    if past := cache.get(owner) if cache else None:
        keys, values = torch.cat([past[0], keys], 2), torch.cat([past[1], values], 2)
    if cache is not None:
        cache[owner] = keys, values
    return scaled_dot_product_attention(queries, keys, values, is_causal=not past)


class Gpt(nn.Module):
    """Maps int64 tokens (examples, at most `context`) to next-token logits (examples, tokens, classes).

    `tied` shares the input and output embeddings (Press 2017). Only an untied model can be split into layers.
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
        if context < 1:
            raise ManifestError(f"the setting `context` is {context}", "it must be 1 or more")
        if heads < 1 or width % heads:
            raise ManifestError(f"{heads} heads cannot share a width of {width}", "use a multiple of `heads`")
        self.context = context
        self.tokens = nn.Embedding(classes, width)
        self.places = nn.Embedding(context, width)
        self.dropout = nn.Dropout(dropout)
        blocks = [GptBlock(width, heads, dropout) for _ in range(layers)]
        self.blocks = nn.Sequential(*blocks)
        self.norm = nn.LayerNorm(width, bias=False)
        self.scores = nn.Linear(width, classes, bias=False)
        if tied:
            self.scores.weight = self.tokens.weight
        for module in self.modules():
            if isinstance(module, nn.Linear | nn.Embedding):
                nn.init.normal_(module.weight, std=INIT_STD)
        for block in blocks:
            for last in (block.attention.joined, block.shrink):
                nn.init.normal_(last.weight, std=INIT_STD / sqrt(2 * layers))

    def forward(self, tokens: Tensor) -> Tensor:
        positions = torch.arange(tokens.shape[1], device=tokens.device)
        hidden = self.dropout(self.tokens(tokens) + self.places(positions))
        scores: Tensor = self.scores(self.norm(self.blocks(hidden)))
        return scores

    def next_logits(self, tokens: list[int], cache: KvCache) -> Tensor:
        """See `Llama.next_logits`."""
        first = len(tokens) - 1 if cache else 0
        new = torch.tensor([tokens[first:]], device=self.tokens.weight.device)
        hidden = self.tokens(new) + self.places.weight[first : len(tokens)]
        for block in self.blocks:
            hidden = block(hidden, cache)
        logits: Tensor = self.scores(self.norm(hidden[0, -1]))
        return logits


class GptBlock(nn.Module):
    """Attention and a feed-forward network, each with a residual connection."""

    def __init__(self, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(width, bias=False)
        self.attention = Attention(width, heads)
        self.norm2 = nn.LayerNorm(width, bias=False)
        self.widen = nn.Linear(width, 4 * width, bias=False)
        self.gelu = nn.GELU()
        self.shrink = nn.Linear(4 * width, width, bias=False)
        self.dropout = nn.Dropout(dropout)

    def forward(self, hidden: Tensor, cache: KvCache | None = None) -> Tensor:
        hidden = hidden + self.dropout(self.attention(self.norm1(hidden), cache))
        inner = self.shrink(self.gelu(self.widen(self.norm2(hidden))))
        return hidden + self.dropout(inner)  # type: ignore[no-any-return]


class Attention(nn.Module):
    """Causal multi-head self-attention."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self._heads = heads
        # The projections to queries, keys and values, and to the output. Checkpoints hold these names.
        self.asked = nn.Linear(width, 3 * width, bias=False)
        self.joined = nn.Linear(width, width, bias=False)

    def forward(self, hidden: Tensor, cache: KvCache | None = None) -> Tensor:
        examples, length, width = hidden.shape
        parts = self.asked(hidden).view(examples, length, 3, self._heads, width // self._heads)
        queries, keys, values = parts.permute(2, 0, 3, 1, 4)
        attended = _attended(self, queries, keys, values, cache)
        joined: Tensor = self.joined(attended.transpose(1, 2).reshape(examples, length, width))
        return joined


@torch.no_grad()
def drawn(
    net: nn.Module, tokens: list[int], context: int, most: int, temperature: float = 0.8, top_k: int = 0
) -> Iterator[int]:
    """Yield `most` tokens after a non-empty prompt, with torch's global generator. Call `eval` first."""
    text, device = list(tokens), next(net.parameters()).device
    for length, count in window.stretches(len(text), context, most):
        first, cache = len(text) - length, KvCache()
        for _ in range(count):
            if type(net) is Gpt or type(net) is Llama:
                logits = net.next_logits(text[first:], cache)
            else:  # a wrapper must be called as a whole
                logits = net(torch.tensor([text[first:]], device=device))[0, -1]
            best = logits.float().cpu().topk(min(top_k or len(logits), len(logits)))
            place = (best.values / temperature).softmax(0).multinomial(1) if temperature else 0
            text.append(int(best.indices[place]))
            yield text[-1]


class LlamaSize(NamedTuple):
    """The dimensions of a `Llama`, and a suitable learning rate and number of tokens in a step."""

    width: int
    layers: int
    vocabulary: int
    context: int
    lr: float
    step_tokens: int = 0
    qk_norm: bool = False

    @property
    def hidden(self) -> int:
        """The feed-forward width: 8/3 of the model's width, rounded."""
        return round(self.width / 24) * 64

    @property
    def parameters(self) -> int:
        """The parameter count with tied embeddings."""
        layer = self.width * (4 * self.width + 3 * self.hidden + 2) + 2 * HEAD_WIDTH * self.qk_norm
        return self.width * (self.vocabulary + 1) + self.layers * layer

    @property
    def activations(self) -> int:
        """The number of values that the backward pass needs for each token."""
        return self.layers * ((12 + 2 * self.qk_norm) * self.width + 4 * self.hidden) + self.vocabulary

    def memory_bytes(self, sequences: int) -> int:
        """Estimate a CPU's memory for micro-batches of this size. For a GPU, see `planning/footprint.py`."""
        values = DEVICE_COPIES * self.parameters + sequences * self.context * self.activations
        return 4 * values + BASE_BYTES


SIZES = {
    "1m": LlamaSize(128, 4, 2048, 128, 4e-3),
    "5m": LlamaSize(256, 5, 4096, 128, 3e-3),
    "15m": LlamaSize(384, 7, 8192, 256, 2e-3),
    "40m": LlamaSize(512, 10, 16384, 512, 2e-3),
    "125m": LlamaSize(768, 14, 32768, 512, 1e-3, 32768),
    "350m": LlamaSize(1024, 25, 32768, 512, 1e-3, 65536),
}
"""The learning rates of the larger sizes are guesses. Their steps are long enough for Muon to take under a
tenth, and eight members' steps add up to about the best batch (Bergsma 2025, arXiv 2505.13738)."""

SCALE, SCALE_SIZE = "140k", LlamaSize(64, 2, 512, 64, 8e-3)
"""The scale model stands in for a large one in simulations. It is too small to use, so no plan offers it."""


def size_named(name: str) -> LlamaSize:
    """Return one of `SIZES`, or the scale model's."""
    return SCALE_SIZE if name == SCALE else SIZES[name]


def _is_autocast(values: Tensor) -> bool:
    """False while a pipeline traces the model, so that all members find the same layers."""
    return isinstance(values, Tensor) and not values.is_meta and torch.is_autocast_enabled(values.device.type)


def _normed(norm: Any, values: Tensor) -> Tensor:
    """Under autocast, read and write 16 bits: half the traffic and the activations. Sums stay float32."""
    if not _is_autocast(values):
        return norm(values)  # type: ignore[no-any-return]
    dtype = torch.get_autocast_dtype(values.device.type)
    with torch.autocast(values.device.type, enabled=False):
        return rms_norm(values.to(dtype), norm.normalized_shape, norm.weight.to(dtype), EPSILON)


class LlamaBlock(nn.Module):
    """A pre-norm block of attention and SwiGLU."""

    def __init__(self, size: LlamaSize) -> None:
        super().__init__()
        width, hidden = size.width, size.hidden
        self.input_layernorm = nn.RMSNorm(width, EPSILON)
        self.self_attn = nn.ModuleDict({f"{name}_proj": nn.Linear(width, width, False) for name in "qkvo"})
        for name in "qk" if size.qk_norm else "":
            self.self_attn[f"{name}_norm"] = nn.RMSNorm(HEAD_WIDTH, EPSILON)
        self.post_attention_layernorm = nn.RMSNorm(width, EPSILON)
        shapes = {"gate_proj": (width, hidden), "up_proj": (width, hidden), "down_proj": (hidden, width)}
        self.mlp = nn.ModuleDict({name: nn.Linear(*shape, False) for name, shape in shapes.items()})
        angles = torch.arange(size.context).outer(THETA ** -(torch.arange(0, HEAD_WIDTH, 2) / HEAD_WIDTH))
        self.cos = nn.Buffer(angles.cos().repeat(1, 2), persistent=False)
        self.sin = nn.Buffer(torch.cat([-angles.sin(), angles.sin()], 1), persistent=False)

    def forward(self, hidden: Tensor, cache: KvCache | None = None) -> Tensor:
        """Input and output have shape (examples, tokens, width). A filled cache takes one token at a time."""
        normed = _normed(self.input_layernorm, hidden)
        queries, keys, values = (
            self.self_attn[f"{name}_proj"](normed).unflatten(2, (-1, HEAD_WIDTH)).transpose(1, 2)
            for name in "qkv"
        )
        past = cache.get(self) if cache else None
        first = past[0].shape[2] if past else 0
        queries, keys = self._rotate(queries, "q_norm", first), self._rotate(keys, "k_norm", first)
        mixed = _attended(self, queries, keys, values, cache)
        attended: Tensor = self.self_attn["o_proj"](mixed.transpose(1, 2).flatten(2))
        hidden = hidden + attended
        normed = _normed(self.post_attention_layernorm, hidden)
        added: Tensor = self.mlp["down_proj"](
            silu(self.mlp["gate_proj"](normed)) * self.mlp["up_proj"](normed)
        )
        return hidden + added

    def _rotate(self, heads: Tensor, norm: str, first: int) -> Tensor:
        end = first + heads.shape[2]
        if _is_autocast(heads):
            rows = heads.transpose(1, 2)  # as they lie in memory
            rows = _normed(self.self_attn[norm], rows) if norm in self.self_attn else rows
            cos, sin = (table[first:end, None].to(rows.dtype) for table in (self.cos, self.sin))
            return (rows * cos).addcmul_(rows.roll(HEAD_WIDTH // 2, 3), sin).transpose(1, 2)
        heads = self.self_attn[norm](heads.float()) if norm in self.self_attn else heads
        return heads * self.cos[first:end] + heads.roll(HEAD_WIDTH // 2, 3) * self.sin[first:end]


class Llama(nn.Module):
    """Maps int64 tokens (examples, at most `context`) to next-token logits (examples, tokens, vocabulary)."""

    _no_split_modules = ("LlamaBlock",)

    def __init__(self, size: LlamaSize, *, tied: bool = True) -> None:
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
                is_residual = name.endswith(("o_proj.weight", "down_proj.weight"))
                nn.init.normal_(parameter, std=INIT_STD / (sqrt(2 * size.layers) if is_residual else 1))

    def forward(self, tokens: Tensor) -> Tensor:
        scores: Tensor = self.lm_head(self.model(tokens))
        return scores

    @torch.no_grad()
    def alternate_signs(self) -> None:
        """Start every other gain of the last norm at -1.

        A token's embedding reaches the output layer directly. If that is the same matrix, it votes for the
        same token again, and the layers must spend weights on cancelling it. With both signs, it cancels
        itself. This has a part of the gain of untied embeddings, without their memory and traffic.
        """
        self.model.get_parameter("norm.weight")[::2] = -1

    def next_logits(self, tokens: list[int], cache: KvCache) -> Tensor:
        """Return the logits after a window. `cache` is empty, or from the call with one token less."""
        embed, layers, norm = self.model
        new = tokens[-1:] if cache else tokens
        hidden = embed(torch.tensor([new], device=self.lm_head.weight.device))
        for block in layers.children():
            hidden = block(hidden, cache)
        logits: Tensor = self.lm_head(norm(hidden[0, -1]))
        return logits

    def transformers_config(self) -> dict[str, Any]:
        """Return the model's `config.json`. Token 0 ends a document."""
        size = self.size
        return {
            "architectures": ["Qwen3ForCausalLM" if size.qk_norm else "LlamaForCausalLM"],
            "model_type": "qwen3" if size.qk_norm else "llama",
            "vocab_size": size.vocabulary,
            "hidden_size": size.width,
            "intermediate_size": size.hidden,
            "num_hidden_layers": size.layers,
            "num_attention_heads": size.width // HEAD_WIDTH,
            "num_key_value_heads": size.width // HEAD_WIDTH,
            "head_dim": HEAD_WIDTH,
            "max_position_embeddings": size.context,
            "rms_norm_eps": EPSILON,
            "rope_theta": THETA,
            "tie_word_embeddings": self.tied,
            "bos_token_id": 0,
            "eos_token_id": 0,
        }
