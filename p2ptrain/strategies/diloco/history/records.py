"""Takes a leader's records in order, checks each, and takes part in those that are still open."""

import math
from collections.abc import Callable
from typing import cast

from p2ptrain.coordination.contract import PeerMessage
from p2ptrain.coordination.shared_state import Counted
from p2ptrain.protocol.limits import SIGNATURES_PER_S
from p2ptrain.protocol.types import PeerId, remember
from p2ptrain.strategies.diloco.history import checks, limits
from p2ptrain.strategies.diloco.history.ending import LONE_CYCLES
from p2ptrain.strategies.diloco.history.following import RECORDS_AT_ONCE, Following
from p2ptrain.strategies.diloco.history.provisional import Provisional
from p2ptrain.strategies.diloco.history.states import State, Upstream
from p2ptrain.strategies.diloco.messages import Record


class Records:
    """Adds records to the history. `take_part` is called with each record whose round is still open."""

    def __init__(
        self, following: Following, provisional: Provisional, take_part: Callable[[Record], None]
    ) -> None:
        self._following = following
        self._member = following.member
        self._ctx = following.member.ctx
        self._provisional = provisional
        self._take_part = take_part

    def on_record(self, incoming: PeerMessage, record: Record) -> None:
        following = self._following
        member = self._member
        upstream = self._following.upstream
        if incoming.sender == self._ctx.me:
            if member.history.is_extended_by(record):
                self._add(incoming, is_current=True)
            else:  # its own weights are too far behind
                following.leader.resign()
        elif (
            upstream is not None
            and incoming.sender == upstream.peer
            and record.round > member.history.tip.round
        ):
            following.replica.newest = max(following.replica.newest, record.round)
            if not upstream.wants_snapshot:
                remember(upstream.early, record.round, incoming, 2 * RECORDS_AT_ONCE)
                self._add_in_order(upstream)
        following.replica.advance()
        following.leader.collector.go_on()

    def _add_in_order(self, upstream: Upstream) -> None:
        following = self._following
        history = self._member.history
        while incoming := upstream.early.pop(history.tip.round + 1, None):
            record = cast("Record", incoming.message)
            if not history.is_extended_by(record):
                break
            if fault := self._fault(upstream, incoming, record):
                return following.refuse("refused_round", fault)
            if following.state is not State.FOLLOWING:
                following.follow(upstream)
            # A round that is being replayed has closed, so an update for it would be wasted.
            is_current = (
                record.author == upstream.peer
                and record.round > following.replica.newest - self._member.overlap
            )
            self._add(incoming, is_current=is_current)
            self._on_followed(upstream, record, is_current=is_current)
        if upstream.expected <= history.tip.round < following.replica.newest:
            self._ask_again(upstream)
        return None

    def _ask_again(self, upstream: Upstream) -> None:
        """Ask for the next records after a pause.

        Each claim in a record is a signature, and a peer that sends too many of those is cut off.
        """
        latest = self._member.history.latest
        signatures = RECORDS_AT_ONCE * len(latest.carried) if latest else 0
        upstream.expected = self._member.history.tip.round + RECORDS_AT_ONCE
        self._member.out.after("ask", 2 * signatures / SIGNATURES_PER_S, self._following.ask)

    def _fault(self, upstream: Upstream, incoming: PeerMessage, record: Record) -> str:
        member = self._member
        is_trusted = bool(member.rank(upstream.peer))
        if not record.is_sound or not all(member.fits(mean.piece, mean.slice) for mean in record.means):
            return "a record that does not fit the model"
        # A candidacy is only a claim. By the round that it named, the records must show that work.
        if record.round > upstream.round and member.history.tip.work < upstream.work and not is_trusted:
            return "less work than it has claimed"
        return checks.fault(member, record, incoming.carried, is_trusted=is_trusted)

    def _add(self, incoming: PeerMessage, *, is_current: bool) -> None:
        member = self._member
        record = cast("Record", incoming.message)
        limits.use_time(member, checks.used_s(member, record, incoming.carried), is_current=is_current)
        member.rounds.on_record(record, expects_work=not member.is_done)
        added = record.work - member.history.tip.work
        member.history.add(record)
        held = len(member.standings.held)
        member.standings.on_record(record, is_current=is_current)
        if held != len(member.standings.held):
            member.store()
        workers = self._workers(incoming, record)
        self._provisional.on_record(record, workers, is_current=is_current)
        self._count(record, workers, added)
        member.sent.on_followed(member.work.samples)
        member.rounds.on_added(self._ctx.now, record.members if is_current else ())
        if is_current:
            self._book_workers(workers, record)
        if len(record.members) > 1:
            self._following.election.seniors = record.members
        if is_current:
            self._take_part(record)

    def _workers(self, incoming: PeerMessage, record: Record) -> list[PeerId]:
        """Return whose work a record counts. A leader's own comes without claims, so its tally says that."""
        if incoming.sender == self._ctx.me:
            return self._following.leader.tally.workers if record.means else []
        counts = zip(incoming.carried, record.counted, strict=False)
        return [claim.sender for claim, count in counts if count] + ([record.author] if record.own else [])

    def _count(self, record: Record, workers: list[PeerId], added: int) -> None:
        """Divide the work that a record has `added` among its workers, for their credit."""
        others = (peer for peer in workers if peer != record.author)
        claims = dict(zip(others, filter(None, record.counted), strict=False)) | {record.author: record.own}
        if added > 0 and (total := sum(claims.values())):
            shares = {peer: added * count / total for peer, count in claims.items() if count}
            self._ctx.shared_state.count(Counted(record.work, shares))

    def _book_workers(self, workers: list[PeerId], record: Record) -> None:
        self._member.rounds.on_counted(self._ctx.now, workers)
        if self._ctx.me in workers and (record.servers or len(record.members) > 1):
            self._ctx.shared_state.delivered_at = self._ctx.now
            self._ctx.shared_state.reached_server = bool(record.servers)

    def _on_followed(self, upstream: Upstream, record: Record, *, is_current: bool) -> None:
        member = self._member
        now = self._ctx.now
        behind = member.history.tip.round - member.history.applied.round
        keeps_up = is_current and behind <= 2 * member.overlap
        upstream.heard = now
        upstream.takes_part = keeps_up if member.serves else is_current and self._ctx.me in record.members
        if (upstream.takes_part and not member.is_stalled) or behind > member.fragments:
            upstream.began = now
        outranks = (
            member.rank(self._ctx.me) > member.rank(upstream.peer) and not self._ctx.shared_state.is_leaving
        )
        # An honest leader finishes the last cycle first.
        is_ending = 0 < record.final <= LONE_CYCLES * member.fragments and member.is_near_end
        is_due = outranks and behind <= 2 * member.overlap and not is_ending
        upstream.outranks_since = min(upstream.outranks_since, now) if is_due else math.inf
