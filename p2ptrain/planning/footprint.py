"""What a language model's step takes of a GPU's memory, and how the trainer will fit it in.

The figures are for the uncompiled lean step, with which every member begins. `tests/hollow` compares them
with torch's allocator.
"""

from pathlib import Path

import torch
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.data.vocabulary import new_tokens
from p2ptrain.models import new_tokens as models_new_tokens
from p2ptrain.models import pretrained, token_rows
from p2ptrain.models.gpt import LlamaSize
from p2ptrain.tasks.text import Config
from p2ptrain.trainer.losses import LOGITS_AT_ONCE
from p2ptrain.trainer.training.decoder import decoder_layers
from p2ptrain.trainer.training.lean import HALVES_FROM

WORKSPACE_BYTES = 50 * 10**6
"""cuBLAS's workspaces, and what the allocator rounds up (measured)."""

FILLED_MAX = 0.95
"""The share of the room that a larger micro-batch can fill. Freed activations leave gaps (measured)."""

QUANTISED_BYTES = 0.52
"""Of a 4-bit weight, with its share of the scales (Dettmers 2023)."""

STATE_BYTES = {"sgd": 0, "momentum": 4, "nesterov": 4, "rmsprop": 4, "adagrad": 4}
"""An optimiser's state for each value. Other kinds of Adam have 8."""

SMALL_STATE_BYTES = {"adamw": (4, 4), "muon": (2, 4)}
"""The same for those whose state can wait in RAM: for a hidden matrix, and for the rest."""


class Layout(Struct, frozen=True):
    """How a step is taken: the examples in a micro-batch, and the two ways to trade speed for memory.

    halves: whether it has enough micro-batches to halve its matrices. It is moot for single examples.
    """

    micro_batch: int = 1
    has_state_in_ram: bool = False
    recomputes: bool = False
    halves: bool = True


SMALLEST = Layout(has_state_in_ram=True, recomputes=True)


