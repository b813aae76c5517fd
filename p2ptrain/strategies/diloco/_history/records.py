"""Takes a leader's records in order, checks each, and takes part in those that are still open."""

import math
from collections.abc import Callable
from typing import cast

from p2ptrain.coordination.contract import PeerMessage
from p2ptrain.protocol.limits import SIGNATURES_PER_S
from p2ptrain.protocol.types import remember
from p2ptrain.strategies.diloco._history import checks, limits
from p2ptrain.strategies.diloco._history.ending import LONE_CYCLES
from p2ptrain.strategies.diloco._history.following import RECORDS_AT_ONCE, Following
from p2ptrain.strategies.diloco._history.messages import Entry
from p2ptrain.strategies.diloco._history.states import State, Tie
from p2ptrain.strategies.diloco._rounds.messages import MEMBERS_MAX


class Records:
    """`take_part` is called with each record whose round is still open."""

    def __init__(self, own: Following, take_part: Callable[[Entry], None]) -> None:
        self._own = own
        self._member = own.member
        self._ctx = own.member.ctx
        self._take_part = take_part

    def on_entry(self, incoming: PeerMessage, entry: Entry) -> None:
        own = self._own
        member = self._member
        tie = self._own.tie
        if incoming.sender == self._ctx.me:
            if member.history.is_extended_by(entry):
                self._add(incoming, is_current=True)
            else:  # its own weights are too far behind
                own.leader.resign()
        elif tie is not None and incoming.sender == tie.peer and entry.round > member.history.tip.round:
            own.replica.newest = max(own.replica.newest, entry.round)
            if not tie.wants_snapshot:
                remember(tie.early, entry.round, incoming, 2 * RECORDS_AT_ONCE)
                self._add_in_order(tie)
        own.replica.advance()
        own.leader.go_on()

    def _add_in_order(self, tie: Tie) -> None:
        own = self._own
        history = self._member.history
        while incoming := tie.early.pop(history.tip.round + 1, None):
            entry = cast("Entry", incoming.message)
            if not history.is_extended_by(entry):
                break
            if fault := self._fault(tie, incoming, entry):
                return own.refuse("refused_round", fault)
            if own.state is not State.FOLLOWING:
                own.follow(tie)
            # A round that is being replayed has closed, so an update for it would be wasted.
            is_current = entry.author == tie.peer and entry.round > own.replica.newest - self._member.overlap
            self._add(incoming, is_current=is_current)
            self._on_followed(tie, entry, is_current=is_current)
        if tie.expected <= history.tip.round < own.replica.newest:
            self._ask_again(tie)
        return None

    def _ask_again(self, tie: Tie) -> None:
        """Each claim in a record is a signature, and a peer that sends too many of those is cut off."""
        latest = self._member.latest
        signatures = RECORDS_AT_ONCE * len(latest.carried) if latest else 0
        tie.expected = self._member.history.tip.round + RECORDS_AT_ONCE
        self._member.out.after("ask", 2 * signatures / SIGNATURES_PER_S, self._own.ask)

    def _fault(self, tie: Tie, incoming: PeerMessage, entry: Entry) -> str:
        member = self._member
        is_trusted = bool(member.rank(tie.peer))
        if not entry.is_sound or not all(member.fits(mean.piece, mean.slice) for mean in entry.means):
            return "a record that does not fit the model"
        # A bid is only a claim. By the round that it named, the records must show that work.
        if entry.round > tie.round and member.history.tip.work < tie.work and not is_trusted:
            return "less work than it has claimed"
        return checks.fault(member, entry, incoming.carried, is_trusted=is_trusted)

    def _add(self, incoming: PeerMessage, *, is_current: bool) -> None:
        member = self._member
        entry = cast("Entry", incoming.message)
        limits.use_time(member, checks.used_s(member, entry, incoming.carried), is_current=is_current)
        member.empty_rounds = 0 if entry.means or member.is_done else member.empty_rounds + 1
        if entry.means and not entry.final:
            member.voices = entry.voices
        member.history.add(entry)
        member.followed = member.work.samples
        member.added_at = self._ctx.now
        for peer in entry.members if is_current else ():
            remember(member.together, peer, self._ctx.now, 2 * MEMBERS_MAX)
        if len(entry.members) > 1:
            self._own.election.seniors = entry.members
        if is_current:
            self._take_part(entry)

    def _on_followed(self, tie: Tie, entry: Entry, *, is_current: bool) -> None:
        member = self._member
        now = self._ctx.now
        behind = member.history.tip.round - member.history.applied.round
        keeps_up = is_current and behind <= 2 * member.overlap
        tie.heard = now
        tie.takes_part = keeps_up if member.serves else is_current and self._ctx.me in entry.members
        if (tie.takes_part and not member.is_stalled) or behind > member.fragments:
            tie.began = now
        outranks = member.rank(self._ctx.me) > member.rank(tie.peer) and not self._ctx.board.is_leaving
        # An honest leader finishes the last cycle first.
        is_ending = 0 < entry.final <= LONE_CYCLES * member.fragments and member.is_near_end
        is_due = outranks and behind <= 2 * member.overlap and not is_ending
        tie.outranks_since = min(tie.outranks_since, now) if is_due else math.inf
