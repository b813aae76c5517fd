"""Vertical federated learning, in which peers hold different columns of the same rows.

The joint output is the sum of each peer's output on its own columns. Peers share their outputs in a table,
each in its own row order. Each peer trains on what the others leave unexplained (block coordinate descent, as
in FedBCD, 1912.11187), so the loss is that of all columns together.

Peers without labels train towards goals set by the peer that has them. For each row, it computes the loss
gradient g at the sum s. The curvature of softmax cross-entropy is at most c = 1/2 (Böhning 1992), so the loss
at any sum t is at most loss(s) + g(t - s) + c/2 |t - s|^2. Up to a constant, that is c/2 |t - goal|^2 with
goal = s - g/c. Approaching the goal lowers the bound, however stale s is.

Every computer has the whole dataset, from which a peer's share is cut, with row numbers as identifiers.
Nothing else may rely on this: rows are matched as if each peer had brought its own table.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.types import Ranges
from p2ptrain.trainer.data.loader import BatchLoader, Selection, Splits, load, tensors_of
from p2ptrain.trainer.data.partition import VALIDATION_SHARE
from p2ptrain.trainer.data.row_names import ABSENT, hashed, match_rows, unpack
from p2ptrain.trainer.layers import ModelProxy, model_input
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import permutation
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.weights.blobs import Buffer
from p2ptrain.trainer.weights.evaluate import evaluating
from p2ptrain.trainer.weights.vector import VectorSpec

CURVATURE = 0.25
"""Half the bound, so the loss is sure to fall for the first half of the way to a goal. Most rows have less
curvature, and peers anticipate each other's moves. Best of 1/8 to 1/2 on validation rows (measured)."""

Loss = Callable[[nn.Module, Any], Any]

MISSING_SHARE = 0.02
"""The share of rows that each peer lacks (guess)."""

LOOKAHEAD = 0.5
"""Each other peer is expected to follow a local change by this fraction (measured)."""

BATCH_ROWS = 4096
"""Rows per inference batch."""


def goals(loss: Loss, net: nn.Module, batch: Any, sums: Tensor) -> Tensor:
    """Return the goal for each of a batch's sums."""
    return sums - gradient(loss, net, batch, sums) / CURVATURE


def gradient(loss: Loss, net: nn.Module, batch: Any, sums: Tensor) -> Tensor:
    """Return each row's loss gradient, shape (rows, outputs), as if the model had output `sums`."""
    with torch.enable_grad():
        sums = sums.detach().requires_grad_()
        result = loss(ModelProxy(net, lambda _: sums), batch)
        losses: Tensor = result[0] if isinstance(result, tuple) else result
        total = losses.sum() if losses.ndim else losses * len(sums)
        return torch.autograd.grad(total, sums)[0]


def is_bounded(loss: Loss, net: nn.Module, batch: Any, sums: Tensor) -> bool:
    """Return whether a loss looks like softmax cross-entropy: bounded slope, invariant to a shift."""
    if sums.ndim != 2:
        return False
    slope = gradient(loss, net, batch, sums)
    return bool(slope.abs().max() <= 1 and slope.sum(1).abs().max() < 1e-3)


def distance(sums: Tensor, goals: Tensor) -> Tensor:
    """Return the part of the bound that depends on the sums, per row."""
    return CURVATURE / 2 * (sums - goals).square().sum(1)


class VerticalShard(NamedTuple):
    """One peer's share: some columns (the input's last dimension) and most rows, in its own order."""

    seed: int
    part: int
    parts: int
    columns: slice

    def rows(self, split: str, count: int) -> Tensor:
        """Return the int64 indices of the rows that the peer holds."""
        mixed = permutation(count, f"rows {split}", self.seed, self.part)
        return mixed[: held(count)]

    def names(self, split: str, rows: Tensor) -> list[bytes]:
        """Return the hashed identifiers of rows."""
        return [hashed(f"{split} {number}", self.seed) for number in rows.tolist()]

    def cut(self, values: Tensor) -> Tensor:
        """Zero out the other peers' columns."""
        own = torch.zeros_like(values)
        own[..., self.columns] = values[..., self.columns]
        return own


def held(count: int) -> int:
    """Return how many of `count` rows each peer holds."""
    return count - round(MISSING_SHARE * count)


def is_held_out(names: Sequence[bytes]) -> Tensor:
    """Return a mask of the validation rows. All peers pick the same ones without communicating."""
    return torch.tensor([name[0] < VALIDATION_SHARE * 256 for name in names])


