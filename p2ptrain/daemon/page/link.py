"""What a browser needs to tell the state of its link. The invite itself never leaves the browser."""

from collections import Counter

from msgspec import Struct

from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.daemon.peers.public_invite import public_invite
from p2ptrain.display.invites import secure
from p2ptrain.net.admission.invite_link import ID_CHARS, page_url, valid_pages
from p2ptrain.net.admission.swarm_state import Profile

KEY_BYTES = 5
"""An invite is named by the start of its public key, which says nothing about its secret."""


class LinkFacts(Struct, frozen=True, kw_only=True):
    """What `static/page.js` goes by.

    swarm: the start of the swarm's id, as in links.
    invite: the public invite, if there is one. It is encoded again, since it goes into a shell.
    url: where the swarm's links lead, if that is a page with HTTPS.
    has_commands: whether the page may show commands, to a browser that has reached it securely.
    withdrawn, used: by their keys, the revoked invites, and how many members others have admitted.
    """

    swarm: str
    invite: str = ""
    url: str = ""
    has_commands: bool = False
    withdrawn: tuple[str, ...] = ()
    used: dict[str, int] = {}


def link_facts(network: SwarmNetwork, *, is_preview: bool) -> LinkFacts:
    manager, swarm = network.manager, network.membership.swarm
    profile = manager.state.profile or Profile()
    invite = public_invite(profile, swarm, manager.withdraws)
    pages = [page_url(base, swarm) for base in valid_pages(profile.pages) if secure(base)]
    withdrawn = {*manager.state.invites, *manager.stewardship.tally.withdrawn}
    used: Counter[bytes] = Counter()
    if manager.admission is not None:
        book = manager.admission.book
        withdrawn |= set(book.revoked)
        used = book.all_uses()
        del used[b""], used[invite.key if invite else b""]
    return LinkFacts(
        swarm=swarm.hex()[:ID_CHARS],
        invite=invite.encode() if invite else "",
        url=next(iter(pages), ""),
        has_commands=is_preview or bool(pages),
        withdrawn=tuple(sorted(key[:KEY_BYTES].hex() for key in withdrawn)),
        used={key[:KEY_BYTES].hex(): count for key, count in used.items()},
    )
