"""`publish --server` and `bootstrap --pair` on one computer: restarts, mistakes and what users are told."""

import re
import socket
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from lab.daemon.helpers import PACED, Home, until
from p2ptrain.cli.commands import publish as publish_command
from p2ptrain.daemon.public.servers import CODE_LIFE, ServerList
from p2ptrain.daemon.public.unpaired import unpaired_options
from p2ptrain.home.home import Home as HomeFolder
from p2ptrain.home.swarms import Swarms, own_identity
from p2ptrain.net.admission.invite import EntryPoint, decode_invite
from p2ptrain.net.admission.server_pairing import PairingCode
from p2ptrain.operations.swarms import publishing
from p2ptrain.protocol.manifest import Manifest
from tests.daemon.conftest import MakeHome
from tests.daemon.server import Server

CODE = PairingCode(bytes(16)).encode()


@pytest.fixture
def founder(homes: MakeHome, monkeypatch: pytest.MonkeyPatch) -> Home:
    """A founder whose daemon the test starts itself, without a trainer."""
    monkeypatch.setattr(publish_command, "start_detached", lambda *_: None)
    home = homes("founder")
    home.found(task="digits")
    return home


def publish(home: Home, *words: str) -> Any:
    outcome = home.call("publish", "--yes", *words, "--json")
    assert outcome.code == 0, outcome.err
    return outcome.json


def wait_until_paired(founder: Home) -> None:
    until(lambda: not any(one.code for one in ServerList(founder.folder).all()), "they do not pair")


def test_a_server_that_runs_first_waits_in_the_background(founder: Home, server: Server) -> None:
    line = server.command("bootstrap", "--pair", "-d", *server.ports)
    status = server.call("status")
    assert (status.code, "waiting for its founder" in status.err) == (1, True)
    assert server.call("bootstrap", "--pair", "-d").out == line, "the code or the port has changed"
    founder.start_paused()
    outcome = founder.call(*line.split()[1:], "--yes", "--json")
    assert outcome.code == 0, outcome.err
    assert "cannot be read" not in outcome.err
    assert outcome.json["link"].startswith(f"http://127.0.0.1:{server.page_port}/j/")
    peer = own_identity(HomeFolder(server.home)).peer
    assert decode_invite(outcome.json["link"]).entry_points[0] == EntryPoint("127.0.0.1", server.port, peer)
    assert list(founder.folder.swarm_state().delegates) == [peer]
    assert publish(founder, *line.split()[2:]) == outcome.json, "repeating the line changes something"
    secret = PairingCode.parse(re.findall(r"(\w+)@", line)[0]).secret
    founder.end(), server.end()
    files = [path for one in (founder, server) for path in one.home.rglob("*") if path.is_file()]
    assert [path for path in files if secret in path.read_bytes()] == []


