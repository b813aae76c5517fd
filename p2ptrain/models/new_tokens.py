"""Gives a pretrained model embeddings for the tokens that its tokeniser was extended by."""

from typing import Any

import torch

from p2ptrain.data.tokens.extension import NewTokens
from p2ptrain.data.tokens.new_tokenizer import MULTIPLE
from p2ptrain.models.token_rows import some_rows, tables
from p2ptrain.trainer.seeds import normals

NOISE = 0.5
"""In standard deviations of the old embeddings. Words of a foreign script consist of the same few bytes, so
their means alone are nearly equal (measured on SmolLM2-135M)."""


def rows_with(new: NewTokens, rows: int) -> int:
    """Return the rows that a table needs for the new tokens. Some models have rows to spare."""
    return rows if rows >= new.ids.stop else new.ids.stop + -new.ids.stop % MULTIPLE


@torch.no_grad()
def add(net: Any, new: NewTokens) -> None:
    """Start each new token as the mean of its pieces, with noise that is the same on every member."""
    before = len(net.get_input_embeddings().weight)
    if before < new.ids.stop:
        net.resize_token_embeddings(rows_with(new, before), mean_resizing=False)
    for weight in dict.fromkeys(table.weight for table in tables(net)):
        old = some_rows(weight, new.first)
        means = torch.stack([weight[pieces].float().mean(0) for pieces in new.pieces])
        noise = normals(means.numel(), "new tokens").view_as(means).float().to(means.device)
        weight[before:] = old.mean(0)  # the padding must not be likely
        weight[new.ids] = means + NOISE * old.std(0) * noise
