"""Gives a pretrained model embeddings for the tokens that its tokeniser was extended by.

If all weights are trained, they are ordinary rows of its tables. Beside adapters the tables are frozen,
so each gets a parameter `new_rows`, which is copied into it before every pass.
"""

from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import embedding

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks._data.tokens.new_tokenizer import MULTIPLE
from p2ptrain.trainer.losses import TrainedRows
from p2ptrain.trainer.seeds import normals

NOISE = 0.5
"""In standard deviations of the old embeddings. Words of a foreign script consist of the same few bytes, so
their means alone are nearly equal."""

RATE_PER_WEIGHT = 0.025
"""The new rows' learning rate over the size of the old ones. At the model's rate they hardly move, and the
layers bend to make up for it. Both constants were measured together, on SmolLM2-135M."""

MEASURED_ROWS = 4096


class NewTokens(NamedTuple):
    """The first one's id, and the old tokens of which each consists."""

    first: int
    pieces: list[list[int]]

    @property
    def ids(self) -> slice:
        return slice(self.first, self.first + len(self.pieces))


def _tables(net: Any) -> list[Any]:
    return [net.get_input_embeddings(), net.get_output_embeddings()]


@torch.no_grad()
def add(net: Any, new: NewTokens) -> None:
    """A new token starts as the mean of its pieces, with noise that is the same on every member."""
    before = len(net.get_input_embeddings().weight)
    if before < new.ids.stop:  # some models have rows to spare
        net.resize_token_embeddings(new.ids.stop, pad_to_multiple_of=MULTIPLE, mean_resizing=False)
    for weight in dict.fromkeys(table.weight for table in _tables(net)):
        old = _old_rows(weight, new)
        means = torch.stack([weight[pieces].float().mean(0) for pieces in new.pieces])
        noise = normals(means.numel(), "new tokens").view_as(means).float().to(means.device)
        weight[before:] = old.mean(0)  # the padding must not be likely
        weight[new.ids] = means + NOISE * old.std(0) * noise


def _old_rows(weight: Tensor, new: NewTokens) -> Tensor:
    return weight.detach()[: new.first : 1 + new.first // MEASURED_ROWS].float()


def quicken(net: Any, new: NewTokens, rate: float) -> None:
    """Give the new rows their own learning rate, where the model's is `rate`; see `_quick_rows.py`."""
    tables = {table.weight: table for table in _tables(net)}.values()
    factors = [
        (one, max(1.0, RATE_PER_WEIGHT * float(_old_rows(one.weight, new).std()) / rate)) for one in tables
    ]

    def rows_of(table: Any) -> Any:
        return table.new_rows.data if hasattr(table, "new_rows") else table.weight.data[new.ids]

    net.quick_rows = lambda: [(rows_of(table), factor) for table, factor in factors]


def train_beside_adapters(net: Any, new: NewTokens) -> None:
    """Raises ConfigError if the model scales its embeddings or its logits."""
    table, head = _tables(net)
    if type(table) is not nn.Embedding or not getattr(net, "has_plain_head", True):
        raise ConfigError("this model cannot learn new tokens beside adapters", "add `--set new_tokens=0`")
    for one in (table, head):
        one.new_ids = new.ids
        one.new_rows = nn.Parameter(one.weight[new.ids].to(torch.float32, copy=True))
    if head.weight is table.weight:
        head.new_rows = table.new_rows
    net.new_rows_hook = table.register_forward_hook(partial(_look_up, head))


def _look_up(head: Any, table: Any, given: tuple[Tensor], found: Tensor) -> Tensor:
    _copy_in(head)
    rows = given[0] - table.new_ids.start
    own = embedding(rows.clamp(0, len(table.new_rows) - 1), table.new_rows)
    return torch.where(rows[..., None] >= 0, own.to(found.dtype), found)


def _copy_in(table: Any) -> None:
    table.weight.data[table.new_ids] = table.new_rows.data


def trained_rows(head: Any) -> TrainedRows | None:
    return TrainedRows(head.new_ids, head.new_rows) if hasattr(head, "new_rows") else None


def merge(net: Any) -> None:
    """Make it a plain model again, after `train_beside_adapters`."""
    net.new_rows_hook.remove()
    for table in _tables(net):
        _copy_in(table)
        del table.new_rows
