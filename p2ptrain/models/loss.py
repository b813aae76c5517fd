"""The loss of each next token, for any language model."""

from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2ptrain.models import pretrained, token_rows
from p2ptrain.models.gpt import Llama
from p2ptrain.trainer import losses
from p2ptrain.trainer.layers import ModelProxy


def next_token(net: Any, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Return each token's loss and the likeliest tokens.

    See `losses.next_token`. A stand-in for the model, as in a pipeline, must be called as a whole.
    """
    if type(net) is Llama:
        return losses.next_token(net.model(inputs).flatten(0, 1), net.lm_head.weight, targets)
    if not isinstance(net, ModelProxy) and getattr(net, "has_plain_head", False):
        hidden = pretrained.hidden_states(net, inputs).flatten(0, 1)
        return through_head(net, hidden, targets)
    scores = net(input_ids=inputs, use_cache=False).logits if hasattr(net, "generate") else net(inputs)
    scores = scores.flatten(0, 1).float()
    likeliest = targets[:0] if torch.is_grad_enabled() else scores.argmax(1)
    return cross_entropy(scores, targets, reduction="none"), likeliest


def through_head(net: Any, hidden: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    head = net.get_output_embeddings()
    return losses.next_token(hidden, head.weight, targets, token_rows.trained_rows(head))
