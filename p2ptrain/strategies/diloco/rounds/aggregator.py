"""Collects the contributions to a member's slice, writes their mean, and proves it on request."""

from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial

from p2ptrain.coordination.contract import PeerMessage
from p2ptrain.protocol.effects import Accuse
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import Encoded
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import Aggregate
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco.messages import (
    CONTRIBUTION_BYTES_MAX,
    MEMBERS_MAX,
    Aggregated,
    Challenge,
    Contribution,
    Proof,
    Recall,
    Record,
    bits_of,
)
from p2ptrain.strategies.diloco.rounds.agreement import Agreement
from p2ptrain.strategies.diloco.rounds.judge import Judge
from p2ptrain.strategies.diloco.rounds.ranges import Range
from p2ptrain.strategies.diloco.rounds.schedule import cut_off_s
from p2ptrain.strategies.diloco.rounds.sightings import Delivery
from p2ptrain.strategies.diloco.state.member import Member


@dataclass
class Part:
    """A contribution whose update has arrived, and its signed envelope."""

    examples: int
    update: Piece
    raw: bytes
    samples: int
    stretch: Range | None = None

    @property
    def delivery(self) -> Delivery:
        return Delivery(self.update, self.examples, self.samples, self.stretch)


class UpdateState(Enum):
    ABSENT = auto()
    """Its member seems to be away. It is not waited for, but counts if it comes."""
    AWAITED = auto()
    DOWNLOADING = auto()
    SETTLED = auto()
    """It has arrived or failed. Another is not taken, because each member has one share in a mean."""


_PENDING = (UpdateState.AWAITED, UpdateState.DOWNLOADING)


@dataclass
class Duty:
    """One round's slice.

    updates: one for each member of the round that sends any.
    has_quorum: whether so many have arrived that the deadline was brought forward.
    """

    record: Record
    digest: bytes
    index: int
    began: Seconds
    updates: dict[PeerId, UpdateState]
    parts: dict[PeerId, Part] = field(default_factory=dict)
    has_quorum: bool = False

    @property
    def pending(self) -> list[PeerId]:
        return [peer for peer, state in self.updates.items() if state in _PENDING]


