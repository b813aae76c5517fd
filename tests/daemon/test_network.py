"""The addresses that peers can make this node dial."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from p2ptrain.daemon.config import LimitSettings, NetworkSettings
from p2ptrain.daemon.lan import interfaces_of
from p2ptrain.daemon.network import SwarmNetwork
from p2ptrain.daemon.peer_book import PeerBook
from p2ptrain.daemon.swarms import Swarms
from p2ptrain.net.addresses import Address
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import MessageCodec


@pytest.mark.attack
async def test_loopback_is_no_longer_dialled_once_there_is_a_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A daemon that starts with the computer is often faster than its Wi-Fi."""
    transport, nat = Mock(), Mock()
    monkeypatch.setattr("p2ptrain.daemon.network.Transport", transport)
    monkeypatch.setattr("p2ptrain.daemon.network.NatTraversal", nat)
    identity = Identity.create()
    folder = Swarms(tmp_path).create(Manifest(name="n", task="t", strategy="gossip"), identity, 1)
    contact = Contact(folder.membership().chain, ("127.0.0.1:4001",))
    book = PeerBook(tmp_path / "peers.json")
    network = SwarmNetwork(
        NetworkSettings(), LimitSettings(), folder, identity, contact, MessageCodec(), book
    )
    network.attach(SimpleNamespace(introduce=lambda _: None))  # type: ignore[arg-type]
    may_dial, addresses_changed = transport.call_args.kwargs["allow"], nat.call_args.args[-1]
    assert may_dial(Address("127.0.0.1", 5000))
    addresses_changed(("192.168.1.2:4001",))
    assert not may_dial(Address("127.0.0.1", 5000))


@pytest.mark.parametrize(
    ("listen", "only"), [("", ""), ("0.0.0.0", ""), ("::", ""), ("10.0.0.2", "10.0.0.2")]
)
def test_local_discovery_uses_every_interface_that_is_listened_on(listen: str, only: str) -> None:
    with patch("p2ptrain.daemon.lan.usable_interfaces") as usable:
        interfaces_of(NetworkSettings(listen=listen))
    usable.assert_called_once_with(only)
