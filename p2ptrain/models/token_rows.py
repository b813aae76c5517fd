"""Trains the embeddings of tokens that a base does not know: new tokens, and the marks of a chat template.

If all weights are trained, they are ordinary rows of its tables. Beside adapters the tables are frozen, so
each gets a parameter `new_rows`, which takes the place of those rows in every pass.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn
from torch.nn.functional import embedding, linear

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer import export_files
from p2ptrain.trainer.losses import TrainedRows

PARAMETER = "new_rows"
IN_PEFT = "token_adapter.trainable_tokens_delta"
"""Despite that name, peft stores the rows themselves."""

RATE_PER_WEIGHT = 0.025
"""These rows' learning rate over the size of the others. At the model's rate they hardly move, and the layers
bend to make up for it (measured on SmolLM2-135M)."""

MEASURED_ROWS = 4096


def tables(net: Any) -> list[Any]:
    return [net.get_input_embeddings(), net.get_output_embeddings()]


def some_rows(weight: Tensor, count: int) -> Tensor:
    """Return a sample of the first `count` rows, as float32."""
    return weight.detach()[: count : 1 + count // MEASURED_ROWS].float()


def quicken(net: Any, spans: Sequence[slice], rate: float) -> None:
    """Give these spans of ids their own learning rate, where the model's is `rate`; see `quick_rows.py`."""
    found = []
    for table in {one.weight: one for one in tables(net)}.values():
        known = net.new_tokens.first if net.new_tokens else len(table.weight)
        factor = max(1.0, RATE_PER_WEIGHT * float(some_rows(table.weight, known).std()) / rate)
        name = PARAMETER if hasattr(table, PARAMETER) else "weight"
        for span in spans:
            first = int(table.row_of[span.start]) if name == PARAMETER else span.start
            found.append((table, name, slice(first, first + span.stop - span.start), factor))
    # A parameter's data moves when the trainer flattens the model, so it is looked up at each step.
    net.quick_rows = lambda: [(getattr(one, name).data[rows], factor) for one, name, rows, factor in found]


def train_beside_adapters(net: Any, ids: list[int]) -> None:
    """Make these tokens' rows trainable. Raises ConfigError if the tables are of an unknown kind."""
    table, head = tables(net)
    if not isinstance(table, nn.Embedding) or type(head) is not nn.Linear:
        raise ConfigError(
            "this model cannot learn tokens beside adapters", "train all weights: `--set lora=0`"
        )
    for one in tables(net):
        row_of = torch.full([len(one.weight)], -1)
        row_of[ids] = torch.arange(len(ids))
        one.row_of = nn.Buffer(row_of.to(one.weight.device), persistent=False)
        one.new_ids = nn.Buffer(torch.tensor(ids, device=one.weight.device), persistent=False)
        one.new_rows = nn.Parameter(one.weight[ids].float())
    if head.weight is table.weight:
        head.new_rows = table.new_rows
    net.row_hooks = table.register_forward_hook(_look_up), head.register_forward_hook(_score)


def _look_up(table: Any, given: tuple[Tensor], found: Tensor) -> Tensor:
    rows = table.row_of[given[0]]
    own = embedding(rows.clamp(min=0), table.new_rows) * getattr(table, "embed_scale", 1)  # as in Gemma
    return torch.where(rows[..., None] >= 0, own.to(found.dtype), found)


def _score(head: Any, given: tuple[Tensor], logits: Tensor) -> Tensor:
    bias = None if head.bias is None else head.bias[head.new_ids]
    own = linear(given[0], head.new_rows.to(given[0].dtype), bias)
    return logits.index_copy(-1, head.new_ids, own.to(logits.dtype))


def trained_rows(table: Any) -> TrainedRows | None:
    return TrainedRows(table.new_ids, table.new_rows) if hasattr(table, PARAMETER) else None


def merge(net: Any) -> None:
    """Write any trained rows into the tables, which makes it a plain model again."""
    for hook in getattr(net, "row_hooks", ()):
        hook.remove()
    for table in tables(net):
        if rows := trained_rows(table):
            table.weight.data[rows.ids] = rows.values.data.to(table.weight.dtype)
            del table.new_rows


def add_to_adapters(net: Any, folder: Path) -> None:
    """Add any trained rows to the adapters that peft has saved, as its `trainable_token_indices`."""
    table, head = tables(net)
    if not hasattr(table, PARAMETER):
        return
    layers = {name: one for name, one in net.named_modules() if one in (table, head)}
    tensors = safetensors.torch.load((folder / "adapter_model.safetensors").read_bytes())
    ids = {}
    for name, layer in layers.items():
        if layer is table or head.weight is not table.weight:
            tensors[f"{name}.{IN_PEFT}"] = layer.new_rows
            ids[name.rpartition(".")[2]] = layer.new_ids.tolist()
    export_files.write_weights(tensors, folder, "peft")
    config = folder / "adapter_config.json"
    export_files.write_json(json.loads(config.read_bytes()) | {"trainable_token_indices": ids}, config)
