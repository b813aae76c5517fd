"""`bootstrap`: a node that admits, introduces and relays, and never trains."""

import re
import sys
from pathlib import Path

import psutil
import pytest

from lab.daemon.helpers import PACED, Home, until
from p2ptrain.daemon.peers.invites import entry_points
from p2ptrain.home.swarms import SwarmFolder, free_port
from p2ptrain.net.admission.invite import EntryPoint, decode_invite
from p2ptrain.net.trust.certificates import Role, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import MessageCodec, Sealer
from p2ptrain.protocol.types import PeerId, peer_from_text
from tests.daemon.conftest import MakeHome
from tests.systems import IS_WINE

pytestmark = pytest.mark.usefixtures("forked_trainers", "slow_steps")

MEMORY_BYTES_MAX = 100e6
"""A bootstrap node takes 59 MB (measured); torch alone takes more than 200."""


def peer_of(home: Home) -> PeerId:
    return Identity.load(home.home / "identity.pem").peer


def issuers_of(invite: str) -> list[PeerId]:
    """Return an invite's issuers, in the order in which they are tried."""
    return list(dict.fromkeys(entry.peer for entry in decode_invite(invite).entry_points))


def serve(founder: Home, bootstrap: Home, *words: str, role: str = "issuer") -> None:
    """Start a bootstrap node, and wait until it is connected to the founder."""
    bootstrap.start("bootstrap", founder.invite("--role", role), "--trust", PACED, *words)
    bootstrap.until(lambda status: status.swarm.issuer or role == "member", "not an issuer")
    wait_for_connection(founder, bootstrap)


def wait_for_contact(home: Home, other: Home) -> None:
    until(lambda: any(peer_of(other) in raw for raw in home.folder.contacts()), "the contact is not saved")


def leave_to(founder: Home, *bootstraps: Home) -> None:
    """Stop the founder once its invites name these nodes. Their addresses arrive after the connection."""

    def named() -> set[PeerId]:
        return {entry.peer for entry in entry_points(founder.folder, peer_of(founder), ())}

    until(lambda: named() >= set(map(peer_of, bootstraps)), "invites do not name the bootstraps")
    assert founder.terminate() == 0


def wait_for_connection(home: Home, other: Home) -> None:
    peer = peer_from_text(other.now().peer)
    home.until(
        lambda status: any(peer_from_text(p.peer) == peer and p.connected for p in status.node.peers),
        f"not connected to {other.name}",
    )


@pytest.fixture
def founder(homes: MakeHome, shorten) -> Home:
    """A founder that does not train, which saves loading torch."""
    shorten("daemon.peers.contacts.SAVE_EVERY_S", 0.5)
    home = homes("founder")
    home.found()
    home.start("bootstrap")
    return home


@pytest.mark.usefixtures("short_timers")
def test_it_admits_and_introduces_while_the_founder_is_off(homes: MakeHome) -> None:
    founder, bootstrap, first, second = map(homes, ("founder", "bootstrap", "first", "second"))
    founder.found()
    founder.start_paused()
    serve(founder, bootstrap)
    wait_for_contact(founder, bootstrap)
    invite = founder.invite()
    assert issuers_of(invite) == [peer_of(bootstrap), peer_of(founder)]
    founder.kill()
    for guest in (first, second):
        assert guest.join(invite).code == 0
    first.trains()
    first.until(
        lambda s: s.node.reason.startswith("alone") and any(p.connected for p in s.node.peers), "not alone"
    )
    second.start()
    wait_for_connection(first, second)
    first.until(lambda s: "1 other peer" in s.node.reason, "a bootstrap node counts as a training peer")
    shown = bootstrap.call("status").out
    assert "serving" in shown
    assert "admitting" in shown
    assert "2 peers" in shown
    assert re.search(rf"{bootstrap.name} \(\w+\) +server", first.call("peers").out)
    assert bootstrap.terminate() == 0
    assert bootstrap.call("replay", bootstrap.folder.journal, "--json").json["divergences"] == []


