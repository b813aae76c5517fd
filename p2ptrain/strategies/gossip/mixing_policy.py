"""Decides how thoroughly a mixture is evaluated, how much harm it may do, and what follows a refusal."""

import math

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.outcomes import IN_A_ROW
from p2ptrain.coordination.pair_exchange import Meeting
from p2ptrain.coordination.robust_mixing import WORSE_MAX
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.strategies.gossip.averaging import Averaging
from p2ptrain.strategies.gossip.config import Config


class MixingPolicy:
    """Applies the swarm's settings to the tests of `Averaging`."""

    def __init__(self, config: Config, averaging: Averaging) -> None:
        self._config, self._averaging = config, averaging
        self._may_give_way = False

    def measure(self, ctx: Context, tag: str, meeting: Meeting, step: int, *, quick: bool) -> list[Effect]:
        """Evaluate the mixture. If `quick`, a partner with a good record gets fewer examples."""
        config, averaging = self._config, self._averaging
        examples, few = config.examples(ctx), config.compared_examples(ctx)
        meeting.is_provisional = quick and few < examples and averaging.is_routine(meeting)
        if meeting.is_provisional:
            return averaging.measure(tag, meeting, few)
        skips_own = quick and not ctx.pacing.outcomes.must_measure(step)
        return averaging.measure(tag, meeting, examples, config.quick_examples(ctx) if skips_own else 0)

    def accepts(self, ctx: Context, meeting: Meeting, event: Evaluated, *, is_young: bool) -> bool:
        """A young member on a slow uplink allows more harm.

        Similar texts cost up to 2.2 % for some 300 steps and help from then on, but members that refuse this
        drift apart for good (measured). A pair does better to refuse, since one adoption then unites it.
        """
        unlike, most = self._config.leeway(ctx)
        if is_young and meeting.is_fragment and len(ctx.partners()) > 1:
            most = max(most, WORSE_MAX)
        accepted = self._averaging.accepts(meeting, event, unlike, most)
        self._may_give_way = is_young and not accepted
        return accepted

    def needs_whole(self, ctx: Context) -> bool:
        """Return whether this member may have to adopt a partner's weights, which a fragment cannot give."""
        return self._may_give_way or not ctx.pacing.outcomes.is_mixing

    def spoils_result(self, ctx: Context, meeting: Meeting, event: Evaluated) -> bool:
        """Return whether a member that has taken all its steps should ignore an accepted mixture.

        A slow or late partner is still at a high learning rate, and no steps are left to undo small harms.
        """
        guards_own_loss = math.isfinite(self._config.leeway(ctx)[1])
        harms = guards_own_loss and event.losses[-1] > event.losses[0]
        return ctx.pacing.weight_of(meeting.partner) < 1 or (harms and ctx.still_trains(meeting.partner))

    @staticmethod
    def avoids(ctx: Context, meeting: Meeting) -> bool:
        """Return whether to avoid a refused partner, which lets it drift further off.

        A newcomer's GPT needs a few exchanges to come close, and one fragment says little about the others.
        """
        patience = IN_A_ROW if ctx.manifest.traits.pretrains else 1
        return not meeting.is_fragment and ctx.pacing.outcomes.refused.get(meeting.partner, 0) >= patience
