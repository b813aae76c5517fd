"""The loss on conversations, which are packed into rows without attention between them."""

from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

from p2ptrain.tasks._data.tokens.examples import IGNORED, Example
from p2ptrain.tasks.models import pretrained
from p2ptrain.tasks.models._loss import through_head
from p2ptrain.tasks.models.gpt import Llama
from p2ptrain.trainer import losses
from p2ptrain.trainer.layers import ModelProxy
from p2ptrain.trainer.weights.evaluate import WEIGHT

ROW_TOKENS = 1024
"""Masked attention takes time for all pairs in a row, so rows stay about this short."""


def collate(examples: list[Any]) -> Tensor | Example:
    if isinstance(examples[0], Tensor):
        return torch.stack(examples)
    return {
        "input_ids": pad_sequence([one["input_ids"] for one in examples], batch_first=True),
        "labels": pad_sequence([one["labels"] for one in examples], batch_first=True, padding_value=IGNORED),
        "weight": torch.stack([one["weight"] for one in examples]),
    }


def pack(lengths: list[int]) -> list[list[int]]:
    """Deal examples into rows of similar length: the longest first, each to the shortest row."""
    count = max(1, round(sum(lengths) / max(ROW_TOKENS, *lengths)))
    rows, filled = [list[int]() for _ in range(count)], [0] * count
    for example in sorted(range(len(lengths)), key=lambda at: -lengths[at]):
        rows[row := filled.index(min(filled))].append(example)
        filled[row] += lengths[example]
    return rows


def loss(net: Any, batch: Example) -> tuple[Tensor, dict[str, Tensor]]:
    """Return each example's nats per trained token. In gradients and evaluations, all tokens count alike."""
    inputs, targets, weight = batch["input_ids"][:, :-1], batch["labels"][:, 1:], batch["weight"]
    is_trained, width = targets != IGNORED, inputs.shape[1]
    lengths = (is_trained * torch.arange(1, width + 1, device=inputs.device)).amax(1).tolist()
    can_pack = not isinstance(net, ModelProxy) and getattr(net, "separates_examples", False)
    rows = pack(lengths) if can_pack else [[at] for at in range(len(lengths))]
    # For each place in the rows, the index of its token in the flattened batch; -1 at a row's unused end.
    sources = [torch.cat([at * width + torch.arange(lengths[at]) for at in row]) for row in rows]
    source = pad_sequence(sources, batch_first=True, padding_value=-1).to(inputs.device)
    chosen = is_trained.flatten()[source] & (source >= 0)
    options = {"position_ids": source % width} if len(rows) < len(lengths) else {}
    wanted = targets.flatten()[source[chosen]]
    nats, likeliest = _scored(net, inputs.flatten()[source], options, chosen, wanted)

    def means(values: Tensor) -> Tensor:
        placed = values.new_zeros(targets.numel()).index_put((source[chosen],), values)
        return placed.view_as(targets).sum(1) / is_trained.sum(1)

    if not torch.is_grad_enabled():
        return means(nats), {"accuracy": means((likeliest == wanted).float()), WEIGHT: weight}
    # The gradient must not depend on how a batch is split, nor the reported loss on how long the answers are.
    weighted = means(nats) * weight
    return weighted + (weighted / weight.mean() - weighted).detach(), {}


def _scored(net: Any, tokens: Tensor, options: Any, chosen: Tensor, wanted: Tensor) -> tuple[Tensor, Tensor]:
    if type(net) is Llama:
        return losses.next_token(net.model(tokens)[chosen], net.lm_head.weight, wanted)
    if not isinstance(net, ModelProxy) and getattr(net, "has_plain_head", False):
        hidden = pretrained.hidden_states(net, tokens, **options)[chosen]
        return through_head(net, hidden, wanted)
    scores = net(input_ids=tokens, use_cache=False, **options).logits[chosen].float()
    return cross_entropy(scores, wanted, reduction="none"), scores.argmax(1)
