"""The addresses that peers can make this node dial."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.daemon.peers.peer_registry import PeerRegistry
from p2ptrain.home.config import LimitSettings, NetworkSettings
from p2ptrain.home.swarms import Swarms
from p2ptrain.net.addresses import Address
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import MessageCodec


def attached(tmp_path: Path, settings: NetworkSettings) -> SwarmNetwork:
    identity = Identity.create()
    folder = Swarms(tmp_path).create(Manifest(name="n", task="t", strategy="gossip"), identity, 1)
    contact = Contact(folder.membership().chain, ("127.0.0.1:4001",))
    book = PeerRegistry(tmp_path / "peers.json")
    network = SwarmNetwork(settings, LimitSettings(), folder, identity, contact, MessageCodec(), book)
    network.attach(SimpleNamespace(introduce=lambda _: None, node=Mock()))  # type: ignore[arg-type]
    return network


@pytest.mark.attack
async def test_loopback_is_no_longer_dialled_once_there_is_a_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A daemon that starts with the computer is often faster than its Wi-Fi."""
    transport, nat = Mock(), Mock()
    monkeypatch.setattr("p2ptrain.daemon.peers.network.Transport", transport)
    monkeypatch.setattr("p2ptrain.daemon.peers.network.NatTraversal", nat)
    attached(tmp_path, NetworkSettings())
    may_dial, addresses_changed = transport.call_args.kwargs["allow"], nat.call_args.args[-1]
    assert may_dial(Address("127.0.0.1", 5000))
    addresses_changed(("192.168.1.2:4001",))
    assert not may_dial(Address("127.0.0.1", 5000))


@pytest.mark.parametrize(("listen", "is_offline"), [("", True), ("0.0.0.0", True), ("127.0.0.1", False)])
async def test_a_missing_network_is_noticed_unless_none_is_wanted(
    listen: str, is_offline: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("psutil.net_if_stats", dict)
    assert attached(tmp_path, NetworkSettings(listen)).is_offline == is_offline
