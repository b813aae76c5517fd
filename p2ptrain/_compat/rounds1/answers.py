"""Answers the members that report to this one with the records they lack, a snapshot, or another leader."""

from p2ptrain._compat.rounds1.following import RECORDS_AT_ONCE, Following
from p2ptrain._compat.rounds1.messages import FirstReady, FirstRecord
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco._messages import Redirect


def answer(own: Following, sender: PeerId, ready: FirstReady) -> None:
    member, leader, history, other = own.member, own.leader, own.member.history, own.election.other
    if other is not None and not leader.is_active:
        return member.out.send(sender, Redirect(other))
    is_linked = history.digest(ready.round) == ready.digest
    if not leader.followers.on_ready(sender, ready.as_ready(), is_linked=is_linked):
        return None
    if is_linked:
        resend(own, sender, ready)
        leader.go_on()
        return leader.start_if_due()
    if not ready.is_trying:
        return own.election.bid_to(sender)
    return _offer_snapshot(own, sender) if ready.wants else None


def resend(own: Following, peer: PeerId, ready: FirstReady) -> None:
    history = own.member.history
    if ready.wants and history.digest(ready.round) == ready.digest:
        for round_ in range(ready.round + 1, ready.round + 1 + RECORDS_AT_ONCE):
            if record := history.record(round_):
                own.member.out.send(peer, FirstRecord.of(record))


def _offer_snapshot(own: Following, peer: PeerId) -> None:
    """Offer one, or have one written for when the peer asks again."""
    member, leader, latest = own.member, own.leader, own.member.history.latest
    if not leader.is_active and leader.long_work:  # the shared weights are far behind the local ones
        own.begin_history(member.history.tip.work + member.unsent)
    elif offer := own.snapshots.offer:
        member.out.send(peer, offer)
    elif leader.is_active:
        leader.wants_snapshot = not (own.snapshots.is_writing or (latest and latest.wants_snapshot))
    else:
        own.snapshots.write((member.ctx.me,))