def test_it_needs_no_task_and_little_memory(founder: Home, homes: MakeHome, tmp_path: Path) -> None:
    """The task's module is only on the tests' PYTHONPATH."""
    bootstrap = homes("bootstrap")
    bootstrap.is_forked = False
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("PYTHONPATH")
        serve(founder, bootstrap)
    status = bootstrap.now()
    assert (status.node.state, status.trainer_pid) == ("serving", None)
    daemon = psutil.Process(status.pid)
    until(lambda: not daemon.children(), "it has a child process")  # sensors run short-lived ones
    assert IS_WINE or daemon.memory_info().rss < MEMORY_BYTES_MAX  # Wine adds its own
    if sys.platform == "linux":
        assert not any("torch" in mapped.path for mapped in daemon.memory_maps())


def test_a_member_invite_does_not_let_it_admit(founder: Home, homes: MakeHome) -> None:
    bootstrap = homes("bootstrap")
    serve(founder, bootstrap, role="member")
    assert not bootstrap.now().swarm.issuer
    assert "p2ptrain swarm delegate" in (bootstrap.home / "start.log").read_text()
    assert founder.terminate() == 0  # saves its contacts
    wait_for_contact(founder, bootstrap)
    assert issuers_of(founder.invite()) == [peer_of(bootstrap), peer_of(founder)], "it forwards requests"


def test_an_invite_survives_the_loss_of_a_bootstrap_node(founder: Home, homes: MakeHome) -> None:
    one, other, guest = homes("one"), homes("other"), homes("guest")
    serve(founder, one)
    serve(founder, other)
    leave_to(founder, one, other)
    invite = founder.invite()
    first, second, last = issuers_of(invite)
    assert {first, second} == {peer_of(one), peer_of(other)}
    assert last == peer_of(founder)
    (one if peer_of(one) == first else other).kill()
    outcome = guest.join(invite)
    assert outcome.code == 0, outcome.err


def test_an_issuer_admitted_by_a_bootstrap_node_is_appointed_when_the_founder_returns(
    founder: Home, homes: MakeHome
) -> None:
    one, other = homes("one"), homes("other")
    serve(founder, one)
    leave_to(founder, one)
    invite = founder.invite("--role", "issuer")
    other.start("bootstrap", invite, "--trust", PACED)
    slot = other.now().swarm.slot
    assert not other.now().swarm.issuer
    assert (other.folder.path / "claim").exists()
    founder.start("bootstrap")
    other.until(lambda status: status.swarm.issuer, "the founder does not appoint it")
    until(lambda: not (other.folder.path / "claim").exists(), "the used invite is still on disk")
    admission = founder.folder.admission()
    assert admission is not None
    assert admission.book.members[other.now().peer].slot == slot == 2


def test_a_returning_member_finds_known_peers_without_a_bootstrap_node(
    founder: Home, homes: MakeHome
) -> None:
    bootstrap, guest = homes("bootstrap"), homes("guest")
    serve(founder, bootstrap)
    leave_to(founder, bootstrap)
    assert guest.join(founder.invite()).code == 0
    founder.start("bootstrap")
    guest.start("bootstrap")
    wait_for_connection(guest, founder)
    assert guest.terminate() == 0
    bootstrap.kill()
    guest.start("bootstrap")
    wait_for_connection(guest, founder)
    assert sum(peer.connected for peer in guest.now().node.peers) == 1


def test_a_restart_needs_no_issuer_and_keeps_the_port(founder: Home, homes: MakeHome) -> None:
    bootstrap = homes("bootstrap")
    invite = founder.invite("--role", "issuer")
    bootstrap.start("bootstrap", invite, "--trust", PACED)
    addresses = bootstrap.now().addresses
    assert bootstrap.terminate() == 0
    founder.kill()
    bootstrap.start("bootstrap", invite, "--trust", PACED)
    assert bootstrap.now().addresses == addresses
    again = bootstrap.call("bootstrap", invite, "--trust", PACED)
    assert (again.code, "already running" in again.err) == (0, True)
    assert "nothing to pause" in bootstrap.call("pause").err


def test_the_address_and_port_are_advertised(home: Home) -> None:
    home.found(task="digits")
    home.start("bootstrap", "--listen", "127.0.0.2")
    port = home.folder.record().port
    assert home.now().addresses == (f"127.0.0.2:{port}",)
    assert [entry.host for entry in decode_invite(home.invite()).entry_points] == ["127.0.0.2"]
    assert home.terminate() == 0
    other = free_port()
    home.start("bootstrap", "--port", str(other))
    assert home.now().addresses == (f"127.0.0.1:{other}",)
    assert home.now().listens == f"127.0.0.1:{other}", "`p2ptrain doctor` would look elsewhere"


