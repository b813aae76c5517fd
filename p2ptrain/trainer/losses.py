"""Losses that many tasks share."""

from torch import Tensor, nn
from torch.nn.functional import cross_entropy, one_hot


def classification(net: nn.Module, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
    """Return the cross-entropy in nats and whether the prediction is correct, both per example.

    Args:
        net: returns logits of shape (examples, classes).
        batch: inputs, and int64 labels of shape (examples,) or probabilities of shape (examples, classes).
    """
    inputs, classes = batch
    scores = net(inputs)
    losses = cross_entropy(scores, classes, reduction="none")
    truth = classes if classes.ndim == 1 else classes.argmax(1)
    return losses, {"accuracy": scores.argmax(1) == truth}


def smoothed(labels: Tensor, classes: int, share: float) -> Tensor:
    """Apply label smoothing (Szegedy 2015): `share`, from 0 to 1, is spread evenly over all classes.

    `labels` is int64 of any shape. The result has an extra dimension of size `classes`.
    """
    return one_hot(labels, classes) * (1 - share) + share / classes
