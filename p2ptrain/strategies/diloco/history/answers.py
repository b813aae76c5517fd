"""Answers the members that report to this one: with the records they lack, a snapshot, or another leader."""

from msgspec.structs import replace

from p2ptrain.coordination.shared_state import NewestSnapshot
from p2ptrain.protocol.types import PeerId, remember
from p2ptrain.strategies.diloco.history.following import RECORDS_AT_ONCE, Following
from p2ptrain.strategies.diloco.history.places import Places
from p2ptrain.strategies.diloco.history.rations import Rations
from p2ptrain.strategies.diloco.history.sources import Sources
from p2ptrain.strategies.diloco.history.states import State
from p2ptrain.strategies.diloco.messages import (
    MEMBERS_MAX,
    Position,
    Ready,
    Redirect,
    SnapshotOffer,
    Wait,
    WaitFor,
)
from p2ptrain.strategies.diloco.state.member import SNAPSHOT_CYCLES

FRESH_CYCLES = 2
"""A newcomer gets a snapshot up to this age. Each cycle since then adds a sixth to its download."""


class Answers:
    def __init__(self, following: Following) -> None:
        self._following = following
        self._member = following.member
        self._leader = following.leader
        self._snapshots = following.snapshots
        self._places = Places(self._member, self._leader)
        self._rations = Rations(self._member, self._leader.followers)
        self._sources = Sources(self._member, self._leader.followers)
        self._begun: dict[PeerId, bytes] = {}
        self._written = Position()

    def answer(self, peer: PeerId, said: Ready) -> None:
        """Send a member what it needs in order to follow: records, a snapshot, or the leader's name."""
        following = self._following
        member = self._member
        leader = self._leader
        if following.other is not None and not leader.is_active:
            return member.out.send(peer, Redirect(following.other))
        has_nothing = not member.has_weights or member.is_abandoned
        if has_nothing or (following.state is State.FINISHED and not member.has_ended):
            return None
        following.election.on_answer(peer)
        if not self._places.admit(peer, said):
            return None
        # Its candidacy has counted work done alone, so that must be in the history before anybody follows.
        if member.long_work and not leader.is_active and following.state is not State.FINISHED:
            return following.branch()  # the peer asks again
        is_linked = self._can_replay(said)
        if not leader.followers.on_ready(peer, said, is_linked=is_linked):
            return None
        if is_linked:
            self._resend(peer, said)
        elif not said.is_trying or said.work > member.history.tip.work:
            # Their histories have parted, or the peer has more work. An election decides who yields.
            following.election.announce_to(peer)
        elif said.wants:
            self._offer(peer, said)
        return following.lead_on()

    def newest_snapshot(self) -> NewestSnapshot | None:
        """Return the shared weights for a member that only wants to use the model.

        Between rounds a server writes them, since nobody else may be there. That happens once per position.
        """
        member = self._member
        if not member.has_weights or member.is_abandoned:
            return None
        position = member.label.position
        kept = [one.offer for one in member.catalogue.kept if not one.is_abandoned]
        whole = [
            one for one in (*kept, *self._snapshots.usable()) if all(map(member.pieces.holds, one.parts))
        ]
        newest = max(reversed(whole), key=lambda one: one.position.work, default=None)
        is_present = newest is not None and newest.position == position
        is_quiet = self._following.state is State.LEADING and (
            self._following.record is None or member.has_ended
        )
        if (
            member.serves
            and is_quiet
            and not is_present
            and (self._snapshots.is_writing or self._written != position)
        ):
            if self._written != position:
                self._written = position
                self._snapshots.write()
            return NewestSnapshot(position.progress // member.work.batch, member.has_ended)
        if newest is None:
            return None
        return NewestSnapshot(
            newest.position.progress // member.work.batch, is_present and member.has_ended, newest.parts
        )

    def _can_replay(self, said: Ready) -> bool:
        history = self._member.history
        if said.wants_snapshot or history.digest(said.round) != said.digest:
            return False
        if not said.is_trying:
            return True
        missed = history.tip.round - said.round
        return missed <= SNAPSHOT_CYCLES * self._member.fragments  # or a snapshot is quicker

    def _resend(self, peer: PeerId, said: Ready) -> None:
        if not said.wants:
            return
        for round_ in range(said.round + 1, said.round + 1 + RECORDS_AT_ONCE):
            if record := self._member.history.record(round_):
                self._member.out.send(peer, record)

    def _offer(self, peer: PeerId, said: Ready) -> None:
        member = self._member
        for offer in self._snapshots.usable():
            if said.wants_snapshot and offer.position.digest == said.snapshot:
                remember(self._begun, peer, said.snapshot, MEMBERS_MAX)
                self._rations.on_begun(peer)
                return self._sources.serve(peer, offer)
        if said.wants_snapshot:
            if chosen := self._choose(peer, said):
                if rest_s := self._rations.request(peer, chosen):
                    return self._places.turn_away(peer, Wait(WaitFor.RATION, rest_s))
                member.out.send(peer, replace(chosen, carried=self._witnesses()))
                return self._sources.serve(peer, chosen)
            self._prepare()
        # From the ancestry alone, the peer may find that it need only undo a few records.
        label = member.label
        return member.out.send(peer, SnapshotOffer(label.position, label.terms, member.parameters, (), ()))

    def _choose(self, peer: PeerId, said: Ready) -> SnapshotOffer | None:
        """Return a snapshot to offer; None if none is recent enough.

        Prefer a snapshot that this peer has begun, or that others download: they can share its parts.
        """
        followers = self._leader.followers
        loading = [one.snapshot for one in map(followers.said, followers.audience()) if one.wants_snapshot]
        for offer in self._snapshots.usable():
            is_begun = offer.position.digest in (self._begun.get(peer), *loading)
            is_fresh = self._snapshots.age(offer) <= (SNAPSHOT_CYCLES if is_begun else FRESH_CYCLES)
            # Invariant 3: the peer would refuse an ancestor of its own weights.
            is_later = offer.position.work > said.work or offer.position.round >= said.round
            is_later |= self._member.history.digest(said.round) != said.digest
            if is_fresh and is_later and offer.position.work >= said.work:
                return offer
        return None

    def _prepare(self) -> None:
        """Have a snapshot written for when the peer asks again."""
        member = self._member
        snapshots = self._snapshots
        history = self._member.history
        if snapshots.is_writing:
            return
        if member.has_ended:
            return snapshots.write()
        # Each keyframe rounds the weights, so no peer can ask for more than one in a cycle.
        first = history.tip.round - member.fragments if self._leader.is_active else history.tip.round
        first = min(first, self._following.replica.check[0])
        recent = map(history.record, range(first + 1, history.tip.round + 1))
        self._leader.wants_keyframe = not any(one and one.is_keyframe for one in recent)

    def _witnesses(self) -> tuple[bytes, ...]:
        member = self._member
        recent = (member.history.record(member.history.tip.round - age) for age in range(2 * member.overlap))
        return max((one.carried for one in recent if one), key=len, default=())
