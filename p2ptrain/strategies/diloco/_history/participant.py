"""What all parts of one member's history share."""

import hashlib
import math
from dataclasses import dataclass, field
from enum import IntEnum
from typing import cast

from p2ptrain.protocol.effects import StoreRegister
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco._history.ancestry import LONG_AGO, Label
from p2ptrain.strategies.diloco._history.messages import Entry
from p2ptrain.strategies.diloco._history.register import Register
from p2ptrain.strategies.diloco._rounds import member
from p2ptrain.strategies.diloco._rounds.member import Member

LONG_CYCLES = 2
LONG_MIN_S = 5.0
"""More work alone than this is too much for one update of 2 bits. The time covers a change of leader."""

SNAPSHOT_CYCLES = 8
"""The means of this many cycles take about as long as a snapshot and the replay after it."""

STALLED_CYCLES = 3


class Rank(IntEnum):
    """Of members with the same weights, the highest leads. A server is the least likely to leave."""

    STRANGER = 0
    TRUSTED = 1
    TRUSTED_SERVER = 2


@dataclass
class Participant(Member):
    """A `Member` of a history.

    serves: it is a server.
    has_buffers: its model has statistics that are not shared, and that fit only weights like its own.
    label: of the shared weights, at `history.applied`.
    accounted: like that of `Label`, at `history.tip`.
    lost: examples that were in its weights and no longer are.
    voices: of the last mean before the last cycle; see `Entry`.
    empty_rounds: the latest records in a row that had no mean.
    added_at: when its history last grew.
    followed: `Work.samples` when it was last in touch with others.
    register: its own if it is the keeper, and otherwise the last that the keeper has sent.
    together: when each member was last in a round of its history.
    believed_until: the Unix time up to which other branches have been believed for the time that they had.
    """

    serves: bool = False
    has_buffers: bool = False
    label: Label = field(default_factory=Label)
    accounted: Seconds = LONG_AGO
    lost: float = 0.0
    voices: int = 1
    empty_rounds: int = 0
    added_at: Seconds = -math.inf
    register: Register = field(default_factory=Register)
    together: dict[PeerId, Seconds] = field(default_factory=dict)
    believed_until: Seconds = LONG_AGO

    @property
    def is_abandoned(self) -> bool:
        return self.register.abandons(self.label)

    def set_register(self, register: Register) -> None:
        board = self.ctx.board
        self.register = register
        if (data := register.encode()) != board.register:
            board.register = data
            self.out.add(StoreRegister(data))

    @property
    def has_weights(self) -> bool:
        return bool(self.label.terms)

    @property
    def unix_time(self) -> Seconds:
        return self.ctx.now + self.ctx.board.brief.clock_s

    def entry(self, round_: int) -> Entry | None:
        return cast("Entry | None", self.history.record(round_))

    @property
    def latest(self) -> Entry | None:
        return self.entry(self.history.tip.round)

    def fragments_for(self, parameters: int) -> int:
        return max(1, min(self.rule.fragments, parameters // member.FRAGMENT_VALUES_MIN))

    def resize(self, parameters: int) -> None:
        """A server builds no model, so it learns the size from the weights."""
        self.parameters = parameters
        self.fragments = self.fragments_for(parameters)
        self.since = [0] * self.fragments
        self.history.length = member.REPLAY_CYCLES * self.fragments

    def unique_digest(self) -> bytes:
        seed = f"{self.ctx.now} {self.ctx.rng.getrandbits(64)}".encode()
        return hashlib.sha256(self.ctx.me + self.history.tip.digest + seed).digest()

    # -- work, in examples -----------------------------------------------------------------------------

    @property
    def goal_work(self) -> int:
        """The work that reaches a goal in tokens; 0 without one."""
        return self.ctx.count.goal * self.work.batch

    @property
    def has_ended(self) -> bool:
        return 0 < self.goal == self.history.applied.ended

    def is_overdue(self, slack_s: Seconds = 0.0) -> bool:
        """Return whether the founder's date has come, at which the run ends with whatever work it has."""
        return 0 < self.ctx.manifest.ends_at <= self.unix_time + slack_s

    @property
    def is_stalled(self) -> bool:
        """Whether rounds go on, and nothing gets into them."""
        return self.empty_rounds > STALLED_CYCLES * max(self.fragments, 8)

    @property
    def is_done(self) -> bool:
        """Whether it is ready for the last cycle."""
        if self.goal_work:
            return self.history.applied.work + self.local_work >= self.goal_work
        return self.work.is_done

    @property
    def local_work(self) -> int:
        """What is in the local weights and not in the shared ones, on average over the fragments."""
        return max(0, self.work.samples - sum(self.since) // self.fragments)

    @property
    def long_work(self) -> int:
        """The local work if it is so much that the local weights are a branch of their own; usually 0.

        It is rounded down, so that two members who both train can agree on who has more.
        """
        work = self.work
        least = LONG_MIN_S / work.step_s * work.batch if work.step_s else 0.0
        unit = math.ceil(max(LONG_CYCLES * self.cycle_examples, least))
        return self.local_work // unit * unit if self.unsent >= unit else 0

    @property
    def standing(self) -> int:
        """The work with which this member bids."""
        return 0 if self.is_abandoned else self.history.tip.work + self.long_work

    @property
    def has_stake(self) -> bool:
        """Whether it has trained alone for so long that only a tested snapshot may replace its weights."""
        return self.long_work > SNAPSHOT_CYCLES * self.cycle_examples

    # -- other members ---------------------------------------------------------------------------------

    def is_server(self, peer: PeerId) -> bool:
        return not self.ctx.membership.trains(peer)

    def rank(self, peer: PeerId) -> Rank:
        if peer not in self.ctx.board.brief.trusted:
            return Rank.STRANGER
        return Rank.TRUSTED_SERVER if self.is_server(peer) else Rank.TRUSTED

    def is_present(self, peer: PeerId) -> bool:
        """Return whether another member would answer now."""
        ctx = self.ctx
        if self.is_server(peer):
            return peer != ctx.me and ctx.membership.reachable(peer, ctx.now) and ctx.trusts(peer)
        return ctx.is_trusted_partner(peer)

    def present(self) -> list[PeerId]:
        return list(filter(self.is_present, self.ctx.membership.members))

    def servers(self) -> list[PeerId]:
        """Return the other members without a trainer, online or not, the trusted ones first."""
        others = (peer for peer in self.ctx.membership.members if peer != self.ctx.me)
        return sorted(filter(self.is_server, others), key=self.rank, reverse=True)
