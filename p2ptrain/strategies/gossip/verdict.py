"""Decides how thoroughly a mixture is evaluated, and how much harm it may do."""

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.pair_exchange import Meeting
from p2ptrain.coordination.robust_mixing import YOUNG_WORSE_MAX
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.strategies.gossip.averaging import Averaging
from p2ptrain.strategies.gossip.config import Config


class Verdict:
    """Applies the swarm's settings to the tests of `Averaging`."""

    def __init__(self, config: Config, averaging: Averaging) -> None:
        self._config, self._averaging = config, averaging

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
        unlike, most = self._config.leeway(ctx)
        if is_young and meeting.is_fragment:
            most = max(most, YOUNG_WORSE_MAX)
        return self._averaging.accepts(meeting, event, unlike, most)
