"""What the outside may see of a node: frozen, without secrets, cleaned of peers' tricks."""

from typing import TYPE_CHECKING

from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, Seconds, clean, peer_text, short
from p2ptrain.strategy.pacing import TogetherView

if TYPE_CHECKING:  # front ends read views, and must begin at once
    from p2ptrain.swarm.membership import Membership
    from p2ptrain.swarm.report_store import ReportStore
    from p2ptrain.swarm.reputation import Reputation


class PeerView(Struct, frozen=True):
    """One member, as this node knows it. `age_s`: since its last report came. `data`: see `Contact`."""

    peer: str
    short: str
    name: str
    connected: bool
    trouble: str
    step: int | None = None
    samples: int | None = None
    loss: float | None = None
    accuracy: float | None = None
    best_loss: float | None = None
    finished: bool = False
    age_s: float | None = None
    strikes: int = 0
    trains: bool = True
    banned: bool = False
    data: str = ""


class NodeView(Struct, frozen=True):
    """This node. `state` is one word, `reason` a sentence, `until` when that ends or empty.

    loss, accuracy: on held-out data, after `measured_step` steps.
    is_personal: the result is for data like the own part, and was tested on such.
    """

    state: str
    reason: str
    until: str
    activity: str
    step: int
    samples: int
    steps: int
    loss: float | None
    accuracy: float | None
    best_loss: float | None
    test_loss: float | None
    test_accuracy: float | None
    saved_step: int
    parameters: int
    peers: tuple[PeerView, ...]
    is_personal: bool = False
    measured_step: int | None = None
    together: TogetherView = TogetherView()


def view_peers(
    me: PeerId, membership: "Membership", ledger: "ReportStore", conduct: "Reputation", now: Seconds
) -> tuple[PeerView, ...]:
    """Gather what is known of all other members."""
    others = (peer for peer in membership.members if peer != me)
    return tuple(_view_peer(peer, membership, ledger, conduct, now) for peer in others)


def _view_peer(
    peer: PeerId, membership: "Membership", ledger: "ReportStore", conduct: "Reputation", now: Seconds
) -> PeerView:
    contact = membership.contact(peer)
    entry = ledger.of(peer)
    record = conduct.of(peer)
    trouble = "" if record.is_banned else membership.trouble(peer)
    report = entry.report.message if entry else None
    return PeerView(
        peer=peer_text(peer),
        short=short(peer),
        name=clean(contact.name) if contact else "",
        connected=membership.connected(peer),
        trouble=clean(trouble or (record.last if record.strikes else ""), 200),
        step=report.step if report else None,
        samples=report.samples if report else None,
        loss=report.loss if report else None,
        accuracy=report.accuracy if report else None,
        best_loss=report.offer.loss if report and report.offer else None,
        finished=report is not None and report.finished,
        age_s=max(0.0, now - entry.seen) if entry else None,
        strikes=record.strikes,
        trains=membership.trains(peer),
        banned=record.is_banned,
        data=clean(contact.data, limits.SUMMARY_CHARS_MAX) if contact else "",
    )