def columns_of(part: int, parts: int, widths: Sequence[int]) -> slice:
    """Return a part's columns, dividing whole features of the given `widths` as evenly as possible.

    Raises:
        ManifestError: there are fewer features than parts.
    """
    if len(widths) < parts:
        raise ManifestError(
            f"{len(widths)} features cannot be divided among {parts} peers",
            "create the swarm with fewer parts",
        )
    ends = [0, *accumulate(widths)]
    return slice(ends[len(widths) * part // parts], ends[len(widths) * (part + 1) // parts])


class JointModel(nn.Module):
    """The local model plus every peer's latest outputs.

    Args:
        shape: the table's shape: (peers, rows, outputs).
        has_goals: whether some peers lack labels.

    Attributes:
        given: the table. It is part of the weight vector, so it is sent and validated like weights.
        goals: the first peer's goal for each of its rows. Part of the vector if `has_goals`.
        places: each local row's index in each peer's table; negative if the peer lacks it.
        rows: the local rows of the next batch.
        lookahead: how far the other peers are expected to move the sum, relative to the local change.
    """

    given: Tensor
    goals: Tensor
    places: Tensor

    def __init__(
        self, net: nn.Module, part: int, shape: tuple[int, int, int], *, has_goals: bool = False
    ) -> None:
        super().__init__()
        self.net, self.part = net, part
        self.register_buffer("given", torch.zeros(shape))
        self.register_buffer("goals", torch.zeros(shape[1:]), persistent=has_goals)
        self.register_buffer("places", torch.full(shape[:2], -1))
        self.places[part] = torch.arange(shape[1])
        self.rows = torch.zeros(0, dtype=torch.int64)
        self.lookahead = 0.0

    def forward(self, values: Tensor) -> Tensor:
        outputs: Tensor = self.net(values)
        before = self.given[self.part, self.rows].view(outputs.shape)
        total = self.sum_of(self.rows).view(outputs.shape) - before + outputs
        if self.training and self.lookahead:
            with evaluating(self.net):  # dropout noise must not count as a change
                change = self.net(values) - before
            total = total + self.lookahead * change
        return total

    def sum_of(self, rows: Tensor) -> Tensor:
        """Return the sum of all peers' latest outputs, shape (rows, outputs)."""
        places = self.places[:, rows]
        peers = torch.arange(len(places), device=rows.device).unsqueeze(1)
        outputs = self.given[peers, places.clamp(min=0)]
        return (outputs * (places >= 0).unsqueeze(2)).sum(0)


class VerticalTask:
    """Adapts a task to the local columns. Borrow the generators before calling it.

    Attributes:
        task: the adapted task. Its batches start with their row numbers.
        net: the model in training, set by `bind`.
        names: the hashed names of all rows, in local order.
        has_answers: whether this node has the training labels.

    Raises:
        ManifestError: the task's data cannot be split by columns, or has too few.
    """

    net: JointModel

    def __init__(self, task: Task, cfg: Any, device: torch.device, setup: Setup) -> None:
        self._original, self._cfg = task, cfg
        data = {split: _tensors(task, cfg, split) for split in ("train", "test")}
        widths = task.features(cfg) if task.features else [1] * data["train"][0].shape[-1]
        self.part = setup.slot % setup.parts
        self._has_goals = setup.answers == "one"
        self.has_answers = self.part == 0 or not self._has_goals
        shard = VerticalShard(setup.seed, self.part, setup.parts, columns_of(self.part, setup.parts, widths))
        self.names: list[bytes] = []
        sources, kept = [], []
        for split, tensors in data.items():
            rows = shard.rows(split, len(tensors[0]))
            names = shard.names(split, rows)
            row_ids = torch.arange(len(rows)) + len(self.names)
            labels = [tensor[rows] for tensor in tensors[1:]]
            if split == "train" and not self.has_answers:
                labels = [torch.zeros_like(tensor) for tensor in labels]
            mine = [shard.cut(tensors[0][rows]), *labels]
            sources.append(BatchLoader(TensorDataset(row_ids, *mine), device))
            kept.append(is_held_out(names))
            self.names += names
        self._sources = sources
        train, test = sources
        everything = Selection(test, torch.arange(len(test)))
        trained, held_out = ((~kept[0]).nonzero().squeeze(1), kept[0].nonzero().squeeze(1))
        if not self.has_answers:
            held_out = trained[: len(held_out)]  # only training rows have goals
        self.splits = Splits(Selection(train, trained), Selection(train, held_out), everything, everything)
        shape = (setup.parts, len(self.names), self._outputs())
        self.task = replace(
            task,
            model=lambda cfg: JointModel(task.model(cfg), self.part, shape, has_goals=self._has_goals),
            loss=self._loss if self.has_answers else self._distance,
            sample=None,
            gallery=None,
            text=None,
            evaluate=self._evaluate,
            prepare=lambda cfg, batch, training: (
                batch[0],
                *task.prepared(cfg, tuple(batch[1:]), training),
            ),
        )

    def _loss(self, net: nn.Module, batch: Any) -> Any:
        return self._original.loss(_with_rows(net, batch), batch[1:])

    def _distance(self, net: nn.Module, batch: Any) -> Tensor:
        """Return each row's distance from its goal, or zero if it has none."""
        net_input = model_input(self._original.loss, net, batch[1:])
        assert net_input is not None
        sums = _with_rows(net, batch)(net_input)
        joint = _joint(net)
        places = joint.places[0, batch[0]]
        targets = joint.goals[places.clamp(min=0)]
        return distance(sums, targets) * (places >= 0)

    def _evaluate(self, net: nn.Module, batch: Any) -> Any:
        """Evaluate a batch. All peers have the test labels, which are used only for reports."""
        if not self.has_answers and batch[0][0] < len(self._sources[0]):
            return self._distance(net, batch)
        return (self._original.evaluate or self._original.loss)(_with_rows(net, batch), batch[1:])

    def _outputs(self) -> int:
        """Return the number of outputs per row."""
        batch = self._original.prepared(self._cfg, tuple(self._sources[0].take(torch.arange(2))[1:]), False)
        net = self._original.model(self._cfg).to(batch[0].device)
        net_input = model_input(self._original.loss, net, batch)
        if net_input is None:
            raise _unsplittable(self._original, "its loss does not call the model with a single tensor")
        with evaluating(net):
            sums = net(net_input)
        if self._has_goals and not is_bounded(self._original.loss, net, batch, sums):
            raise ManifestError(
                f"the task {self._original.name} is not a classification, so stale gradients could do harm",
                "give all peers the labels: `--set answers=all`",
            )
        return int(sums.numel()) // 2

    def bind(self, net: nn.Module) -> None:
        assert isinstance(net, JointModel)
        self.net = net
        self._update_goals()

    def refresh(self) -> None:
        """Write the model's current output for every local row into the table."""
        net, given = self.net, self.net.given[self.part]
        with evaluating(net):
            for source in self._sources:
                for some in torch.split(torch.arange(len(source), device=source.index_device), BATCH_ROWS):
                    batch = self.task.prepared(self._cfg, source.take(some), False)
                    net_input = model_input(self.task.loss, net, batch)
                    assert net_input is not None
                    given[batch[0]] = net.net(net_input).flatten(1)
        self._update_goals()

    def _update_goals(self) -> None:
        """Recompute the goals of all training rows."""
        if not (self._has_goals and self.has_answers):
            return
        net, training = self.net, self.splits.training
        for begin in range(0, len(training), BATCH_ROWS):
            rows = training.take(slice(begin, begin + BATCH_ROWS))
            batch = self.task.prepared(self._cfg, rows, False)
            sums = net.sum_of(batch[0])
            net.goals[batch[0]] = goals(self._original.loss, net, batch[1:], sums)

    def match(self, part: int, own: Buffer, other: Buffer) -> None:
        """Align the local rows with a peer's, using names that both have blinded.

        Raises:
            WeightsError: the part or the names are invalid, or too few rows match.
        """
        if not 0 <= part < len(self.net.places) or part == self.part:
            raise WeightsError(f"there is no other part {part} of the columns")
        found = match_rows(*(unpack(names, len(self.names)) for names in (own, other)))
        if found.count(ABSENT) > len(found) // 2:
            raise WeightsError("that peer has hardly any of the local rows")
        self.net.places[part] = torch.tensor(found, device=self.net.places.device)

    @property
    def usual_norm(self) -> float:
        """The norm of a table of ones. The local table may still be empty when others arrive."""
        return math.sqrt(self.net.given[0].numel())

    def anticipate(self, others: int) -> None:
        """Set how many other peers train at the same time."""
        self.net.lookahead = LOOKAHEAD * others

    def layers(self, spec: VectorSpec) -> tuple[Layer, ...]:
        """Return the vector ranges of each peer's part of the table."""
        begin = next(entry.offset for entry in spec.entries if entry.name == "given")
        size = self.net.given[0].numel()
        tables: list[Ranges] = [
            ((begin + part * size, begin + (part + 1) * size),) for part in range(len(self.net.given))
        ]
        if self._has_goals:
            begin = next(entry.offset for entry in spec.entries if entry.name == "goals")
            tables[0] += ((begin, begin + size),)
        return tuple(Layer(ranges, 1.0) for ranges in tables)


def _joint(net: nn.Module) -> JointModel:
    """Return the joint model, unwrapping a proxy."""
    joint = net if isinstance(net, JointModel) else net.net
    assert isinstance(joint, JointModel)
    return joint


def _with_rows(net: nn.Module, batch: Any) -> nn.Module:
    """Tell the model which rows come next."""
    _joint(net).rows = batch[0]
    return net


def _tensors(task: Task, cfg: Any, split: str) -> tuple[Tensor, ...]:
    tensors = tensors_of(load(task, cfg, split))
    if tensors is None or task.collate is not None or len(tensors) < 2:
        raise _unsplittable(task, "its data is not a table of labelled rows")
    return tensors


def _unsplittable(task: Task, why: str) -> ManifestError:
    return ManifestError(
        f"the task {task.name} cannot be divided by columns: {why}",
        "choose another task, or `mode=horizontal`",
    )