class Aggregator:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._ctx = member.ctx
        self._out = member.out
        self._duties: dict[int, Duty] = {}
        self._early: dict[tuple[PeerId, int], tuple[PeerMessage, Contribution]] = {}
        self._proofs: dict[int, Proof] = {}
        self._told: dict[bytes, Aggregated] = {}
        self.judge = Judge(member)
        self._agreement = Agreement()

    def on_record(self, record: Record) -> None:
        ctx = self._ctx
        early = self._early
        self._early = {}
        self._duties = {at: one for at, one in self._duties.items() if self._member.is_open(one.record)}
        for duty in list(self._duties.values()):  # the leader has learnt that these are gone
            for peer in duty.pending:
                if peer not in record.members:
                    self._give_up(duty, peer)
        index = next((at for at, one in enumerate(record.slices) if one.aggregator == ctx.me), None)
        self.judge.on_record(record, has_slice=index is not None)
        if index is None:
            self._early = {key: one for key, one in early.items() if key[1] > record.round}
            return
        updates = dict.fromkeys((*record.weighed, *record.on_trial), UpdateState.ABSENT)
        for peer in filter(ctx.is_available, updates):
            updates[peer] = UpdateState.AWAITED
        duty = Duty(record, self._member.history.tip.digest, index, ctx.now + record.wait_s, updates)
        self._duties[record.round] = duty
        self._close_in(duty, record.wait_s + record.deadline_s)
        # Those for a still later round are put aside again.
        for incoming, contribution in early.values():
            self.on_contribution(incoming, contribution)

    def on_contribution(self, incoming: PeerMessage, message: Contribution) -> None:
        member = self._member
        duty = self._duties.get(message.round)
        sender = incoming.sender
        if message.round > member.history.tip.round:  # it has overtaken the leader's record
            return remember(self._early, (sender, message.round), (incoming, message), 2 * MEMBERS_MAX)
        # An update for another history was trained from other weights.
        if duty is None or (message.digest, message.index) != (duty.digest, duty.index):
            return None
        if duty.updates.get(sender) not in (UpdateState.ABSENT, UpdateState.AWAITED):
            return None
        duty.updates[sender] = UpdateState.DOWNLOADING
        update = message.update
        slice_ = duty.record.slices[duty.index]
        # The envelope goes into the proof, which must fit one message.
        if update is None or not member.fits(update, slice_) or len(incoming.raw) > CONTRIBUTION_BYTES_MAX:
            return self._give_up(duty, sender)
        part = Part(max(1, message.examples), update, incoming.raw, message.samples, message.stretch)
        then = partial(self._on_pulled, duty, sender, part)
        return member.pieces.pull(update, [sender], duty.record.deadline_s + 1, member.proof_rounds, then)

    def on_peer_down(self, peer: PeerId) -> None:
        if self._ctx.is_available(peer):  # a connection can be replaced while its member stays
            return
        for duty in list(self._duties.values()):
            self._give_up(duty, peer)

    def on_challenge(self, sender: PeerId, message: Challenge) -> None:
        if proof := self._proofs.get(message.round):
            self._out.send(sender, proof)

    def on_recall(self, sender: PeerId, message: Recall) -> None:
        self._out.send(sender, self._told.get(message.digest) or Aggregated(message.round, None, b"", 0, 0))

    def _awaits(self, duty: Duty, sender: PeerId) -> bool:
        return duty is self._duties.get(duty.record.round) and duty.updates.get(sender) in _PENDING

    def _give_up(self, duty: Duty, sender: PeerId) -> None:
        if not self._awaits(duty, sender):
            return
        if duty.updates[sender] is UpdateState.AWAITED:
            duty.updates[sender] = UpdateState.ABSENT
        else:
            duty.updates[sender] = UpdateState.SETTLED
        self._close_if_due(duty)

    def _on_pulled(self, duty: Duty, sender: PeerId, part: Part, has_arrived: bool) -> None:
        if not self._awaits(duty, sender):
            return
        duty.updates[sender] = UpdateState.SETTLED
        if has_arrived:
            duty.parts[sender] = part
        self._close_if_due(duty)

    def _close_if_due(self, duty: Duty) -> None:
        others = len(duty.updates) - 1
        arrived = len(duty.parts) - (self._ctx.me in duty.parts)
        if not duty.pending:
            self._close(duty)
        elif not duty.has_quorum and 3 * arrived >= others:
            # A third of the others show how long sending takes. Its own update took no time.
            duty.has_quorum = True
            spent_s = self._ctx.now - duty.began
            self._close_in(duty, cut_off_s(spent_s, duty.record.deadline_s, 0.5) - spent_s)

    def _close_in(self, duty: Duty, delay_s: Seconds) -> None:
        key = f"aggregate:{duty.record.round % self._member.overlap}"
        self._out.after(key, delay_s, partial(self._close, duty))

    def _close(self, duty: Duty) -> None:
        if duty is not self._duties.get(duty.record.round):
            return
        record = self._duties.pop(duty.record.round).record
        # In the order of the record, so that an auditor who recomputes the mean gets the same bits.
        senders = [peer for peer in record.weighed if peer in duty.parts]
        parts = tuple((duty.parts[peer].examples, duty.parts[peer].update.blob) for peer in senders)
        voters = [peer for peer in record.with_standing if peer in senders]
        doubted = tuple(map(senders.index, self._agreement.doubted(voters or senders)))
        fragment = record.round % self._member.fragments
        span = record.slices[duty.index].span
        effect = Aggregate(
            "",
            fragment,
            span,
            parts,
            doubted=doubted,
            planned=record.planned_examples,
            may_disagree=self._ctx.manifest.learns_from_all,
            unproven=record.unproven_among(senders),
        )
        self._out.ask(effect, Encoded, partial(self._on_aggregated, duty, senders, doubted))

    def _on_aggregated(
        self, duty: Duty, senders: list[PeerId], doubted: tuple[int, ...], reply: Encoded | None
    ) -> None:
        member = self._member
        record = duty.record
        me = self._ctx.me
        mean = reply.pieces[0] if reply and reply.pieces else None
        used = reply.used if reply and mean else ()
        for at in reply.invalid if reply else ():
            if senders[at] != me:
                self._out.add(Accuse(senders[at], Offence.BAD_WEIGHTS, "an update that is not valid"))
        if mean is not None:
            member.pieces.keep(mean.blob, member.proof_rounds)
            remember(member.own_means, mean.blob, None, member.proof_rounds)
        self._agreement.add({senders[at]: score for at, score in (reply.agreements if reply else ())})
        # The signed envelopes let anyone check that the mean was made of what members sent.
        counted = {peer: duty.parts[peer] for at, peer in enumerate(senders) if at not in doubted}
        own = counted.get(me)
        carried = tuple(part.raw for peer, part in counted.items() if peer != me)
        proof = Proof(record.round, mean, own.update if own else None, own.examples if own else 0, carried)
        remember(self._proofs, record.round, proof, member.proof_rounds)
        left_out = dict.fromkeys(peer for at, peer in enumerate(senders) if at not in used)
        arrived = {peer: part.delivery for peer, part in duty.parts.items()}
        self.judge.on_mean(record, record.slices[duty.index].span, arrived, left_out)
        holds = bits_of([record.members.index(senders[at]) for at in used])
        examples = min(sum(duty.parts[senders[at]].examples for at in used), 2**53)
        late = sum(duty.updates[peer] is UpdateState.DOWNLOADING for peer in record.weighed)
        answer = Aggregated(record.round, mean, holds, examples, late)
        # A new leader asks for it again if this one is lost.
        remember(self._told, duty.digest, answer, member.proof_rounds)
        self._out.send(record.leader, answer)
