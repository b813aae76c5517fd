"""A task as one of several peers sees it that hold different columns: same net, same loss, fewer columns.

A net whose output is the sum of what several peers' nets say of a row, each from its own columns.

One of these nets is here. What the others say stands in a table that they fill, each with its rows in its own
order. So each trains by itself towards what the others leave unexplained (block coordinate descent, as FedBCD
1912.11187), and the loss is that of all columns together.

What one of several peers holds: some columns, most of the rows, in an order of its own.

The data sets here are whole on every computer, so this is cut out of them, and the number of a row is its
identifier. Nothing else may depend on that: rows are matched as if each peer had brought a table of its own.

How peers without the answers are trained: towards where the one that has them wants the sum.

That one finds, for each row, the gradient g of the loss at the sum s. Softmax cross-entropy is curved by no
more than c = 1/2 (Böhning 1992), so at any other sum t it is at most loss(s) + g(t - s) + c/2 |t - s|^2. But
for a constant that is c/2 |t - goal|^2 with goal = s - g/c: who comes nearer to the goal lowers the bound,
however long ago s was the sum.

Peers hold different columns of the same rows: what each knows, and the net that adds up what all say.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.types import Ranges
from p2ptrain.trainer.data.loader import Source, tensors_of
from p2ptrain.trainer.data.partition import VALIDATION_SHARE
from p2ptrain.trainer.data.row_names import ABSENT, hashed, places, unpack
from p2ptrain.trainer.data.splits import Selection, Splits, load
from p2ptrain.trainer.layers import Standin, entering
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import permutation
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.weights.blobs import Buffer
from p2ptrain.trainer.weights.evaluate import evaluating
from p2ptrain.trainer.weights.vector import Spec

CURVATURE = 0.25
"""Half of the bound: so the loss is sure to fall on the first half of the way to a goal. Most rows are curved
less, and peers reckon with each other's moves: 1/4 was best of 1/8 to 1/2 on rows held out from training."""

Loss = Callable[[nn.Module, Any], Any]


def goals(loss: Loss, net: nn.Module, batch: Any, sums: Tensor) -> Tensor:
    """Return where a loss wants the sums of a batch, in their shape."""
    return sums - gradient(loss, net, batch, sums) / CURVATURE


def gradient(loss: Loss, net: nn.Module, batch: Any, sums: Tensor) -> Tensor:
    """Return the gradient of the loss of each row, shape (rows, numbers).

    Args:
        loss: of a task.
        net: is not asked.
        batch: the rows with their answers.
        sums: what the loss is given as the output of the net.
    """
    with torch.enable_grad():
        sums = sums.detach().requires_grad_()
        result = loss(Standin(net, lambda _: sums), batch)
        losses: Tensor = result[0] if isinstance(result, tuple) else result
        total = losses.sum() if losses.ndim else losses * len(sums)
        return torch.autograd.grad(total, sums)[0]


def is_bounded(loss: Loss, net: nn.Module, batch: Any, sums: Tensor) -> bool:
    """Say whether a loss looks like softmax cross-entropy: what all classes gain alike changes nothing."""
    if sums.ndim != 2:
        return False
    slope = gradient(loss, net, batch, sums)
    return bool(slope.abs().max() <= 1 and slope.sum(1).abs().max() < 1e-3)


def distance(sums: Tensor, goals: Tensor) -> Tensor:
    """Return the part of the bound that depends on the sums: one number a row."""
    return CURVATURE / 2 * (sums - goals).square().sum(1)


MISSING_SHARE = 0.02
"""Of the rows: others know these, this peer does not (guess)."""


class Holding(NamedTuple):
    """Of one peer.

    part: which one it is, of so many.
    columns: in the last dimension of what enters the net.
    """

    seed: int
    part: int
    parts: int
    columns: slice

    def rows(self, split: str, count: int) -> Tensor:
        """Return which of `count` rows it holds, in its order: int64."""
        mixed = permutation(count, f"rows {split}", self.seed, self.part)
        return mixed[: held(count)]

    def names(self, split: str, rows: Tensor) -> list[bytes]:
        """Return the hashed identifiers of rows."""
        return [hashed(f"{split} {number}", self.seed) for number in rows.tolist()]

    def cut(self, numbers: Tensor) -> Tensor:
        """Return what it knows of them: zeros are where others' columns would be."""
        own = torch.zeros_like(numbers)
        own[..., self.columns] = numbers[..., self.columns]
        return own


def held(count: int) -> int:
    """Return how many of so many rows each peer holds."""
    return count - round(MISSING_SHARE * count)


def is_held_out(names: Sequence[bytes]) -> Tensor:
    """Say which rows nobody trains on: all peers choose the same without a word."""
    return torch.tensor([name[0] < VALIDATION_SHARE * 256 for name in names])


