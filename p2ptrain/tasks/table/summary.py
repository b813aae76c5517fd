"""A table's summary: a member's network, and roughly where its rows lie.

Friends who never meet combine their summaries. Rows are made up around each member's clusters and answered by
that member's network, and a new network learns from them all (distillation; Hinton 2015, arXiv 1503.02531).
"""

import copy
import math
from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass
from typing import NamedTuple

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from p2ptrain.protocol.types import BlobId
from p2ptrain.tasks.table.config import Config
from p2ptrain.tasks.table.examples import data
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.data.loader import tensors_of

CLUSTERS, DIRECTIONS = 64, 32
"""At most so many clusters, unless there are more classes; and the main directions in which rows vary."""
ROWS_MAX, PASSES = 20_000, 10
"""The rows that are clustered, and the passes of k-means over them."""
STEPS, BATCH, RATE = 2000, 256, 0.01
VALUE_MAX = 1e6
"""No input or weight is larger, and squares of these stay finite."""


class Summary(NamedTuple):
    """weights: the member's network, as one vector.

    sizes, centres: each cluster's rows, and their mean of shape (clusters, inputs).
    directions, rest: how rows vary around their centres: together, of shape (directions, inputs), and singly.
    """

    weights: Tensor
    sizes: Tensor
    centres: Tensor
    directions: Tensor
    rest: Tensor

    def made_up(self, count: int, generator: torch.Generator) -> Tensor:
        chosen = torch.multinomial(self.sizes, count, replacement=True, generator=generator)
        together = torch.randn(count, len(self.directions), generator=generator) @ self.directions
        return (
            self.centres[chosen]
            + together
            + self.rest * torch.randn(count, len(self.rest), generator=generator)
        )


