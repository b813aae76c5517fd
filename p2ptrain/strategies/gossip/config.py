"""What a swarm may decide on about its averaging."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.strategies.gossip.averaging import MOMENTUM_MAX
from p2ptrain.strategy.contract import Context

USUAL_STEPS = 50


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings, equal for the swarm. Defaults: measured on small nets, 2026-11, unless said otherwise.

    exchange_steps: optimiser steps of a round; 0: as few as pay, by what an exchange costs here and by the
        owner's budget. With another `mode`, `partners`, `exchanges`, `fragments` or outer step, 0 means 50.
    exchanges: exchanges a round, one after the other; log2 of the number of peers for skewed data.
    mix_examples: held-out examples on which a mixture is measured; 0: four batches, from 16 to 128.
    report_s: time between two measurements of the own loss, or 200 times as long as one takes (guess).
    ask_again_s: a question without answer is repeated after this: messages get lost (guess).
    timeout_s: an exchange with a silent partner is given up after this, or 4 times the usual (guess).
    settle_s: at the end, so long is waited for the others, or a quarter of the own time (guess).
    consensus: exchanges without training at the end, for each doubling of the number of peers.
    partners: `pairs` by the law, which ends in the same point; `random` by chance, to compare.
    mode: `swap`: two peers give each other their weights; `push_sum`: one gives and does not wait.
    fragments: an exchange moves one of so many pieces of the weights, but all at the end.
    outer, b, g: momentum of exchanges, weight of the way since the last one, pull to the partner (NoLoCo,
        2506.10911). By default plain averaging; skewed data: .3 to .5, .7, .7. It begins again from zero when
        the trainer is started again.
    scale_lr: members take longer steps, the more of them there are; false: the task's optimiser as it is.
    unlike: where members bring their own data, a mixture may raise the loss here by this * (loss + 1) more
        than elsewhere. It lets unlike texts mix, and liars do more harm (measured on two texts).
    alike_from: peers whose weights have at least this share of the other's steps behind them, or lack
        no more than four rounds, count alike; others by their steps. 0: all count alike (guess).
    """

    exchange_steps: Annotated[int, Meta(ge=0)] = 0
    exchanges: Annotated[int, Meta(ge=1)] = 1
    mix_examples: Annotated[int, Meta(ge=0)] = 0
    report_s: Annotated[float, Meta(gt=0)] = 2.0
    ask_again_s: Annotated[float, Meta(gt=0)] = 1.0
    timeout_s: Annotated[float, Meta(gt=0)] = 5.0
    settle_s: Annotated[float, Meta(ge=0)] = 20.0
    consensus: Annotated[int, Meta(ge=0)] = 3
    partners: Literal["pairs", "random"] = "pairs"
    mode: Literal["swap", "push_sum"] = "swap"
    fragments: Annotated[int, Meta(ge=1, le=1000)] = 1
    outer: Annotated[float, Meta(ge=0)] = 0.0
    b: Annotated[float, Meta(ge=0, le=2)] = 1.0
    g: Annotated[float, Meta(gt=0, le=2)] = 1.0
    alike_from: Annotated[float, Meta(ge=0, le=1)] = 0.5
    scale_lr: bool = True
    unlike: Annotated[float, Meta(ge=0)] = 0.1

    @property
    def round_steps(self) -> int:
        """Steps of a round where they are not chosen by measurement."""
        return self.exchange_steps or USUAL_STEPS

    @property
    def is_paced(self) -> bool:
        """Whether each exchange sets the time of the next; else they follow from the step number."""
        is_plain = (self.outer, self.b, self.g, self.exchanges, self.fragments) == (0, 1, 1, 1, 1)
        return not self.exchange_steps and is_plain and (self.mode, self.partners) == ("swap", "pairs")

    def examples(self, ctx: Context) -> int:
        """Return how many held-out examples a mixture is measured on."""
        return self.mix_examples or min(max(16, 4 * ctx.pacing.gauges.batch), 128)

    def __post_init__(self) -> None:
        """Refuse what is known to fail."""
        if self.outer >= MOMENTUM_MAX:
            raise ValueError(f"`outer` from {MOMENTUM_MAX} on diverges in pairs; take .3 to .5")
        if self.mode == "push_sum" and (self.fragments > 1 or (self.outer, self.b, self.g) != (0, 1, 1)):
            raise ValueError("`push_sum` gives whole weights as they are: no `fragments`, `outer`, `b`, `g`")
