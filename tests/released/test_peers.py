"""A member with the last release's protocol is refused and named, until it updates."""

import os
import subprocess
import sys

import pytest

from lab.released import source


@pytest.fixture
def released(tmp_path):
    """Return a function that runs a command of that release in a home."""
    try:
        environment = os.environ | {"PYTHONPATH": str(source.unpack("e70bf9e1", tmp_path / "release"))}
    except OSError, subprocess.CalledProcessError:
        pytest.skip("it needs the repository's history")
    used = set()

    def run(home, *words):
        used.add(home)
        command = [sys.executable, "-m", "p2ptrain", "--home", home.home, *words]
        return subprocess.run(
            command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False
        )

    yield run
    for home in used:
        home.call("stop")


def test_whoever_has_updated_reads_who_must(homes, released):
    founder, friend, newcomer, latecomer = map(homes, ("founder", "friend", "newcomer", "latecomer"))
    for home, words in [
        (founder, ["swarm", "create", "--task=digits"]),
        (friend, ["config", "set", "name", "bob"]),
        (founder, ["start", "--paused", "-d"]),
    ]:
        assert (done := released(home, *words)).returncode == 0, done.stderr
    first, second = released(founder, "invite").stdout.strip(), founder.invite()
    assert released(friend, "join", first, "--yes", "--no-start").returncode == 0
    assert released(friend, "start", "--paused", "-d").returncode == 0

    refused = newcomer.call("join", second, "--yes", "--no-start")
    assert refused.code
    assert "must update: it runs an older p2ptrain" in refused.err

    assert founder.call("stop").code == 0
    founder.start_paused()
    founder.until(lambda status: status.other_versions, "it names nobody")
    assert "bob must update" in founder.call("status").out
    refused = released(latecomer, "join", second, "--yes", "--no-start")
    assert refused.returncode
    assert "update" in refused.stderr
    assert newcomer.call("join", second, "--yes", "--no-start").code == 0, "a refusal has used the invite up"

    assert friend.call("stop").code == 0
    friend.start_paused()
    founder.until(lambda status: any(one.connected for one in status.node.peers), "they do not meet")
    assert "must update" not in founder.call("status").out
