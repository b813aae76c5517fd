"""`join`: admission and refusal. A failed attempt leaves nothing behind."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from socketserver import BaseRequestHandler, TCPServer
from threading import Thread

import click
import msgspec
import pytest
from click.testing import CliRunner

from lab.daemon.first_contribution import measure
from lab.daemon.helpers import PACED, Home, Outcome
from lab.net.nat_lab import needs_lab
from p2ptrain.cli.common.joining import confirm_membership, prompt_for_invite, save_membership
from p2ptrain.home.home import find_home
from p2ptrain.home.swarms import Swarms
from p2ptrain.net.admission.admitting import Welcome
from p2ptrain.net.admission.invite import EntryPoint, create_invite, decode_invite
from p2ptrain.net.admission.invite_link import encode_entry_points, make_link, page_url
from p2ptrain.net.trust.identity import Identity
from p2ptrain.node import strategies
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import peer_from_text
from tests.daemon.conftest import MakeHome, homes_in
from tests.net.web_site import WebSite


@pytest.fixture(scope="module")
def issuer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    """A daemon that admits members."""
    with homes_in(tmp_path_factory.mktemp("issuer")) as make:
        home = make("issuer")
        home.found()
        home.start("bootstrap")
        yield home


@pytest.fixture
def guest(homes: MakeHome) -> Home:
    return homes("guest")


def assert_refused(guest: Home, outcome: Outcome, code: int, problem: str) -> None:
    assert outcome.code == code, outcome
    assert problem in outcome.err
    assert "fix: " in outcome.err
    assert guest.call("swarm", "list", "--json").json["swarms"] == []


# -- invalid invites -------------------------------------------------------------------------------


def test_a_mistyped_letter_is_noticed(issuer: Home, guest: Home) -> None:
    invite = issuer.invite()
    for at in (5, 40, 100, len(invite) - 1):
        wrong = invite[:at] + ("a" if invite[at] != "a" else "b") + invite[at + 1 :]
        assert_refused(guest, guest.join(wrong), 4, "damaged")


@pytest.mark.parametrize("left", [0.1, 0.5, 0.99])
def test_a_truncated_invite_is_noticed(left: float, issuer: Home, guest: Home) -> None:
    invite = issuer.invite()
    assert_refused(guest, guest.join(invite[: int(left * len(invite))]), 4, "damaged")


def test_whitespace_in_an_invite_is_ignored(issuer: Home, guest: Home) -> None:
    invite = issuer.invite()
    pieces = [invite[at : at + 40] for at in range(0, len(invite), 40)]
    assert guest.join(" ".join(pieces)).code == 0


@pytest.mark.parametrize("text", ["hello", "https://example.org/invite", "p2pt2abc", "-", "p2pt1", "ä" * 50])
def test_other_text_is_not_an_invite(text: str, guest: Home) -> None:
    outcome = guest.call("join", "--yes", "--", text)
    assert outcome.code == 4
    assert "invite" in outcome.err
    assert "fix: " in outcome.err
    assert guest.call("swarm", "list", "--json").json["swarms"] == []


def test_an_expired_invite_is_rejected_locally(issuer: Home, guest: Home) -> None:
    invite = issuer.call("invite", "--expires", "1ms", "--json").json["invite"]
    assert_refused(guest, guest.join(invite), 4, "expired")


# -- refusals --------------------------------------------------------------------------------------


def test_an_invite_has_a_use_limit_but_readmits_the_same_computer(
    issuer: Home, guest: Home, homes: MakeHome
) -> None:
    invite = issuer.call("invite", "--uses", "1", "--json").json["invite"]
    assert guest.join(invite).code == 0
    second = homes("second")
    assert_refused(second, second.join(invite), 4, "uses")
    assert guest.join(invite).code == 0
    assert len(guest.call("swarm", "list", "--json").json["swarms"]) == 1


def test_another_swarms_invite_at_the_same_entry_point_is_refused(
    issuer: Home, guest: Home, homes: MakeHome
) -> None:
    other = homes("other")
    other.found(task="digits")
    root = Swarms(other.home / "swarms").find(None).root()
    assert root is not None
    here = issuer.now()
    port = int(here.addresses[0].rpartition(":")[2])
    entry = EntryPoint("127.0.0.1", port, peer_from_text(here.peer))
    until = other.folder.membership().member.expires
    invite = create_invite(root, bytes(16), until, entry_points=(entry,)).encode()
    assert_refused(guest, guest.join(invite), 4, "recognise")


# -- unreachable issuers ---------------------------------------------------------------------------


def test_an_offline_issuer_is_unreachable(homes: MakeHome, guest: Home) -> None:
    off = homes("off")
    off.found(task="digits")
    assert_refused(guest, guest.join(off.invite()), 6, "127.0.0.1")


def test_another_service_on_the_port_counts_as_unreachable(homes: MakeHome, guest: Home) -> None:
    off = homes("off")
    off.found(task="digits")
    port = off.folder.record().port

    class NoPeer(BaseRequestHandler):
        def handle(self) -> None:
            self.request.recv(1000)
            self.request.sendall(b"SSH-2.0-OpenSSH_9.6\r\n")

    with TCPServer(("127.0.0.1", port), NoPeer) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        outcome = guest.join(off.invite())
        server.shutdown()
    assert_refused(guest, outcome, 6, f"127.0.0.1 port {port}")


# -- after joining ---------------------------------------------------------------------------------


def test_joining_explains_the_terms_and_the_next_step(issuer: Home, guest: Home) -> None:
    outcome = guest.join(issuer.invite())
    assert outcome.code == 0
    assert outcome.out == ""
    for words in ("127.0.0.1", "valid until", "IP address", "joined `test`", "p2ptrain start"):
        assert words in outcome.err


def test_a_missing_task_is_reported_before_the_user_agrees(
    guest: Home, capsys: pytest.CaptureFixture[str]
) -> None:
    identity = Identity.create()
    manifest = Manifest(name="ours\x1b[2J", task="nowhere:task")
    folder = Swarms(guest.home / "swarms").create(manifest, identity, seed=1)
    record = folder.record()
    confirm_membership(
        Welcome(folder.membership(), record.manifest, record.manifest_signature), identity, ask=False
    )
    outcome = capsys.readouterr().err
    assert "install" in outcome
    assert "module `nowhere`" in outcome
    assert "\x1b" not in outcome


def test_a_swarm_runs_no_module_that_its_guest_did_not_name(issuer: Home, guest: Home) -> None:
    """A founder could name any script on the guest's computer."""
    invite = issuer.invite()
    for words in ((), ("--trust", "paced:other"), ("--trust", "paced")):
        outcome = guest.call("join", invite, "--yes", *words)
        assert_refused(guest, outcome, 2, f"--trust {PACED}")
        outcome = guest.call("bootstrap", invite, *words)
        assert_refused(guest, outcome, 2, f"--trust {PACED}")
    assert guest.join(invite).code == 0


