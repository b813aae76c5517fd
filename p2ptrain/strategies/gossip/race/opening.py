"""`gossip` with the setting `race`: first a `Racer`, then averaging at the rate that it found."""

from typing import Protocol

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination.contract import Context, Event, PeerMessage, Strategy
from p2ptrain.coordination.pair_exchange import Busy, Swap
from p2ptrain.coordination.stats import Stats
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Adopt, Effect, OptimizerState, Send
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.gossip.race import rule
from p2ptrain.strategies.gossip.race.racer import INITIAL, TAG, TICK_S, Racer, State
from p2ptrain.strategies.gossip.race.rule import Path
from p2ptrain.strategies.gossip.race.team import HEARD_MAX, RaceRank, mates_of

RACING = b"racing"
"""The memory of a member whose weights are a candidate's."""


class Gossip(Strategy, Protocol):
    def follow_race(self, steps: int, lr_scale: float) -> None: ...

    def change_rate(self, lr_scale: float) -> list[Effect]: ...


class Result(Struct, frozen=True):
    """This member's last standing, the steps that the race took here, and other members' results."""

    standing: RaceRank
    steps: int
    others: dict[PeerId, Path]

    @property
    def lr_scale(self) -> float:
        return rule.agreed_scale(self.standing.path, self.others.values())


class Opening:
    """Passes events to the race until that has a result, and then to `gossip`.

    A checkpoint holds only the first weights of an unfinished race, so a restart begins it again.
    """

    def __init__(self, gossip: Gossip) -> None:
        self._gossip = gossip
        self._racer = Racer()
        self._others: dict[PeerId, Path] = {}
        self._result: Result | None = None

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        self._ready = ready
        if ready.memory in (b"", RACING):
            return self._after(ctx, self._racer.start(ctx, ready, is_repeated=bool(ready.memory)))
        result, memory = msgspec.msgpack.decode(ready.memory, type=tuple[Result, bytes])
        self._others = result.others
        return self._begin_averaging(ctx, result, replace(ready, memory=memory))

    def memory(self) -> bytes:
        return msgspec.msgpack.encode((self._result, self._gossip.memory())) if self._result else RACING

    def activity(self) -> str:
        return self._gossip.activity() if self._result else "racing for the learning rate"

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        match event:
            case PeerMessage(sender=sender, message=RaceRank() as race_rank):
                return self._on_standing(ctx, sender, race_rank) if ctx.trusts(sender) else []
            case _ if self._result is not None:
                return self._gossip.handle(ctx, event)
            case PeerMessage(sender=sender, message=Swap(number=number)):
                return [Send(sender, Busy(number, TICK_S))]
            case _:
                return self._after(ctx, self._racer.handle(ctx, event))

    def _on_standing(self, ctx: Context, sender: PeerId, race_rank: RaceRank) -> list[Effect]:
        is_news = race_rank.has_ended and sender not in self._others and len(self._others) < HEARD_MAX
        if is_news:
            self._others[sender] = race_rank.path
        if self._result is None:
            return self._after(ctx, self._racer.on_standing(ctx, sender, race_rank))
        if race_rank.has_ended and not is_news:
            return []
        ctx.shared_state.race = _describe(ctx, self._result)
        return [Send(sender, self._result.standing), *self._gossip.change_rate(self._result.lr_scale)]

    def _after(self, ctx: Context, raced: list[Effect]) -> list[Effect]:
        """Add to the racer's effects the start of averaging, if the race has just ended."""
        racer = self._racer
        if racer.state is not State.ENDED:
            ctx.shared_state.race = racer.describe()
            return raced
        result = Result(racer.standing(ctx), racer.own.step, self._others)
        ready = replace(self._ready, step=racer.own.step, samples=racer.own.samples, memory=b"")
        ctx.pacing.stats = Stats(ready)  # or the race's waits would count as the cost of an exchange
        back = Adopt(TAG, INITIAL, OptimizerState.RESET, result.lr_scale)
        return [*raced, back, *self._begin_averaging(ctx, result, ready)]

    def _begin_averaging(self, ctx: Context, result: Result, ready: inputs.TrainerReady) -> list[Effect]:
        self._result = result
        ctx.shared_state.race = _describe(ctx, result)
        self._gossip.follow_race(result.steps, result.lr_scale)
        peers = dict.fromkeys([*mates_of(ctx), *filter(ctx.is_partner, ctx.membership.audience(ctx.now))])
        return [*(Send(peer, result.standing) for peer in peers), *self._gossip.start(ctx, ready)]


def _describe(ctx: Context, result: Result) -> str:
    given = ctx.manifest.task_config.get("lr")
    rate = f": {given * result.lr_scale:.2g}" if given and isinstance(given, int | float) else ""
    return f"chose {result.lr_scale:.3g} times the given learning rate{rate}"
