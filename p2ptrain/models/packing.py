"""The loss on conversations, which are packed into rows without attention between them."""

from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, pad
from torch.nn.utils.rnn import pad_sequence

from p2ptrain.data.tokens.examples import IGNORED, REHEARSED, Example
from p2ptrain.models import pretrained
from p2ptrain.models.gpt import Llama
from p2ptrain.models.loss import through_head
from p2ptrain.trainer import losses
from p2ptrain.trainer.layers import ModelProxy
from p2ptrain.trainer.weights.evaluate import ANSWERS, WEIGHT

ROW_TOKENS = 1024
"""Masked attention takes time for all pairs in a row, so rows stay about this short."""

SHARED_MIN = 0.2
"""The share of a row's tokens that a shared start must save."""


def collate(examples: list[Any]) -> Tensor | Example:
    """Chats that the examples bring along become further rows. `own_weight` then has one value an example."""
    if isinstance(examples[0], Tensor):
        return torch.stack(examples)
    names = "input_ids", "labels", "weight"
    brought = [one for one in examples if f"{REHEARSED}weight" in one]
    if brought:
        rehearsed = [{name: one[REHEARSED + name] for name in names} for one in brought]
        own = [{name: one[name] for name in names} for one in examples]
        return _padded(own + rehearsed) | {"own_weight": _padded(own)["weight"]}
    return _padded(examples)


def _padded(examples: list[Example]) -> Example:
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
    if options and len(rows) == 1 and (shared := _shared_start(net, inputs, is_trained, lengths)):
        keeps = (source % width >= shared) | (source // width == rows[0][0])
        source, chosen = source[keeps][None], chosen[keeps][None]
        options = _after_shared_start(source[0] // width, source[0] % width, shared, net.dtype)
    wanted = targets.flatten()[source[chosen]]
    nats, likeliest = _scored(net, inputs.flatten()[source], options, chosen, wanted)

    def placed(values: Tensor) -> Tensor:
        return values.new_zeros(targets.numel()).index_put((source[chosen],), values).view_as(targets)

    means = placed(nats).sum(1) / is_trained.sum(1)
    own_weight = batch.get("own_weight", weight)
    count = len(own_weight)
    if not torch.is_grad_enabled():
        is_wrong = placed(likeliest != wanted)
        accuracy = 1 - is_wrong.sum(1) / is_trained.sum(1)
        metrics = {"accuracy": accuracy, ANSWERS: whole_answers(is_trained, is_wrong), WEIGHT: weight}
        return means[:count], {name: one[:count] for name, one in metrics.items()}
    # The gradient must not depend on how a batch is split, nor the reported loss on how long the answers are.
    weighted = means * weight
    trained = weighted[:count] + weighted[count:].sum() / count if count < len(weight) else weighted
    return trained + (weighted[:count] / own_weight.mean() - trained).detach(), {}


def whole_answers(is_trained: Tensor, is_wrong: Tensor) -> Tensor:
    """Return the share of each row's answers that have no wrong token. Both are bool (examples, tokens).

    Such an answer is also the one that the model writes if it always takes the likeliest token.
    """
    begins = is_trained & ~pad(is_trained, (1, -1))
    numbers = begins.cumsum(1)
    faults = torch.zeros_like(pad(numbers, (0, 1))).scatter_add(1, numbers, is_wrong.long())
    return 1 - (faults > 0).sum(1) / begins.sum(1)


def _shared_start(net: Any, inputs: Tensor, is_trained: Tensor, lengths: list[int]) -> int:
    """Return how many untrained tokens all examples begin with, if computing them once pays; otherwise 0.

    A system prompt can be most of a short chat. A GPU takes as long for one short row as for another.
    """
    if inputs.device.type != "cpu" or not getattr(net, "takes_masks", False):
        return 0
    is_shared = (inputs == inputs[0]).all(0) & ~is_trained.any(0)
    shared = int(is_shared.cumprod(0).sum())
    return shared if shared * (len(lengths) - 1) >= SHARED_MIN * sum(lengths) else 0


def _after_shared_start(examples: Tensor, positions: Tensor, shared: int, dtype: torch.dtype) -> Example:
    """Let each token see the shared start, and its own example up to itself."""
    sees = ((examples[:, None] == examples) | (positions < shared)).tril()
    mask = torch.zeros(sees.shape, dtype=dtype).masked_fill(~sees, torch.finfo(dtype).min)
    return {"position_ids": positions[None], "attention_mask": mask[None, None]}


def _scored(net: Any, tokens: Tensor, options: Any, chosen: Tensor, wanted: Tensor) -> tuple[Tensor, Tensor]:
    if type(net) is Llama:
        return losses.next_token(net.model(tokens)[chosen], net.lm_head.weight, wanted)
    if not isinstance(net, ModelProxy) and getattr(net, "has_plain_head", False):
        hidden = pretrained.hidden_states(net, tokens, **options)[chosen]
        return through_head(net, hidden, wanted)
    scores = net(input_ids=tokens, use_cache=False, **options).logits[chosen].float()
    return cross_entropy(scores, wanted, reduction="none"), scores.argmax(1)
