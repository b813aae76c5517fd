"""What the members of a race tell each other, and what one of them concludes from it."""

from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.coordination.bookkeeping import remember, split_evenly
from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.messages import Message, Number, Offer
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.gossip.race.rule import CANDIDATES, HEATS, Path, scale_of

SILENT_S: Seconds = 4.0
"""A member that says nothing for this long has left the race. Each repeats its `RaceRank` every second."""

HEARD_MAX = 64

WirePath = Annotated[tuple[Annotated[int, Meta(ge=0, lt=CANDIDATES)], ...], Meta(max_length=HEATS)]


class Entry(Struct, frozen=True, array_like=True):
    """A candidate that has been tried. `offer` is None if it diverged.

    change: its loss less that of the heat's start, on the same examples. Candidates are ranked by this,
        since members hold out different examples of the same data, of which some are harder.
    """

    path: WirePath
    offer: Offer | None = None
    change: Number = 0.0


class RaceRank(Message, frozen=True):
    """The leaders that the sender has chosen, and its own entries. If `has_ended`, the path is its result."""

    path: WirePath = ()
    entries: Annotated[tuple[Entry, ...], Meta(max_length=HEATS * CANDIDATES)] = ()
    has_ended: bool = False


def mates_of(ctx: Context) -> list[PeerId]:
    """Return the others with whom this member shares candidates. A larger swarm races in teams of 4 to 7."""
    peers = ctx.available_peers()
    teams = split_evenly(peers, max(1, len(peers) // CANDIDATES))
    return [peer for team in teams if ctx.me in team for peer in team if peer != ctx.me]


class Team:
    """The newest standings of other members."""

    def __init__(self) -> None:
        self._heard: dict[PeerId, tuple[RaceRank, Seconds]] = {}
        self._seated: dict[PeerId, None] = {}
        self._dropped: dict[PeerId, None] = {}

    def hear(self, ctx: Context, sender: PeerId, race_rank: RaceRank) -> None:
        remember(self._heard, sender, (race_rank, ctx.now), HEARD_MAX)
        if ctx.manifest.has_comparable_losses and sender in mates_of(ctx):
            remember(self._seated, sender, None, HEARD_MAX)

    def knows(self, peer: PeerId) -> bool:
        return peer in self._heard

    def drop(self, peer: PeerId) -> None:
        """Stop counting on a member whose entry was late, missing or false."""
        remember(self._dropped, peer, None, HEARD_MAX)

    def entry_of(self, peer: PeerId, candidate: Path) -> Entry | None:
        entries = self._heard[peer][0].entries if peer in self._heard else ()
        return next((one for one in entries if one.path == candidate), None)

    def owner_of(self, ctx: Context, candidate: Path) -> PeerId:
        """Return who tries a candidate. One that leaves keeps its seat, so only its candidates move."""
        seats = sorted([ctx.me, *self._seated])
        able = [peer for peer in seats if peer == ctx.me or self._is_able(ctx, peer, candidate)]
        seated = seats[candidate[-1] % len(seats)]
        return seated if seated in able else able[candidate[-1] % len(able)]

    def _is_able(self, ctx: Context, peer: PeerId, candidate: Path) -> bool:
        """Return whether a member has tried a candidate, or is in its heat or about to enter it."""
        if peer in self._dropped or peer not in self._heard or not ctx.trusts(peer):
            return False
        race_rank, heard_at = self._heard[peer]
        is_racing = ctx.is_partner(peer) and ctx.now - heard_at < SILENT_S and not race_rank.has_ended
        is_near = race_rank.path in (candidate[:-1], candidate[:-2])
        return (is_racing and is_near) or self.entry_of(peer, candidate) is not None

    def result(self, ctx: Context, *, is_new: bool) -> Path | None:
        """Return a result to take: that of members whom the founder trusts, or of most mates.

        A single stranger's word counts only for a member that `is_new`, and has no other mate.
        """
        ended = {
            peer: one.path for peer, (one, _) in self._heard.items() if one.has_ended and ctx.trusts(peer)
        }
        paths = [path for peer, path in ended.items() if peer in ctx.shared_state.brief.trusted]
        if ended and not paths:
            mates = mates_of(ctx)
            paths = [ended[peer] for peer in mates if peer in ended]
            if 2 * len(paths) <= len(mates) or not (is_new or len(paths) > 1):
                return None
        return sorted(paths, key=scale_of)[(len(paths) - 1) // 2] if paths else None
