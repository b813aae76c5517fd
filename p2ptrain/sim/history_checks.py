"""Tests the invariants of `strategies/diloco` after every event, by what a node asks of its trainer."""

from collections.abc import Callable
from dataclasses import dataclass, field

from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Effect, Note, Send, Train
from p2ptrain.protocol.pieces import pieces_read_by
from p2ptrain.protocol.shared_effects import Apply, Discard, OpenShared
from p2ptrain.protocol.types import BlobId, Seconds, remember
from p2ptrain.sim.host import Host
from p2ptrain.strategies.diloco import Strategy
from p2ptrain.strategies.diloco.history.engine import Engine
from p2ptrain.strategies.diloco.history.offers import UNDO_MAX
from p2ptrain.strategies.diloco.history.server import Server
from p2ptrain.strategies.diloco.history.states import State
from p2ptrain.strategies.diloco.messages import Aggregated, Record
from p2ptrain.strategies.diloco.state.ancestry import Label
from p2ptrain.strategies.diloco.state.health import Health

POSITIONS_MAX = 4096

GOING_BACK = "overruled", "left_history", "found_spoilt", "rolled_back", "called_over"
"""These excuse lost work, but only once somebody has lied, diverged, refused weights or given an order."""


@dataclass
class Seen:
    """What one engine has done.

    asked: the unanswered requests that name pieces or replace the weights, by tag.
    free_work: its work when it last tried nobody.
    may_go_back: its history has been found bad.
    """

    engine: Engine
    label: Label | None = None
    asked: dict[str, tuple[Effect, list[BlobId]]] = field(default_factory=dict)
    free_work: int = 0
    may_go_back: bool = False


def engine_of(host: Host) -> Engine | None:
    strategy = host.node.strategy
    return strategy.rounds if isinstance(strategy, Server | Strategy) else None


def _is_cause(event: inputs.Input) -> bool:
    return isinstance(event, inputs.Briefed) and event.restore[0] > 0


def was_ordered_back(host: Host) -> bool:
    """Return whether a member knows that the founder has restored a snapshot."""
    engine = engine_of(host)
    return engine is not None and any(one.by is None for one in engine.member.catalogue.rollbacks)


class HistoryChecks:
    """Checks the invariants of `diloco`. `fail` is called with the host and what it has done."""

    def __init__(self, fail: Callable[[Host, str], None]) -> None:
        self._fail = fail
        self._seen: dict[Host, Seen] = {}
        self._hashes: dict[bytes, bytes] = {}
        self._has_cause = False

    def observe(self, host: Host, now: Seconds) -> None:
        engine = engine_of(host)
        self._has_cause |= host.lies or _is_cause(host.event)
        if engine is None or host.lies:
            return
        seen = self._seen.get(host)
        if seen is None or seen.engine is not engine:
            seen = self._seen[host] = Seen(engine)
        event = host.event
        for effect in host.effects:  # the note about a rollback comes with the trainer's reply
            if isinstance(effect, Note):
                self._on_note(seen, effect)
        asked = seen.asked.pop(getattr(event, "tag", ""), None)
        if asked is not None and isinstance(event, inputs.Shared):
            self._on_shared(host, seen, asked[0], event)
        if engine.following.state not in (State.TRYING, State.LOADING, State.OPENING) and seen.label:
            seen.free_work = seen.label.position.work
        for effect in host.effects:
            self._on_effect(host, seen, effect)

    def _on_effect(self, host: Host, seen: Seen, effect: Effect) -> None:
        if tag := getattr(effect, "tag", ""):
            blobs = pieces_read_by(effect)
            if blobs or isinstance(effect, Apply | OpenShared):
                seen.asked[tag] = effect, blobs
            if isinstance(effect, Apply):
                self._check_signed(host, seen.engine, Label.decode(effect.label))
        elif isinstance(effect, Discard):
            if any(blob in effect.blobs for _, blobs in seen.asked.values() for blob in blobs):
                self._fail(host, "deletes a piece that the trainer has yet to read")
        elif isinstance(effect, Send) and isinstance(effect.message, Aggregated):
            opening = seen.engine.member.history.record(effect.message.round)
            if opening is not None and int.from_bytes(opening.waiting, "little") & int.from_bytes(
                effect.message.holds, "little"
            ):
                self._fail(host, "averages an update that has not been checked")
        elif isinstance(effect, Train):
            self._check_may_train(host, seen.engine)

    def _on_note(self, seen: Seen, note: Note) -> None:
        self._has_cause |= note.event in ("diverged", "found_spoilt", "refused_snapshot")
        seen.may_go_back |= note.event in GOING_BACK

    def _check_may_train(self, host: Host, engine: Engine) -> None:
        following = engine.following
        if following.state is State.RESTING and following.member.health.state is Health.PROBATION:
            return
        if following.state in (State.OPENING, State.SEEKING, State.RESTING):
            self._fail(host, f"trains while it is {following.state.name.lower()}")
        if (
            following.state is State.LOADING
            and following.upstream is not None
            and following.upstream.evidence is not None
        ):
            self._fail(host, "trains while it downloads a trusted member's weights")

    def _check_signed(self, host: Host, engine: Engine, label: Label) -> None:
        member = engine.member
        entry: Record | None = member.history.record(label.position.round)
        before = member.history.record(label.position.round - 1)
        if entry is None or before is None:
            return
        signed = entry.own + sum(one.message.examples for one in host.opener.open_carried(entry))
        if entry.work - before.work > signed // member.fragments + 1:
            self._fail(host, "counts work that nobody has signed for")

    def _on_shared(self, host: Host, seen: Seen, effect: Effect, reply: inputs.Shared) -> None:
        before = seen.label
        after = seen.label = Label.decode(reply.label)
        if after.position.digest and reply.digest:
            if self._hashes.get(after.position.digest, reply.digest) != reply.digest:
                self._fail(host, f"has other weights than the others at round {after.position.round}")
            remember(self._hashes, after.position.digest, reply.digest, POSITIONS_MAX)
        if before is None:
            return
        gained = after.position.work - before.position.work
        if isinstance(effect, OpenShared):
            if effect.rewinds and before.position.round - after.position.round <= UNDO_MAX:
                return
            if self._has_cause and (seen.may_go_back or seen.engine.member.catalogue.abandons(before)):
                seen.may_go_back = False
                return
            if effect.snapshot is None and gained > seen.engine.member.work.samples:
                self._fail(host, "branches with more work than it has done")
            if effect.snapshot is not None:  # both histories may have grown during the download
                gained = after.position.work - seen.free_work
        if gained < 0 or (before.descends_from(after) and before.position != after.position):
            self._fail(host, f"goes back from round {before.position.round} to {after.position.round}")
