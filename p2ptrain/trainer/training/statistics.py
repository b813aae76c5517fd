"""Freezes the statistics of batch norm, for members whose data differ.

Each would normalise by its own batches, which removes just what tells its classes from the others'. The
common model, with the mean of their statistics, then fits nobody (FixBN, Zhong 2023, arXiv 2303.06530).
"""

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm


class Statistics:
    """The layers of a model that follow the statistics of its training batches."""

    def __init__(self, net: nn.Module) -> None:
        layers = (one for one in net.modules() if isinstance(one, _BatchNorm))
        self._layers = [one for one in layers if one.training and one.track_running_stats]

    def freeze(self, is_frozen: bool) -> bool:
        """Freeze or thaw them, and return whether that has changed the model."""
        changed = [one for one in self._layers if one.training == is_frozen]
        for layer in changed:
            layer.train(not is_frozen)
        return bool(changed)