@pytest.mark.parametrize("fields", [{"task": "my_taxes:run"}, {"strategy": "my.taxes"}])
def test_pressing_enter_trusts_no_module(fields: dict[str, str], guest: Home, tmp_path: Path) -> None:
    manifest = msgspec.structs.replace(Manifest(name="ours", task="digits"), **fields)
    folder = Swarms(tmp_path / "swarms").create(manifest, Identity.create(), seed=1)
    record = folder.record()
    welcome = Welcome(folder.membership(), record.manifest, record.manifest_signature)
    home = find_home(str(guest.home))
    with CliRunner().isolation(input="\n"), pytest.raises(click.Abort):
        save_membership(home, welcome, None, (), ask=True)
    assert Swarms(home.swarms).all() == []


def test_the_boot_count_keeps_growing_after_leaving_and_rejoining(issuer: Home, guest: Home) -> None:
    """Peers treat a lower boot count as a replay, and would ignore the guest for good."""
    invite = issuer.invite()
    guest.join(invite)
    before = [guest.folder.count_boot().boots for _ in range(5)]
    guest.call("swarm", "leave", "test", "--yes")
    guest.join(invite)
    after = [guest.folder.count_boot().boots for _ in range(5)]
    assert before + after == sorted({*before, *after})


def test_the_boot_count_grows_when_the_clock_goes_back(guest: Home) -> None:
    guest.found(task="digits")
    boots = guest.folder.count_boot().boots
    assert guest.folder.count_boot(lambda: datetime(1999, 12, 31, tzinfo=UTC)).boots == boots + 1


def test_a_damaged_membership_is_repaired_by_joining_again(issuer: Home, guest: Home) -> None:
    invite = issuer.invite()
    guest.join(invite)
    for name in ("membership", "swarm.msgpack"):
        (guest.folder.path / name).write_bytes(b"")
        assert guest.call("swarm", "show").code == 2
        assert guest.join(invite).code == 0
        assert guest.call("swarm", "show").code == 0


def test_only_the_founder_can_invite(issuer: Home, guest: Home) -> None:
    guest.join(issuer.invite())
    outcome = guest.call("invite")
    assert outcome.code == 2
    assert "`test`" in outcome.err
    assert "fix: " in outcome.err