class Footprint(Struct, frozen=True, kw_only=True):
    """A model's dimensions, as far as memory and time depend on them.

    parameters: all, without adapters. in_layers: those of the repeated layers.
    adapters: the trained parameters of LoRA; with 0, all others are trained.
    attention_width: of all query heads together.
    kept: the 16-bit values that a layer keeps of a token for the backward pass. A float32 counts twice.
    traffic: the bytes moved for each of those, as a multiple of what our own GPT moves (counted).
    value_bytes: 2, or 4 on a GPU that computes in float32.
    is_large_base, bits: decide the form of a frozen base; see `pretrained.load`.
    """

    parameters: int
    in_layers: int
    layers: int
    width: int
    attention_width: int
    vocabulary: int
    context: int
    kept: int
    optimizer: str
    adapters: int = 0
    traffic: float = 1.0
    value_bytes: int = 2
    is_large_base: bool = False
    bits: int = 16

    @property
    def trained(self) -> int:
        return self.adapters or self.parameters

    @property
    def in_products(self) -> int:
        """The parameters that each token is multiplied by."""
        return self.in_layers + self.vocabulary * self.width + self.adapters

    @property
    def flops_per_token(self) -> float:
        """A frozen matrix needs no gradient. Causal attention computes its scores again for its own."""
        attention = 7 * self.layers * self.attention_width * self.context
        return (4 if self.adapters else 6) * self.in_products + attention

    def within(self, room_bytes: float) -> Footprint:
        """Decide the bits of a frozen base as a member with this much memory does."""
        is_too_large = self._base_value_bytes * self.parameters > pretrained.BASE_SHARE * room_bytes
        return replace(self, bits=self.bits or (4 if is_too_large else 16))

    def layout(self, room_bytes: float, examples: int) -> Layout | None:
        """Return what the tuner will choose for steps of so many examples; None if nothing fits."""
        sizes = [-(-examples // 2**power) for power in range(examples.bit_length() + 1)]
        for way in (Layout(), Layout(has_state_in_ram=True), Layout(recomputes=True), SMALLEST):
            for size in sizes:
                layout = replace(
                    way, micro_batch=size, halves=size == 1 or examples > (HALVES_FROM - 1) * size
                )
                if self.gpu_bytes(layout) <= room_bytes * (FILLED_MAX if size > 1 else 1):
                    return layout
        return None

    def gpu_bytes(self, layout: Layout) -> int:
        """Return the most that torch holds at once, in a step or a check."""
        # Without halves, as for a stranger's single example, the output layer is cast.
        cast = 2 * self.vocabulary * self.width * (self.value_bytes == 2 and not self.is_large_base)
        passes = (layout.micro_batch * self.context, cast * (not layout.halves)), (self.context, cast)
        in_step = max(
            more
            + 2 * self.value_bytes * min(tokens * self.vocabulary, LOGITS_AT_ONCE)
            + tokens * self._token_bytes(layout.recomputes)
            for tokens, more in passes
        )
        state = self.state_bytes - self.movable_bytes * layout.has_state_in_ram
        return round(self._resident_bytes + state + in_step + WORKSPACE_BYTES)

    @property
    def movable_bytes(self) -> int:
        """The part of the optimiser's state that can wait in RAM."""
        return self.state_bytes * (self.optimizer in SMALL_STATE_BYTES)

    @property
    def state_bytes(self) -> int:
        hidden, rest = SMALL_STATE_BYTES.get(self.optimizer) or [STATE_BYTES.get(self.optimizer, 8)] * 2
        in_layers = self.adapters or self.in_layers
        return hidden * in_layers + rest * (self.trained - in_layers)

    @property
    def _base_value_bytes(self) -> int:
        return self.value_bytes if self.is_large_base else 4

    @property
    def _resident_bytes(self) -> float:
        """Weights and gradient."""
        if not self.adapters:
            return 8 * self.parameters
        outer = self.parameters - self.in_layers
        frozen = QUANTISED_BYTES if self.bits == 4 else self._base_value_bytes
        return 8 * self.adapters + frozen * self.in_layers + self._base_value_bytes * outer

    def _token_bytes(self, recomputes: bool) -> int:
        layer = self.value_bytes * self.kept
        softmax = self.value_bytes * self.vocabulary * (not self.adapters)
        if recomputes:  # each layer's input; the softmax is gone when the first layer is computed again
            return self._base_value_bytes * self.width * self.layers + max(softmax, 3 * layer // 2)
        return self.layers * layer + softmax


def of_gpt(size: LlamaSize, optimizer: str = "muon", *, is_tied: bool = True) -> Footprint:
    table = size.vocabulary * size.width
    return Footprint(
        parameters=size.parameters + table * (not is_tied),
        in_layers=size.parameters - table,
        layers=size.layers,
        width=size.width,
        attention_width=size.width,
        vocabulary=size.vocabulary,
        context=size.context,
        kept=(8 + 2 * size.qk_norm) * size.width + 4 * size.hidden,
        optimizer=optimizer,
    )


class Dimensions(Struct, frozen=True, kw_only=True):
    """A pretrained model's. For most, see `Footprint`.

    matrix_sides: the rows and columns of all matrices in its layers, which is the size of adapters of rank 1.
    hidden, queries, keys: the widths of the feed-forward network, and of all query and key heads.
    """

    parameters: int
    in_layers: int
    matrix_sides: int
    layers: int
    width: int
    hidden: int
    queries: int
    keys: int
    vocabulary: int
    qk_norm: bool
    is_tied: bool


def of_pretrained(folder: Path, cfg: Config) -> Footprint | None:
    """Count from a model's config alone. Return None if it has no repeated layers. Raises ConfigError."""
    net = pretrained.skeleton(folder, cfg.own_head)
    layers = decoder_layers(net.get_decoder())
    config = net.config.get_text_config()
    if not layers or not hasattr(config, "num_attention_heads"):
        return None
    weights = dict(torch.nn.ModuleList(layers).named_parameters())
    vocabulary, width = net.get_input_embeddings().weight.shape
    head_width = getattr(config, "head_dim", None) or width // config.num_attention_heads
    queries = config.num_attention_heads * head_width
    keys = (getattr(config, "num_key_value_heads", None) or config.num_attention_heads) * head_width
    hidden = max(max(one.shape, default=0) for one in weights.values())
    if isinstance(stated := getattr(config, "intermediate_size", None), int):
        hidden = stated
    dimensions = Dimensions(
        parameters=net.num_parameters(),
        in_layers=sum(one.numel() for one in weights.values()),
        matrix_sides=sum(sum(one.shape) for one in weights.values() if one.ndim == 2),
        layers=len(layers),
        width=width,
        hidden=hidden,
        queries=queries,
        keys=keys,
        vocabulary=vocabulary,
        qk_norm=any("q_norm" in name for name in weights),
        is_tied=net.get_input_embeddings().weight is net.get_output_embeddings().weight,
    )
    return of_dimensions(dimensions, cfg)


def values_of(folder: Path, cfg: Config) -> tuple[int, int]:
    """Count a pinned model's trained values and all its values, without its weights."""
    net = pretrained.prepared(pretrained.skeleton(folder, cfg.own_head), cfg, None)
    tables = len({one.weight for one in token_rows.tables(net)})
    rows, width = net.get_input_embeddings().weight.shape
    new = new_tokens(cfg)
    added = models_new_tokens.rows_with(new, rows) - rows if new else 0
    values = net.num_parameters() + tables * width * added
    if cfg.lora:
        added = cfg.new_tokens
        with torch.device("meta"):
            net = pretrained.with_adapters(net, cfg, cfg.lora)
    return sum(one.numel() for one in net.parameters() if one.requires_grad) + tables * width * added, values


def of_dimensions(model: Dimensions, cfg: Config) -> Footprint:
    heads = model.queries + model.keys
    # Transformers keeps a norm's input in float32, and for a trained norm its output too.
    kept = 4 * model.hidden + 2 * heads + (9 * model.width + model.queries if cfg.lora else 13 * model.width)
    if model.qk_norm:
        kept += (2 if cfg.lora else 3) * heads
    new_values = cfg.new_tokens * model.width * (1 if model.is_tied else 2)
    parameters = model.parameters + new_values
    return Footprint(
        parameters=parameters,
        in_layers=model.in_layers,
        layers=model.layers,
        width=model.width,
        attention_width=model.queries,
        vocabulary=model.vocabulary + cfg.new_tokens,
        context=cfg.context,
        kept=kept,
        optimizer=cfg.optimizer,
        adapters=cfg.lora * model.matrix_sides + new_values if cfg.lora else 0,
        traffic=2.8 if cfg.lora else 1.8,
        is_large_base=bool(cfg.lora) and (cfg.base_bytes or 2 * parameters) > pretrained.F32_BYTES_MAX,
        bits=cfg.bits,
    )
