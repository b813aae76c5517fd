"""Splits a model into blocks of layers, and merges the blocks that different peers trained.

Each parameter becomes the mean over the peers that trained it, weighted by their steps; the rest stay as they
are. If the merged model is worse than the base, each update is evaluated alone, which finds bad updates even
when there are several. Those are dropped and false claims are reported. A line search then moves towards
the merged weights, by the longest step that is no worse than the base within one standard error.
"""

import math
from functools import lru_cache
from itertools import accumulate, groupby
from typing import ClassVar

from msgspec import Struct

from p2ptrain.coordination.bookkeeping import copy_to, describe_claim
from p2ptrain.coordination.claims import claim_limit
from p2ptrain.coordination.setting_types import NonNegative, Positive, PositiveInt
from p2ptrain.protocol.effects import Combine, Effect, Evaluate
from p2ptrain.protocol.inputs import Evaluated, Layer, LearnFailed
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Ranges, Ref, Slot

Block = tuple[int, int]
"""A half-open range of layer indices."""

BASE = Slot(Ref("base"))
JOINT = Slot(Ref("joint"))
LINE = {1.0: JOINT, 0.5: Slot(Ref("half")), 0.25: Slot(Ref("quarter"))}
"""The slot for each step size from the base towards the merged weights."""

ALONE = LINE[0.5]
"""The slot for evaluating single updates. The line search never runs at the same time."""