def test_a_missing_strategy_is_reported(issuer: Home, guest: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(strategies, "names", lambda: ["restart"])
    outcome = guest.join(issuer.invite())
    assert_refused(guest, outcome, 2, "`gossip`")


# -- links, and starting ---------------------------------------------------------------------------


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The commands that would run in the background. `first_contribution.py` runs a real one."""
    commands: list[list[str]] = []
    monkeypatch.setattr("p2ptrain.cli.commands.start.start_detached", lambda _, args: commands.append(args))
    return commands


@pytest.fixture
def link(issuer: Home, site: WebSite) -> str:
    """A link whose entry points only its page knows."""
    invite = decode_invite(issuer.invite())
    site.replies[f"{page_url('', invite.swarm)}/entry-points"] = encode_entry_points(invite.entry_points)
    return make_link(site.url, msgspec.structs.replace(invite, entry_points=()))


def test_a_link_starts_training_but_a_scripts_word_does_not(
    issuer: Home, guest: Home, link: str, started: list[list[str]]
) -> None:
    assert guest.join(issuer.invite()).code == 0
    assert guest.call("join", link, "--yes", "--no-start", "--trust", PACED).code == 0
    assert started == []
    assert "runs in the background" in guest.join(link).err
    assert [args[:2] for args in started] == [["start", issuer.folder.swarm.hex()]]


def test_one_question_states_the_users_own_limits(
    issuer: Home, guest: Home, started: list[list[str]]
) -> None:
    guest.call("config", "set", "limits.duty", "20%")
    args = ("join", issuer.invite(), "--trust", PACED)
    assert (guest.call(*args, stdin="n\n").code, started) == (130, [])
    before, _ = guest.call(*args, stdin="\n").err.split("?")
    assert all(words in before for words in ("20%", "you get", "background"))
    assert len(started) == 1


def test_a_pasted_message_does_not_answer_the_question(issuer: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    message = issuer.call("invite", "--message").out
    ours, theirs = pytest.importorskip("pty", reason="Windows and Wine lack pseudo-terminals").openpty()
    with open(ours, "wb", buffering=0) as keyboard, open(theirs) as terminal:
        monkeypatch.setattr("sys.stdin", terminal)
        keyboard.write(message.encode())
        assert prompt_for_invite().invite == decode_invite(message)
        keyboard.write(b"n\n")
        assert terminal.readline() == "n\n"


def test_a_running_daemon_is_switched_only_with_consent(
    guest: Home, link: str, started: list[list[str]]
) -> None:
    guest.found("--name", "mine")
    guest.start_paused()
    assert "`mine` is saved and stopped" in guest.call("join", link, stdin="n\n").err
    assert guest.now().swarm.name == "mine"
    assert guest.join(link).code == 0
    assert (guest.wait(), len(started)) == (0, 1)


@pytest.mark.thorough
def test_a_running_bootstrap_is_left_alone(guest: Home, link: str, started: list[list[str]]) -> None:
    guest.found("--name", "mine")
    guest.start("bootstrap")
    assert "`p2ptrain stop`, then" in guest.join(link).err
    assert (guest.now().swarm.name, started) == ("mine", [])


def test_a_founders_own_link_changes_nothing(issuer: Home, link: str) -> None:
    before = issuer.folder.membership()
    assert issuer.join(link).code == 0
    assert issuer.folder.membership() == before


def test_a_listed_swarm_admits_by_its_id_until_it_is_unpublished(
    issuer: Home, guest: Home, tmp_path: Path, started: list[list[str]]
) -> None:
    issuer.call("publish", "--list", "--yes", "--about", "for science")
    issuer.call("swarms", "--write", tmp_path / "list")
    id_ = guest.call("swarms", "--from", tmp_path / "list").out.splitlines()[1].split()[0]
    assert "for science" in guest.join(id_).err
    assert len(started) == 1
    guest.call("swarm", "leave", id_, "--yes")
    issuer.call("unpublish", "--yes")
    assert_refused(guest, guest.join(id_), 4, "revoked")


@needs_lab
@pytest.mark.nat
@pytest.mark.thorough
async def test_a_link_leads_to_an_accepted_contribution_through_a_relay(tmp_path: Path) -> None:
    assert await measure(tmp_path, ["--task", "digits", "--steps", "1000000"], [0])


@pytest.mark.thorough
def test_a_script_joins_by_a_link_in_the_environment(
    homes: MakeHome, guest: Home, site: WebSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    import torch

    from p2ptrain import attach

    founder, net = homes("founder"), torch.nn.Linear(2, 1)
    with attach(net, swarm="loop", home=founder.home, evaluate=lambda _: 1.0):
        published = founder.call("publish", "--page", site.url, "--yes", "--json").json
        path = f"{page_url('', founder.folder.swarm)}/entry-points"
        site.replies[path] = encode_entry_points([], published["invite"])
        monkeypatch.setenv("P2PTRAIN_INVITE", f"<{published['link'].partition('#')[0]}>")
        with attach(torch.nn.Linear(2, 1), home=guest.home, evaluate=lambda _: 1.0):
            assert guest.folder.swarm == founder.folder.swarm
    assert "P2PTRAIN_INVITE" in published["message"]
