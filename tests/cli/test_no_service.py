"""There is no central service, as SECURITY.md promises: work on own files asks no other computer."""

import socket

import pytest

from lab.tasks.language_models import save_model
from tests.cli.computers import TEXT, succeeds, trains_to_the_end, write_letters

pytestmark = [pytest.mark.usefixtures("forked_trainers"), pytest.mark.filterwarnings("ignore")]


@pytest.fixture
def asked(monkeypatch):
    """The hosts that this process looks up or connects to. Only loopback is let through."""
    hosts, connect, look_up = set(), socket.socket.connect, socket.getaddrinfo

    def admit(host):
        hosts.add(host)
        if host != "127.0.0.1":
            raise ConnectionRefusedError

    def connecting(sock, address):
        if sock.family != getattr(socket, "AF_UNIX", None):
            admit(address[0])
        return connect(sock, address)

    monkeypatch.setattr(socket.socket, "connect", connecting)
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *a, **k: admit(host) or look_up(host, *a, **k))
    return hosts


def test_commands_connect_only_to_their_own_daemon(pc, asked, tmp_path, monkeypatch):
    monkeypatch.delenv("P2PTRAIN_OFFLINE")
    letters = write_letters(tmp_path / "letters.txt")
    succeeds(pc, "swarm", "create", *TEXT, "--data", letters)
    trains_to_the_end(pc)
    save_model(tmp_path / "other")
    for words in (
        ("version",),
        ("privacy",),
        ("try", "Once"),
        ("evaluate", "--data", letters, "--beside", tmp_path / "other"),
        ("export", "--as=transformers", "-o", tmp_path / "out"),
        ("report", "-o", tmp_path / "report.html"),
    ):
        succeeds(pc, *words)
    assert asked == {"127.0.0.1"}
