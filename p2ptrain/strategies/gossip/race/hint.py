"""Warns of a run that goes wrong early, and names the race."""

import math

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.decline import is_ruined
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Effect, Note
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.strategies.gossip.race.rule import UNPLANNED_STEPS

_SEEN = "the loss has risen or does not fall, so the learning rate may be too high"
HINT = f"{_SEEN}: a new swarm with `--set race=true` searches for one"
AFTER_RACE = f"{_SEEN} despite the race: give a new swarm a tenth of it, with `--set lr=`"

EARLY_SHARE = 0.5

DEAD_STEPS = 100
"""A network that a high rate has killed guesses no better than an untrained one, after so many steps too."""

RECOVERED = 0.9


class RateHint:
    """Watches a member's evaluations. The hint stands until the loss is clearly below its earlier best."""

    def __init__(self) -> None:
        self._began_trained = False
        self._untrained = math.inf
        self._best = math.inf
        self._last_step = 0
        self.text = ""

    def start(self, ctx: Context, ready: TrainerReady) -> None:
        """Note whether the first weights are trained. Sound steps need not improve on those."""
        settings = ctx.manifest.task_config
        is_pretrained = settings.get("model") and ctx.manifest.reads_files
        self._began_trained = bool(is_pretrained or settings.get("start") or ready.has_kept_weights)

    def on_loss(self, ctx: Context, own: Progress) -> list[Effect]:
        """Set or clear the warning after an evaluation, and log a new one."""
        manifest = ctx.manifest
        steps = own.step - own.discarded
        if not steps and not self._began_trained:
            self._untrained = own.loss
        # The training loss must agree, or the model may only overfit, or be drawn to others' data.
        losses = own.loss, own.training_loss
        is_dead = steps >= DEAD_STEPS and min(losses) >= self._untrained
        has_risen = steps > 0 and all(is_ruined(one, self._best) for one in losses)
        has_risen &= not ctx.has_partners_with_other_data
        is_early = self._last_step <= EARLY_SHARE * (manifest.steps or ctx.count.planned or UNPLANNED_STEPS)
        self._last_step = steps
        had_hint = bool(self.text)
        if is_early and steps and (is_dead or has_risen or not math.isfinite(own.loss)):
            self.text = AFTER_RACE if manifest.has_race else HINT
        elif own.loss < RECOVERED * self._best:
            self.text = ""
        if not self.text:
            self._best = min(self._best, own.loss)
        ctx.shared_state.rate_hint = self.text
        return [Note("rate_too_high", {"hint": self.text})] if self.text and not had_hint else []