def test_both_sides_may_restart_before_and_after_they_pair(
    founder: Home, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder.start_paused()
    words = publish(founder, "--server", server.place)["server_command"].split()[1:-1]
    founder.kill()
    server.wait_with(*words, "--page-port", str(server.page_port))
    by_hand = server._process
    systemd = Mock(install=lambda **_: server.wait_with("start", "--started-by", "systemd"))
    monkeypatch.setattr("p2ptrain.cli.commands.service.service_of", lambda *_, **__: systemd)
    installed = server.call("service", "install")
    assert (installed.code, "waiting for the founder" in installed.err, by_hand.wait(60)) == (0, True, 0)
    founder.start_paused()
    wait_until_paired(founder)
    assert unpaired_options(HomeFolder(server.home)) is None

    founder.kill()
    server.kill()
    for home in (founder, server):  # only the server's name and port can bring them together again
        (home.folder.path / "contacts.msgpack").unlink()
    server.start("bootstrap")
    founder.start_paused()
    founder.until(lambda status: any(one.connected for one in status.node.peers), "it has lost its server")
    assert founder.call("unpublish", "--yes").code == 0
    again = founder.call("publish", "--server", server.place, "--yes", "--json")
    assert again.json["pages"] == [f"http://127.0.0.1:{server.page_port}"]
    assert (again.json["server_command"], "cannot be read" in again.err) == (None, False)


def test_a_wrong_code_and_an_untrusted_module_are_explained_and_put_right(
    home: Home, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    def problem() -> str:
        return ServerList(home.folder).all()[0].problem

    monkeypatch.setattr(publish_command, "PAIRING_S", 0.0)
    monkeypatch.setattr("p2ptrain.cli.common.starting.pair_server.FOUNDER_S", 0.0)
    home.found()
    home.start_paused()
    server.wait_with("bootstrap", "--pair", *server.ports)
    outcome = home.call("publish", "--yes", "--server", f"{CODE}@{server.place}")
    assert outcome.code == 6
    assert f"bootstrap --pair {CODE} --port {server.port} --trust {PACED} -d" in outcome.err
    until(lambda: "does not hold this pairing code" in problem(), "the wrong code is not noticed")
    assert (home.folder.swarm_state().delegates, home.folder.has_others()) == ({}, False)

    assert server.call("bootstrap", "--pair", CODE, "-d").code == 0
    until(lambda: f"--trust {PACED}" in problem(), "the server's refusal does not arrive")
    assert Swarms(server.home / "swarms").all() == []
    assert server.call("bootstrap", "--pair", CODE, "--trust", PACED, "-d").code == 0
    wait_until_paired(home)
    assert server.now().swarm.issuer


def test_a_code_expires_and_takes_its_page_along(founder: Home, server: Server) -> None:
    assert publish(founder, "--server", server.place)["pages"] == ["http://127.0.0.1:8080"]
    servers = ServerList(founder.folder)
    (entry,) = servers.all()
    servers.update(replace(entry, since=entry.since - int(CODE_LIFE.total_seconds()) - 1))
    founder.start_paused()
    until(lambda: not servers.all(), "it keeps calling")
    assert founder.folder.swarm_state().profile.pages == ()


def test_only_the_newest_unused_code_counts_and_unpublishing_withdraws_it(founder: Home) -> None:
    first = publish(founder, "--server", "typo.example")
    assert publish(founder)["server_command"] == first["server_command"]
    second = publish(founder, "--server", "[2A00:5::2]:443")
    assert second["pages"] == ["http://[2a00:5::2]:8080"]
    assert second["server_command"].split()[3] != first["server_command"].split()[3]
    assert [one.address for one in ServerList(founder.folder).all()] == ["[2a00:5::2]:443"]
    own = "https://swarm.example"
    assert publish(founder, "--server", "2a00:5::3", "--page", own)["pages"] == [own]
    assert founder.call("unpublish", "--yes").code == 0
    assert ServerList(founder.folder).all() == []


def test_the_daemon_is_started_only_after_consent(founder: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    started = []
    monkeypatch.setattr(publish_command, "start_detached", lambda _, words: started.append(words))
    declined = founder.call("publish", "--server", "swarm.example", stdin="n\n")
    assert (declined.code, "training starts here" in declined.err) == (130, True)
    publish_command.publish_swarm(
        HomeFolder(founder.home), founder.folder, server="swarm.example", yes=True, may_start=False
    )
    assert started == []
    publish(founder, "--server", "swarm.example")
    assert started == [["start", founder.folder.path.name]]


@pytest.mark.parametrize(
    "text",
    ["root@swarm.example", "http://swarm.example", "swarm.example:22", "a:99999", "224.0.0.1", "[a]", "a b"],
)
def test_an_invalid_server_publishes_nothing(text: str, founder: Home) -> None:
    outcome = founder.call("publish", "--yes", "--server", text)
    assert (outcome.code, "fix: " in outcome.err) == (2, True)
    assert (founder.folder.state(), ServerList(founder.folder).all()) == (b"", [])


def test_a_taken_port_is_reported_before_the_server_waits(server: Server) -> None:
    with socket.create_server(("127.0.0.1", server.page_port)):
        outcome = server.call("bootstrap", "--pair", "-d", *server.ports)
    assert (outcome.code, "--page-port" in outcome.err) == (1, True)
    assert unpaired_options(HomeFolder(server.home)) is None


def test_an_issuer_invite_that_cannot_reach_home_points_to_pairing(founder: Home, server: Server) -> None:
    outcome = server.call("bootstrap", founder.invite("--role", "issuer"))
    assert (outcome.code, "bootstrap --pair" in outcome.err) == (6, True)


@pytest.mark.parametrize(
    ("data", "told", "samples"), [("shared", "anyone who joins gets", True), ("own", "bring files", False)]
)
def test_the_founder_is_told_who_gets_the_data(data: str, told: str, samples: bool, home: Home) -> None:
    manifest = Manifest(name="bard", task="text", task_config={"schema": "blob:" + "0" * 64, "data": data})
    Swarms(home.home / "swarms").create(manifest, own_identity(HomeFolder(home.home)), 1)
    outcome = home.call("publish", "--json", "-q", stdin="y\n")
    assert told in outcome.err
    assert home.folder.swarm_state().profile.samples is samples


def test_the_source_is_this_copys_until_another_is_given(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publishing, "source_url", lambda: "https://git.example/p2ptrain")
    home.found(task="digits")
    assert publish(home)["source"] == "https://git.example/p2ptrain"
    publish(home, "--source", "https://mirror.example")
    assert publish(home)["source"] == "https://mirror.example"


def test_a_server_keeps_its_allowance_and_its_page_when_the_goal_changes(
    founder: Home, server: Server
) -> None:
    founder.folder.change(replace(founder.folder.manifest(), strategy="diloco", steps=1000))
    server.wait_with("bootstrap", "--pair", CODE, "--per-month", "500GB", *server.ports)
    founder.start_paused()
    publish(founder, "--server", f"{CODE}@{server.place}")
    assert ServerList(founder.folder).all()[0].capacity.per_month == 500 * 10**9
    founder.call("swarm", "set", "steps=2000")
    until(lambda: server.log.count("started as") == 2, "the server does not restart")
    socket.create_connection(("127.0.0.1", server.page_port)).close()
