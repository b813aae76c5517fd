"""Runs a coordinator's failovers, so that its strategy only hears the outcome."""

from collections.abc import Callable, Collection, Mapping

from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.global_weights import NewestWeights, RoundWeights
from p2ptrain.coordination.layer_blocks import BlockConfig
from p2ptrain.coordination.terms.failover import REPLY_S, Failover
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.types import BlobId, PeerId


class Recovery:
    """Calls `on_found` with the weights to go on from, or `resign` if this member has none to offer."""

    def __init__(
        self, config: BlockConfig, on_found: Callable[[RoundWeights], None], resign: Callable[[], None]
    ) -> None:
        self._config, self._on_found, self._resign = config, on_found, resign
        self._search: Failover | None = None
        self._refused: dict[BlobId, None] = {}

    @property
    def is_busy(self) -> bool:
        return self._search is not None

    @property
    def missing(self) -> Collection[PeerId]:
        """The members that should be asked for their newest weights."""
        return self._search.missing if self._search else ()

    def ask(self, ctx: Context, tag: str, known: NewestWeights, peers: list[PeerId]) -> list[Effect]:
        """Begin with a wait for these members' reports."""
        self._search = Failover(self._config, tag, known, peers, ctx.now + REPLY_S)
        return self.go_on(ctx)

    def choose(self, ctx: Context, tag: str, reported: Mapping[PeerId, RoundWeights]) -> list[Effect]:
        """Begin with reports that are in already."""
        self._search = Failover(self._config, tag, NewestWeights(), list(reported), ctx.now)
        for peer, newest in reported.items():
            if newest.offer.blob not in self._refused:
                self._search.on_idle(peer, newest)
        return self.go_on(ctx)

    def refuse(self, blob: BlobId) -> None:
        """Never choose these weights again."""
        self._refused[blob] = None

    def cancel(self) -> None:
        self._search = None

    def on_report(self, ctx: Context, peer: PeerId, newest: RoundWeights | None) -> list[Effect]:
        if self._search is not None:
            self._search.on_idle(peer, newest)
        return self.go_on(ctx)

    def go_on(self, ctx: Context) -> list[Effect]:
        return self._advance(lambda search: search.go_on(ctx))

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        return self._advance(lambda search: search.handle(ctx, event))

    def _advance(self, act: Callable[[Failover], list[Effect]]) -> list[Effect]:
        if (search := self._search) is None:
            return []
        effects = act(search)
        if search.has_failed:
            self._resign()
        elif search.found is not None:
            self._search = None
            self._on_found(search.found)
        return effects