def test_a_configured_public_address_comes_first(home: Home) -> None:
    home.found(task="digits")
    home.start("bootstrap", "--address", "203.0.114.7:7070")
    port = home.folder.record().port
    assert home.now().addresses == ("203.0.114.7:7070", f"127.0.0.1:{port}")
    assert decode_invite(home.invite()).entry_points[0].host == "203.0.114.7"


def test_it_runs_in_the_background(home: Home) -> None:
    home.found(task="digits")
    home.command("bootstrap", "-d")
    home.until(lambda status: status.node.state == "serving", "it does not serve")
    assert home.call("stop").code == 0


@pytest.mark.parametrize(
    ("words", "code", "hint"),
    [([], 2, "join"), (["nonsense"], 4, "invite"), (["nonsense", "--swarm", "test"], 2, "--swarm")],
)
def test_invalid_arguments_are_explained(words: list[str], code: int, hint: str, home: Home) -> None:
    outcome = home.call("bootstrap", *words)
    assert outcome.code == code
    assert hint in outcome.err
    assert "fix: " in outcome.err


@pytest.mark.parametrize("option", ["--listen", "--address"])
def test_a_wrong_address_is_explained(option: str, home: Home) -> None:
    home.found(task="digits")
    outcome = home.call("bootstrap", option, "example.org")
    assert (outcome.code, "IP address" in outcome.err) == (2, True)


# -- entry points of an invite ---------------------------------------------------------------------


def add_delegate(folder: SwarmFolder, *addresses: str, trains: bool = False) -> PeerId:
    """Record a member that may admit others in the founder's folder."""
    root, admission = folder.root(), folder.admission()
    assert root is not None
    assert admission is not None
    identity = Identity.create()
    certificate = root.delegate(identity.peer, wall_clock())
    folder.decide(lambda state: state.delegate(certificate))
    chain = admission.enroll(identity.peer, Role.ISSUER).chain
    contact = Sealer(identity, folder.swarm, MessageCodec(), 1).seal(Contact(chain, addresses, trains=trains))
    folder.save_contacts({PeerId(raw[:32]): raw for raw in folder.contacts()} | {identity.peer: contact.raw})
    return identity.peer


def test_every_issuer_gets_one_entry_point_before_any_gets_two(home: Home) -> None:
    home.found(task="digits")
    folder, here = home.folder, PeerId(bytes(32))
    many = [f"192.168.1.{n}:7070" for n in range(1, 6)]
    one = add_delegate(folder, *many, "203.0.114.1:7070")
    other = add_delegate(folder, *many, trains=True)
    found = entry_points(folder, here, [*many, "203.0.114.2:7070"])
    assert len(found) == 8
    assert list(dict.fromkeys(entry.peer for entry in found)) == [one, here, other]
    assert found[0] == EntryPoint("203.0.114.1", 7070, one), "public addresses come first"
    assert [sum(entry.peer == peer for entry in found) for peer in (one, here, other)] == [3, 3, 2]


def test_an_invite_holds_at_most_eight_issuers(home: Home) -> None:
    home.found(task="digits")
    for number in range(1, 10):
        add_delegate(home.folder, f"203.0.114.{number}:7070")
    found = entry_points(home.folder, PeerId(bytes(32)), ["192.168.1.1:7070"])
    assert len({entry.peer for entry in found}) == len(found) == 8


def test_absent_and_relayed_issuers_come_last(home: Home) -> None:
    home.found(task="digits")
    folder, here = home.folder, PeerId(bytes(32))
    away = add_delegate(folder, "203.0.114.1:7070")
    relayed = add_delegate(folder, "192.168.1.1:7070", "via:" + "a" * 52)
    online = add_delegate(folder, "203.0.114.2:7070")
    found = entry_points(folder, here, ["192.168.1.1:7070"], absent=[away])
    assert [entry.peer for entry in found] == [online, here, relayed, away]
