"""What a server runs in place of the strategy: it carries the model while members are away."""

import math

from p2ptrain.coordination.contract import Context, Event
from p2ptrain.protocol.effects import Checkpoint, Effect
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.history.engine import Engine
from p2ptrain.strategies.diloco.messages import Position
from p2ptrain.strategies.diloco.state.member import Rule

SAVE_S: Seconds = 30.0
"""During rounds, the members have all that a power cut could cost. Once they end, it saves at once."""


class Server:
    """Follows or leads the history, and saves it. The label of the weights is all the memory it needs."""

    def __init__(self, rule: Rule) -> None:
        self._rule = rule
        self._saved = Position()
        self._saved_at = -math.inf

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        manifest = ctx.manifest
        self.rounds = Engine(ctx, self._rule, ready, lambda _: None, serves=True)
        if manifest.example_tokens:
            self.rounds.member.work.batch = manifest.step_tokens // manifest.example_tokens
        self.rounds.start(None)
        return self.rounds.handle(None)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        rounds = self.rounds
        effects = rounds.handle(event)
        position = rounds.member.history.applied
        is_quiet = rounds.record is None or rounds.member.has_ended
        if position != self._saved and (is_quiet or ctx.now - self._saved_at >= SAVE_S):
            self._saved = position
            self._saved_at = ctx.now
            effects.append(Checkpoint(b""))
        return effects

    def memory(self) -> bytes:
        return b""

    def activity(self) -> str:
        return self.rounds.describe() or "waiting for the first weights"
