"""Telling a running daemon about a change to its swarm."""

import pytest

from p2ptrain.control.client import Client
from p2ptrain.protocol.errors import NoAnswerError, NotRunningError


def fail_reloads(monkeypatch, errors):
    reload = Client.reload

    def failing(client):
        if errors:
            raise errors.pop()
        return reload(client)

    monkeypatch.setattr(Client, "reload", failing)


@pytest.mark.parametrize("error", [NoAnswerError, NotRunningError])
def test_a_daemon_that_is_just_restarting_is_told_again(home, monkeypatch, error):
    home.found()
    home.start_paused()
    fail_reloads(monkeypatch, [error("it restarts")])
    assert home.call("swarm", "set", "steps=70").code == 0
    assert "swarm state 1" in home.log


def test_a_daemon_that_stays_silent_is_reported(home, monkeypatch):
    home.found()
    home.start_paused()
    fail_reloads(monkeypatch, [NoAnswerError("it is stuck")] * 2)
    outcome = home.call("swarm", "set", "steps=70")
    assert outcome.code == 5
    assert "it is stuck" in outcome.err