def summarise(weights: Tensor, inputs: Tensor, targets: Tensor, rows_min: int) -> Summary | None:
    """Return None if no cluster would have `rows_min` rows. A cluster has rows of one class."""
    classes = torch.zeros(len(targets)) if targets.is_floating_point() else targets
    thinning = 1 + len(inputs) // ROWS_MAX
    clusters, sizes = list[Tensor](), list[float]()
    for one in torch.unique(classes):
        rows = inputs[classes == one]
        some = rows[:: max(1, min(thinning, len(rows) // (2 * rows_min)))]
        found = _clusters(some, round(CLUSTERS * len(rows) / len(inputs)), rows_min)
        clusters += found
        sizes += [len(cluster) * len(rows) / len(some) for cluster in found]
    if not clusters:
        return None
    offsets = torch.cat([one - one.mean(0) for one in clusters])
    offsets /= math.sqrt(max(1, len(offsets) - len(clusters)))
    # With as many directions as rows, these would span the rows themselves.
    count = max(1, min(DIRECTIONS, inputs.shape[1], len(offsets) // rows_min))
    with torch.random.fork_rng([]):  # the steps that follow must not depend on whether there is a server
        _, spreads, axes = torch.svd_lowrank(offsets, count, niter=4)
    directions = (axes * spreads).T.contiguous()
    rest = (offsets.square().sum(0) - directions.square().sum(0)).clamp(min=0).sqrt()
    return Summary(
        weights, torch.tensor(sizes), torch.stack([one.mean(0) for one in clusters]), directions, rest
    )


def _clusters(rows: Tensor, wanted: int, rows_min: int) -> list[Tensor]:
    """Divide rows by k-means. The rows of a cluster that is too small go to the others."""
    if len(rows) < rows_min:
        return []
    count = max(1, min(wanted, len(rows) // (2 * rows_min)))
    centres = rows[torch.linspace(0, len(rows) - 1, count).long()]
    for _ in range(PASSES):
        nearest = torch.cdist(rows, centres).argmin(1)
        found = [one for at in range(len(centres)) if len(one := rows[nearest == at]) >= rows_min]
        centres = torch.stack([one.mean(0) for one in found])
    return found


def decode(content: bytes, net: nn.Module) -> Summary:
    """Raises ValueError unless it is a summary for this network."""
    try:
        found = Summary(**load(content))
    except SafetensorError, TypeError, KeyError, RuntimeError:
        raise ValueError("is no summary of a table") from None
    inputs = next(one.in_features for one in net.modules() if isinstance(one, nn.Linear))
    clusters, directions = found.sizes.numel(), found.directions.numel() // inputs
    weights = sum(one.numel() for one in net.parameters())
    shapes = (weights,), (clusters,), (clusters, inputs), (directions, inputs), (inputs,)
    if not clusters or any(
        (one.shape, one.dtype) != (shape, torch.float32) for one, shape in zip(found, shapes, strict=True)
    ):
        raise ValueError("does not fit the model")
    if not (all((one.abs() <= VALUE_MAX).all() for one in found) and (found.sizes > 0).all()):
        raise ValueError("has impossible values")
    return found


def combine(net: nn.Module, summaries: list[Summary]) -> None:
    """Train a network that has its first weights to answer as each member's does, around that member's rows.

    A member counts by the root of its rows, and for at most twice the median member, as it does in training.
    """
    roots = torch.stack([one.sizes.sum() for one in summaries]).sqrt()
    roots = roots.clamp(roots.median() / 8, 2 * roots.median())
    counts = (BATCH * roots / roots.sum()).ceil().long().tolist()
    generator, device = torch.Generator().manual_seed(0), next(net.parameters()).device
    teachers = [_with_weights(net, one.weights.to(device)) for one in summaries]
    optimizer = torch.optim.Adam(net.parameters(), RATE, fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, RATE, STEPS, pct_start=0.1)
    net.eval()  # made-up rows never run out, so dropout has nothing to prevent
    with doing("combining the members' summaries", STEPS) as activity, torch.enable_grad():
        for activity.done in range(STEPS):
            rows = [
                one.made_up(count, generator).to(device) for one, count in zip(summaries, counts, strict=True)
            ]
            wanted = torch.cat([teacher(some) for teacher, some in zip(teachers, rows, strict=True)])
            given, wanted = net(torch.cat(rows)), wanted.nan_to_num(0, 0, 0)
            loss = cross_entropy(given, wanted.softmax(1)) if wanted.shape[1] > 1 else mse_loss(given, wanted)
            optimizer.zero_grad()
            torch.autograd.backward(loss)
            optimizer.step()
            schedule.step()


def _with_weights(net: nn.Module, weights: Tensor) -> nn.Module:
    teacher = copy.deepcopy(net).eval().requires_grad_(False)
    vector_to_parameters(weights, teacher.parameters())
    return teacher


@dataclass(frozen=True)
class TableHead:
    """Implements `trainer.head.Head`. The whole network comes from the summaries."""

    cfg: Config

    def stamp(self) -> str:
        return ""  # the trainer identifies a table's rows by itself

    def parameters(self, net: nn.Module) -> list[nn.Parameter]:
        return list(net.parameters())

    def summarise(self, net: nn.Module) -> Generator[float, None, tuple[bytes, int] | None]:
        yield from ()  # it is done at once, before the weights change
        inputs, targets = tensors_of(data(self.cfg, "train")) or ()
        weights = parameters_to_vector(net.parameters()).detach().float().cpu()
        found = summarise(weights, inputs, targets, self.cfg.cluster_min or 0)
        return found and (save(found._asdict()), round(float(found.sizes.sum())))

    def solve(
        self, net: nn.Module, blobs: Iterable[BlobId], read: Callable[[BlobId], bytes]
    ) -> dict[BlobId, str]:
        summaries, refused = [], {}
        for blob in blobs:
            try:
                summaries.append(decode(read(blob), net))
            except ValueError as error:
                refused[blob] = str(error)
        if summaries:
            student = copy.deepcopy(net).requires_grad_()
            combine(student, summaries)
            net.load_state_dict(student.state_dict())
        return refused
