"""A link's name leads to the server from a network that has only IPv6, and after the server has moved."""

from datetime import UTC, datetime

import pytest

from p2ptrain.net.addresses import Address, is_dialable
from p2ptrain.net.admission import web
from p2ptrain.net.admission.invite import EntryPoint, create_invite
from p2ptrain.net.admission.invite_link import Invitation
from p2ptrain.net.trust.authority import Root
from p2ptrain.protocol.errors import UnreachableError
from tests.helpers import peer


@pytest.mark.parametrize(
    ("host", "is_allowed"),
    [
        ("64:ff9b::11.0.0.2", True),
        ("64:ff9b:1::b00:2", True),
        ("64:ff9b::127.0.0.1", False),
        ("64:ff9b::192.168.1.1", False),
        ("64:ff9b::169.254.1.1", False),
        ("64:ff9c::11.0.0.2", False),
    ],
)
def test_only_translated_public_addresses_may_be_dialled(host: str, is_allowed: bool) -> None:
    assert is_dialable(Address(host, 7070)) is is_allowed


def test_the_name_in_a_link_is_an_entry_point_even_if_its_page_is_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(web, "fetch_all", lambda *_: [UnreachableError("no reply in time")])
    now, server = datetime(2030, 1, 1, tzinfo=UTC), EntryPoint("203.0.113.7", 443, peer(1))
    invite = create_invite(Root.create(now), bytes(16), now, entry_points=(server,))
    invitation = Invitation(invite.swarm.hex()[:16], invite, ("http://swarm.example.org:8080",))
    assert web.resolve(invitation)[1] == (server, EntryPoint("swarm.example.org", 443, peer(1)))
