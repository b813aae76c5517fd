"""Aliases, bans and other commands to running daemons."""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from lab.daemon.helpers import Home
from p2ptrain.control.api import InviteCommand, PeerCommand, Status
from p2ptrain.control.client import Client
from p2ptrain.daemon.peers.peer_registry import PeerRegistry
from p2ptrain.net.channel.traffic import TrafficMeter, TransferRates
from p2ptrain.protocol.errors import ConfigError, ControlError
from p2ptrain.protocol.types import PeerId, peer_text
from tests.daemon.conftest import homes_in

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers", "slow_steps")

ANNA, BERT = PeerId(b"a" * 32), PeerId(b"b" * 32)


class Pair(NamedTuple):
    first: Home
    second: Home


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    """Two daemons in one swarm; the invite was made by the first while it ran."""
    with homes_in(tmp_path_factory.mktemp("owner")) as make:
        pair = Pair(make("first"), make("second"))
        pair.first.found(task="digits")
        for home in pair:
            assert home.call("config", "set", "limits.duty", "10%").code == 0
        pair.first.trains()
        invited = Client(pair.first.control).invite(InviteCommand(expires_s=3600.0, uses=None))
        assert (invited.swarm, invited.uses) == ("test", None)
        assert pair.second.join(invited.invite).code == 0
        pair.second.trains()
        both_connected(pair)
        yield pair


def both_connected(pair: Pair) -> None:
    for home in pair:
        home.until(connected, "no peer is connected")


def connected(status: Status) -> bool:
    return any(peer.connected for peer in status.node.peers)


def test_round_trip_time_and_rates_are_measured(pair: Pair) -> None:
    status = pair.first.until(lambda status: status.traffic[0].rtt_s, "no round-trip time")
    assert 0 < (status.traffic[0].rtt_s or 0) < 60
    pair.first.until(lambda status: status.traffic[0].up > 0 and status.traffic[0].down > 0, "no traffic")
    assert " ms " in pair.first.call("peers").out


def test_an_alias_is_shown_everywhere(pair: Pair) -> None:
    short = pair.first.now().node.peers[0].short
    assert pair.first.call("peers", "alias", short, "the old\x1b laptop").code == 0
    assert "the old· laptop" in pair.first.call("peers").out
    frame = next(Client(pair.first.control).watch())
    assert frame.status.node.peers[0].name == "the old· laptop"
    assert pair.first.call("peers", "alias", short).code == 0
    assert pair.first.now().node.peers[0].name == pair.second.now().name


def test_the_model_can_be_sampled_during_training(pair: Pair) -> None:
    pair.first.until(lambda status: status.node.step and status.node.state == "training", "no step was taken")
    sample = Client(pair.first.control).sample()
    assert sample.step > 0
    assert "true label: " in sample.text
    with pytest.raises(ControlError, match=r"no.such.picture"):
        Client(pair.first.control).sample("/no/such/picture")
    assert pair.first.now().node.state == "training"


def test_a_ban_closes_the_connection_and_survives_a_restart(pair: Pair) -> None:
    first, second = pair
    short = first.now().node.peers[0].short
    assert first.call("peers", "ban", short).code == 0
    second.until(lambda status: not connected(status), "it is still connected")
    banned = first.until(lambda status: not connected(status), "it shows a connection").node.peers[0]
    assert (banned.connected, banned.banned, banned.loss) == (False, True, None)
    assert first.terminate() == 0
    assert "is called x here" in first.call("peers", "alias", short, "x").err  # also without a daemon
    first.start_paused()
    second.until(lambda status: "refused" in status.node.reason, "the refusal is not reported")
    assert not connected(first.now())
    assert first.call("peers", "unban", short).code == 0
    assert first.call("resume").code == 0
    both_connected(pair)


def test_unknown_peers_and_this_node_cannot_be_banned(pair: Pair) -> None:
    client = Client(pair.first.control)
    with pytest.raises(ControlError, match="no member has the name or id"):
        client.peer(PeerCommand("zzz", ban=True))
    with pytest.raises(ControlError, match="that is this computer"):
        client.peer(PeerCommand(pair.first.now().peer, ban=True))


# -- without daemons -------------------------------------------------------------------------------


def test_aliases_and_bans_are_saved(tmp_path: Path) -> None:
    book = PeerRegistry(tmp_path / "peers.json")
    book.change(ANNA, ban=True)
    book.change(ANNA, alias="  an\nna ")
    book.change(BERT, alias="bert")
    book.change(BERT, alias="")
    again = PeerRegistry(tmp_path / "peers.json")
    assert again.banned == book.banned == [ANNA]
    assert again.aliases == {peer_text(ANNA): "an·na"}
    assert peer_text(BERT) not in (tmp_path / "peers.json").read_text()


@pytest.mark.parametrize("damage", [b"", b"{", b'{"abc":{}}', b'{"abc":7}', b"\xff"])
def test_a_damaged_book_is_named(tmp_path: Path, damage: bytes) -> None:
    """Continuing would lose the user's bans."""
    (tmp_path / "peers.json").write_bytes(damage)
    with pytest.raises(ConfigError, match=r"peers\.json is damaged"):
        PeerRegistry(tmp_path / "peers.json")


def test_rates_cover_the_last_few_seconds() -> None:
    traffic = TrafficMeter()
    rates = TransferRates(traffic)
    assert rates.of(ANNA) == (0.0, 0.0)
    for second in range(20):
        traffic.add("blobs_up", ANNA, 1000 if second < 10 else 50)
        traffic.add("messages_down", ANNA, 10)
        rates.sample(float(second))
        if second == 9:
            assert rates.of(ANNA) == (1000.0, 10.0)
    assert rates.of(ANNA) == (50.0, 10.0)
    assert rates.of(BERT) == (0.0, 0.0)