def columns_of(part: int, parts: int, widths: Sequence[int]) -> slice:
    """Return a part's columns: as many features for everyone as can be, each of them whole.

    Args:
        part: from 0.
        parts: in all.
        widths: columns of each feature.

    Raises:
        ManifestError: there are fewer features than parts.
    """
    if len(widths) < parts:
        raise ManifestError(
            f"{len(widths)} features cannot be divided among {parts} peers", "make the swarm with fewer parts"
        )
    ends = [0, *accumulate(widths)]
    borders = [ends[len(widths) * one // parts] for one in range(parts + 1)]
    begin, end = list(pairwise(borders))[part]
    return slice(begin, end)


class Joint(nn.Module):
    """The own net, and what all said last.

    Args:
        net: takes own columns only.
        part: whose net that is.
        shape: of the table: peers, rows of each, numbers a row.
        has_goals: whether some peers have no answers.

    Attributes:
        given: the table. It is in the vector of weights, so it is written, fetched and checked as those are.
        goals: where the first peer, who has the answers, wants the sum of each of its rows, see `goals.py`;
            among the weights too if `has_goals`.
        places: where each own row is in each peer's part of the table; negative: that peer does not hold it.
        rows: which own rows the net is asked about next.
        haste: so much farther than this net the sum is expected to move, because others move too.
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
        self.haste = 0.0

    def forward(self, numbers: Tensor) -> Tensor:
        said: Tensor = self.net(numbers)
        before = self.given[self.part, self.rows].view(said.shape)
        total = self.sum_of(self.rows).view(said.shape) - before + said
        if self.training and self.haste:
            with evaluating(self.net):  # chance, such as dropout, must not be taken for a change
                change = self.net(numbers) - before
            total = total + self.haste * change
        return total

    def sum_of(self, rows: Tensor) -> Tensor:
        """Return what all said last of these rows, added up: shape (rows, numbers)."""
        places = self.places[:, rows]
        peers = torch.arange(len(places), device=rows.device).unsqueeze(1)
        said = self.given[peers, places.clamp(min=0)]
        return (said * (places >= 0).unsqueeze(2)).sum(0)


HASTE = 0.5
"""Of what one peer changes, each other one is expected to change so much in the same direction (measured)."""

AT_ONCE = 4096
"""Rows that the net is asked about together."""


class Columns:
    """The own columns, and what the own net says from them. Call it with the generators borrowed.

    Attributes:
        task: for a `Trainer`; its batches begin with the numbers of their rows.
        splits: of its data.
        net: the one in training, once it is there.
        names: of all rows, hashed, in the own order.
        part: whose columns these are.
        has_answers: of the rows that are trained on.

    Raises:
        ManifestError: this task's data have no columns that could be divided, or too few.
    """

    net: Joint

    def __init__(self, task: Task, cfg: Any, device: torch.device, setup: Setup) -> None:
        self._whole, self._cfg = task, cfg
        data = {split: _tensors(task, cfg, split) for split in ("train", "test")}
        widths = _widths(task, cfg, data["train"][0])
        self.part = setup.slot % setup.parts
        self._has_goals = setup.answers == "one"
        self.has_answers = self.part == 0 or not self._has_goals
        holding = Holding(setup.seed, self.part, setup.parts, columns_of(self.part, setup.parts, widths))
        self.names: list[bytes] = []
        sources, kept = [], []
        for split, tensors in data.items():
            rows = holding.rows(split, len(tensors[0]))
            names = holding.names(split, rows)
            numbers = torch.arange(len(rows)) + len(self.names)
            answers = [tensor[rows] for tensor in tensors[1:]]
            if split == "train" and not self.has_answers:
                answers = [torch.zeros_like(tensor) for tensor in answers]
            mine = [holding.cut(tensors[0][rows]), *answers]
            sources.append(Source(TensorDataset(numbers, *mine), device))
            kept.append(is_held_out(names))
            self.names += names
        self._sources = sources
        train, test = sources
        everything = Selection(test, torch.arange(len(test)))
        trained, held_out = ((~kept[0]).nonzero().squeeze(1), kept[0].nonzero().squeeze(1))
        if not self.has_answers:
            held_out = trained[: len(held_out)]  # there are no goals for others
        self.splits = Splits(Selection(train, trained), Selection(train, held_out), everything, everything)
        shape = (setup.parts, sum(held(len(tensors[0])) for tensors in data.values()), self._outputs())
        self.task = replace(
            task,
            model=lambda cfg: Joint(task.model(cfg), self.part, shape, has_goals=self._has_goals),
            loss=self._loss if self.has_answers else self._distance,
            sample=None,
            evaluate=self._evaluate,
            prepare=lambda cfg, batch, training: (
                batch[0],
                *task.prepared(cfg, tuple(batch[1:]), training),
            ),
        )

    def _loss(self, net: nn.Module, batch: Any) -> Any:
        return self._whole.loss(_asked(net, batch), batch[1:])

    def _distance(self, net: nn.Module, batch: Any) -> Tensor:
        """Return how far the sums of rows are from their goals; rows without one count nothing."""
        enters = entering(self._whole.loss, net, batch[1:])
        assert enters is not None
        sums = _asked(net, batch)(enters)
        joint = _joint(net)
        places = joint.places[0, batch[0]]
        aims = joint.goals[places.clamp(min=0)]
        return distance(sums, aims) * (places >= 0)

    def _evaluate(self, net: nn.Module, batch: Any) -> Any:
        """Measure; all peers have the answers of the test, which is for reports only."""
        if not self.has_answers and batch[0][0] < len(self._sources[0]):
            return self._distance(net, batch)
        return (self._whole.evaluate or self._whole.loss)(_asked(net, batch), batch[1:])

    def _outputs(self) -> int:
        """Return how many numbers the net gives for a row."""
        batch = self._whole.prepared(self._cfg, tuple(self._sources[0].take(torch.arange(2))[1:]), False)
        net = self._whole.model(self._cfg).to(batch[0].device)
        enters = entering(self._whole.loss, net, batch)
        if enters is None:
            raise _closed(self._whole, "its loss gives the net something else than one tensor")
        with evaluating(net):
            sums = net(enters)
        if self._has_goals and not is_bounded(self._whole.loss, net, batch, sums):
            raise ManifestError(
                f"the task {self._whole.name} chooses no classes: late gradients could do harm",
                "let all peers have the answers: `--set answers=all`",
            )
        return int(sums.numel()) // 2

    def train(self, net: nn.Module) -> None:
        """Take over the net that is being trained."""
        assert isinstance(net, Joint)
        self.net = net
        self._aim()

    def refresh(self) -> None:
        """Put what the net says now of all own rows into the own part of the table."""
        net, given = self.net, self.net.given[self.part]
        with evaluating(net):
            for source in self._sources:
                for begin in range(0, len(source), AT_ONCE):
                    some = torch.arange(begin, min(begin + AT_ONCE, len(source)), device=source.place)
                    batch = self.task.prepared(self._cfg, source.take(some), False)
                    enters = entering(self.task.loss, net, batch)
                    assert enters is not None
                    given[batch[0]] = net.net(enters).flatten(1)
        self._aim()

    def _aim(self) -> None:
        """Find where the answers want the sums of all rows that are trained on."""
        if not (self._has_goals and self.has_answers):
            return
        net, training = self.net, self.splits.training
        for begin in range(0, len(training), AT_ONCE):
            rows = training.take(slice(begin, begin + AT_ONCE))
            batch = self.task.prepared(self._cfg, rows, False)
            sums = net.sum_of(batch[0])
            net.goals[batch[0]] = goals(self._whole.loss, net, batch[1:], sums)

    def match(self, part: int, own: Buffer, other: Buffer) -> None:
        """Find the own rows in another peer's order, by names that both have blinded.

        Raises:
            WeightsError: there is no such part, these are no names, or hardly any is known here.
        """
        if not 0 <= part < len(self.net.places) or part == self.part:
            raise WeightsError(f"there is no other part {part} of the columns")
        found = places(*(unpack(names, len(self.names)) for names in (own, other)))
        if found.count(ABSENT) > len(found) // 2:
            raise WeightsError("hardly any of the own rows is among those of that peer")
        self.net.places[part] = torch.tensor(found, device=self.net.places.device)

    @property
    def usual_norm(self) -> float:
        """The length of a table of ones: the own one may be empty when others' come."""
        return math.sqrt(self.net.given[0].numel())

    def reckon_with(self, others: int) -> None:
        """So many peers train at the same time."""
        self.net.haste = HASTE * others

    def layers(self, spec: Spec) -> tuple[Layer, ...]:
        """Return where each part of the table lies in the vector of weights."""
        begin = next(entry.offset for entry in spec.entries if entry.name == "given")
        size = self.net.given[0].numel()
        tables: list[Ranges] = [
            ((begin + part * size, begin + (part + 1) * size),) for part in range(len(self.net.given))
        ]
        if self._has_goals:
            begin = next(entry.offset for entry in spec.entries if entry.name == "goals")
            tables[0] += ((begin, begin + size),)
        return tuple(Layer(ranges, 1.0) for ranges in tables)


def _joint(net: nn.Module) -> Joint:
    """Return the net, or the one behind what stands in for it."""
    joint = net if isinstance(net, Joint) else net.net
    assert isinstance(joint, Joint)
    return joint


def _asked(net: nn.Module, batch: Any) -> nn.Module:
    """Tell the net which rows come next."""
    _joint(net).rows = batch[0]
    return net


def _tensors(task: Task, cfg: Any, split: str) -> tuple[Tensor, ...]:
    tensors = tensors_of(load(task, cfg, split))
    if tensors is None or task.collate is not None or len(tensors) < 2:
        raise _closed(task, "its data are no table of rows with an answer each")
    return tensors


def _widths(task: Task, cfg: Any, numbers: Tensor) -> Sequence[int]:
    return [1] * numbers.shape[-1] if task.features is None else task.features(cfg)


def _closed(task: Task, why: str) -> ManifestError:
    return ManifestError(
        f"the task {task.name} cannot be divided by columns: {why}",
        "choose another task, or `mode=horizontal`",
    )