class BlockConfig(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings of every strategy that trains in blocks of layers.

    examples: validation examples for comparing weights (guess).
    ask_again_s: an unanswered request is repeated after this time (guess).
    report_s, settle_s: as in `gossip` and `restart`.
    """

    weighs_layers: ClassVar[bool] = True
    examples: PositiveInt = 256
    ask_again_s: Positive = 1.0
    report_s: Positive = 2.0
    settle_s: NonNegative = 20.0


@lru_cache(maxsize=64)
def balanced(costs: tuple[float, ...], count: int, lead: float = 0.0) -> tuple[Block, ...]:
    """Split layers into contiguous blocks, minimising the highest cost by dynamic programming.

    Args:
        costs: the non-negative cost of each layer; not empty.
        count: the number of blocks, at least one. It is capped at the number of layers.
        lead: the share of all earlier layers' cost that a block also pays, to compute its input.
    """
    ends = tuple(accumulate(costs, initial=0.0))
    most = len(costs)
    count = min(count, most)

    def cost(first: int, last: int) -> float:
        return lead * ends[first] + ends[last] - ends[first]

    # best[last] is the highest cost and the final cut when the layers before `last` form `groups` blocks.
    best = [(0.0, 0), *((cost(0, last), 0) for last in range(1, most + 1))]
    cuts: list[list[int]] = []
    for groups in range(2, count + 1):
        best = [
            min(
                ((max(best[cut][0], cost(cut, last)), cut) for cut in range(groups - 1, last)),
                default=(0.0, 0),
            )
            for last in range(most + 1)
        ]
        cuts.append([cut for _, cut in best])
    blocks, last = [], most
    for row in reversed(cuts):
        blocks.append((row[last], last))
        last = row[last]
    return ((0, last), *reversed(blocks))


def step_share(costs: tuple[float, ...], block: Block, *, is_local: bool) -> float:
    """Return the cost of a step on one block, as a share of a step on the whole model.

    A layer's forward pass, input gradient and weight gradient each cost a third. Layers before the block need
    only the forward pass. Layers after it also need the input gradient, but are skipped if the loss is local.
    A local loss thus saves two thirds at most, and the global loss one third.
    """
    first, last = block
    before, trained, after = sum(costs[:first]), sum(costs[first:last]), sum(costs[last:])
    whole = before + trained + after
    return (before / 3 + trained + (0.0 if is_local else after * 2 / 3)) / whole if whole > 0 else 1.0


def is_block(block: Block, layers: tuple[Layer, ...]) -> bool:
    """Return whether a range that a peer sent is a valid block of this model."""
    return 0 <= block[0] < block[1] <= len(layers)


def ranges_of(layers: tuple[Layer, ...], block: Block) -> Ranges:
    """Return a block's ranges in the weight vector."""
    first, last = block
    found: list[tuple[int, int]] = []
    for begin, end in sorted(piece for layer in layers[first:last] for piece in layer.ranges):
        if found and found[-1][1] == begin:
            begin, _ = found.pop()
        found.append((begin, end))
    return tuple(found)


class BlockUpdate(Struct, frozen=True):
    """A block that one peer trained. The offer's loss is that peer's claim."""

    author: PeerId
    block: Block
    offer: Offer
    steps: int


class MergeResult(Struct, frozen=True):
    """The outcome of a merge.

    share: the step size towards the merged weights; 0 keeps the base.
    loss: the loss at that point.
    false: the author, a description and the evaluated loss of each false claim.
    """

    share: float
    loss: float
    false: tuple[tuple[PeerId, str, float], ...] = ()


class BlockMerge:
    """Merges and validates the block updates of one round.

    Args:
        name: a unique prefix for the tags of trainer requests.
        base: the weights that all updates started from, with their local loss; inf if not evaluated yet.
        search: always run the line search, not only when the merged weights are worse.
        examples: the number of validation examples.
        tolerance: the relative rise in loss, and the relative error of a claim, that is allowed.

    Attributes:
        parts: the updates merged so far.
        before: the base's loss.
        verdict: None until decided.
        is_lost: the weights are gone, so no verdict will follow.
    """

    def __init__(
        self,
        name: str,
        layers: tuple[Layer, ...],
        base: Offer,
        *,
        search: bool,
        examples: int,
        tolerance: float,
    ) -> None:
        self.parts: list[BlockUpdate] = []
        self.verdict: MergeResult | None = None
        self.is_lost = self.is_judging = False
        self._name, self._layers, self._base = name, layers, base
        self._search, self._examples, self._tolerance = search, examples, tolerance
        self.before = base.loss
        self._weights = [0] * len(layers)
        self._shares: tuple[float, ...] = ()
        self._alone: dict[int, float] = {}
        self._false_claims: list[tuple[PeerId, str, float]] = []
        self._tried_alone = False

    @property
    def covered(self) -> float:
        """The share of layers that at least one peer trained."""
        return sum(weight > 0 for weight in self._weights) / len(self._weights)

    def begin(self) -> list[Effect]:
        """Copy the base weights into the working slots."""
        blob = self._base.blob
        return [self._copy(BASE, blob), self._copy(JOINT, blob)]

    def add(self, part: BlockUpdate) -> list[Effect]:
        """Merge a downloaded update. Its blob is needed again only if the merged model is bad."""
        self.parts.append(part)
        return self._merge(part)

    def judge(self) -> list[Effect]:
        """Evaluate the merged model once all updates are in."""
        self.is_judging = True
        return self._evaluate(tuple(LINE) if self._search else (1.0,))

    def answer(self, event: Evaluated | LearnFailed) -> list[Effect]:
        """Handle a reply from the trainer. Check `verdict` afterwards."""
        if self.verdict is not None or not self.is_judging:
            return []
        stage, _, number = event.tag.removeprefix(f"{self._name}:").partition(":")
        if stage == "alone" and number.isdecimal() and int(number) < len(self.parts):
            return self._on_alone(int(number), event)
        if stage != "line" or number != self._stage():
            return []
        if isinstance(event, LearnFailed):
            self.is_lost = True
            return []
        return self._on_line(event)

    # -- line search -------------------------------------------------------------------------------

    def _stage(self) -> str:
        return f"{len(self._shares)}{'b' if self._tried_alone else 'a'}"

    def _evaluate(self, shares: tuple[float, ...]) -> list[Effect]:
        self._shares = shares
        tag = f"{self._name}:line:{self._stage()}"
        between = [
            Combine(tag, LINE[share], ((1 - share, BASE), (share, JOINT))) for share in shares if share < 1
        ]
        before = (BASE,) if math.isinf(self.before) else ()
        refs = (*before, *(LINE[share] for share in shares))
        return [*between, Evaluate(tag, refs, examples_max=self._examples)]

    def _on_line(self, event: Evaluated) -> list[Effect]:
        found = list(zip(event.losses, event.errors, strict=True))
        if len(found) == len(self._shares) + 1:
            self.before, _ = found.pop(0)
        if len(found) != len(self._shares):
            return []
        # The lowest loss is nearly always at a short step, which sheds noise but also most of the progress.
        for (loss, error), share in zip(found, self._shares, strict=True):
            if math.isfinite(loss) and loss <= self.before + error:
                return self._decide(share, loss)
        tried = [(loss, share) for (loss, _), share in zip(found, self._shares, strict=True)]
        loss, share = min((one for one in tried if math.isfinite(one[0])), default=(math.inf, 0.0))
        base_is_broken = not math.isfinite(self.before) and loss < math.inf
        if loss <= self._limit(found[0][1]) or base_is_broken:
            return self._decide(share, loss)
        if not self._tried_alone:
            self._tried_alone = True
            return self._try_alone()
        if len(self._shares) < len(LINE):
            return self._evaluate(tuple(LINE))
        return self._decide(0.0, self.before)

    def _limit(self, error: float) -> float:
        return claim_limit(self.before, self._tolerance, error if math.isfinite(error) else 0.0)

    def _decide(self, share: float, loss: float) -> list[Effect]:
        self.verdict = MergeResult(share, loss, tuple(self._false_claims))
        return [self._copy(JOINT, LINE[share])] if 0 < share < 1 else []

    # -- evaluating single updates -----------------------------------------------------------------

    def _try_alone(self) -> list[Effect]:
        effects: list[Effect] = []
        for number, part in enumerate(self.parts):
            tag = f"{self._name}:alone:{number}"
            effects += [
                copy_to(tag, ALONE, BASE),
                copy_to(tag, ALONE, part.offer.blob, ranges_of(self._layers, part.block)),
                Evaluate(tag, (ALONE,), examples_max=self._examples),
            ]
        return effects or self._decide(0.0, self.before)

    def _on_alone(self, number: int, event: Evaluated | LearnFailed) -> list[Effect]:
        is_malformed = isinstance(event, Evaluated) and len(event.losses) != 1
        if not self._tried_alone or number in self._alone or is_malformed:
            return []
        part, self._alone[number] = self.parts[number], math.inf
        if isinstance(event, Evaluated):
            measured, error = event.losses[0], event.errors[0]
            if measured <= self._limit(error):
                self._alone[number] = measured
            elif not measured <= claim_limit(part.offer.loss, self._tolerance, error):
                self._false_claims.append((part.author, describe_claim(part.offer.loss, measured), measured))
        return self._merge_good() if len(self._alone) == len(self.parts) else []

    def _merge_good(self) -> list[Effect]:
        good = [part for number, part in enumerate(self.parts) if self._alone[number] < math.inf]
        if not good:
            return self._decide(0.0, self.before)
        self._weights = [0] * len(self._layers)
        effects: list[Effect] = [self._copy(JOINT, BASE)]
        for part in good:
            effects += self._merge(part)
        return [*effects, *self._evaluate(tuple(LINE))]

    # -- merging -----------------------------------------------------------------------------------

    def _merge(self, part: BlockUpdate) -> list[Effect]:
        """Add an update to each layer's weighted running mean."""
        effects: list[Effect] = []
        for before, layers in groupby(range(*part.block), key=self._weights.__getitem__):
            block = list(layers)
            share = part.steps / (before + part.steps) if before else 1.0
            terms: tuple[tuple[float, Ref], ...] = ((1 - share, JOINT), (share, part.offer.blob))
            ranges = ranges_of(self._layers, (block[0], block[-1] + 1))
            effects.append(
                Combine(f"{self._name}:join", JOINT, terms if before else terms[1:], ranges=ranges)
            )
        for layer in range(*part.block):
            self._weights[layer] += part.steps
        return effects

    def _copy(self, to: Slot, source: Ref) -> Combine:
        return copy_to(f"{self._name}:copy", to, source)
