"""Remembers what each member last said about itself, also once the node has forgotten that member."""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from p2ptrain.control.run import Member
from p2ptrain.node.node import Node
from p2ptrain.protocol.messages import Contact, MemberStatus, Report
from p2ptrain.protocol.types import PeerId, Seconds, clean, peer_from_text, peer_text

AWAY_MAX = 256
"""Of the members that are offline, those with the most work stay."""


class Roster:
    def __init__(self, me: PeerId, saved: Iterable[Member]) -> None:
        self._me = me
        self.rows = {peer_from_text(one.peer): replace(one, is_online=False) for one in saved}

    def observe(self, node: Node, now: Seconds, unix_time: float) -> None:
        online = {self._me, *_online(node, now)}
        for peer, row in self.rows.items():
            if row.is_online and peer not in online:
                self.rows[peer] = replace(row, is_online=False)
        for peer in node.members:
            contact = node.context.membership.contact(peer)
            if contact is None:
                continue
            if peer in self.rows and peer not in online:  # it may be losing work because it is cut off
                self.rows[peer] = _with_kept(self.rows[peer], contact.status)
                continue
            entry = node.reports.of(peer)
            row = self.rows.get(peer) or Member(peer=peer_text(peer))
            row = _updated(row, contact, entry.report.message if entry else None)
            self.rows[peer] = replace(row, is_online=True, seen=unix_time) if peer in online else row

    def hear(self, rows: Iterable[Member], unix_time: float) -> None:
        """Take a trusted member's word for those that it has seen later than this one."""
        for row in rows:
            peer = peer_from_text(row.peer)
            known = self.rows.get(peer)
            if peer != self._me and (known is None or (not known.is_online and known.seen < row.seen)):
                words = {
                    name: clean(getattr(row, name))
                    for name in ("name", "version", "device", "state", "lost_to")
                }
                self.rows[peer] = replace(row, is_online=False, seen=min(row.seen, unix_time), **words)

    def thin(self, is_revoked: Callable[[PeerId], bool]) -> None:
        away = [peer for peer, row in self.rows.items() if not row.is_online]
        away.sort(key=lambda peer: (self.rows[peer].samples, self.rows[peer].seen))
        for peer in {*away[:-AWAY_MAX], *filter(is_revoked, away)}:
            del self.rows[peer]

    def members(self) -> tuple[Member, ...]:
        return tuple(self.rows[peer] for peer in sorted(self.rows, key=lambda peer: (peer != self._me, peer)))


def _online(node: Node, now: Seconds) -> list[PeerId]:
    """Return the members that count as online.

    In a large swarm, most members are online without being connected to this one.
    """
    membership = node.context.membership
    reachable = node.reachable(now)
    connected = list(filter(membership.connected, reachable))
    return reachable if connected and membership.neighbours is not None else connected


def _updated(row: Member, contact: Contact, report: Report | None) -> Member:
    status = contact.status or MemberStatus(_guessed_state(contact, report))
    return replace(
        _with_kept(row, status),
        name=clean(contact.name),
        version=clean(contact.version),
        state=clean(status.state),
        device=clean(status.device) or row.device,
        examples_per_s=status.examples_per_s or row.examples_per_s,
        samples=report.samples if report else row.samples,
        caveats=status.caveats,
    )


def _with_kept(row: Member, status: MemberStatus | None) -> Member:
    return replace(row, kept_percent=status.kept_percent, lost_to=clean(status.lost_to)) if status else row


def _guessed_state(contact: Contact, report: Report | None) -> str:
    """Return the state of a member whose contact does not tell it yet."""
    if not contact.trains:
        return "serving"
    if report is None:
        return "starting"
    if report.finished:
        return "finished"
    return "paused" if report.paused else "training"
