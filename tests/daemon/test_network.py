"""The parts that talk to other computers, put together: what they let others make this node do."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from p2ptrain.daemon.config import LimitSettings, NetworkSettings
from p2ptrain.daemon.contacts import PeerBook
from p2ptrain.daemon.network import SwarmNetwork
from p2ptrain.daemon.swarms import Swarms
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import MessageCodec
from tests.helpers import peer


@pytest.mark.attack
async def test_who_began_without_a_network_lets_nobody_send_it_to_itself_later(tmp_path: Path) -> None:
    """A daemon that starts with the computer is often faster than its Wi-Fi."""
    identity = Identity.create()
    folder = Swarms(tmp_path).create(Manifest(name="n", task="t", strategy="gossip"), identity, 1)
    contact = Contact(folder.membership().chain, ("127.0.0.1:4001",))
    book = PeerBook(tmp_path / "peers.json")
    network = SwarmNetwork(
        NetworkSettings(), LimitSettings(), folder, identity, contact, MessageCodec(), book
    )
    network.attach(SimpleNamespace(introduce=lambda _: None))  # type: ignore[arg-type]
    here = ["127.0.0.1:5000"]
    assert network.transport.client._book.learn(peer(1), here)
    network._moved(("192.168.1.2:4001",))
    assert not network.transport.client._book.learn(peer(2), here)
