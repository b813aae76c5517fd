"""Everyday commands against one running daemon."""

import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from statistics import median

import msgspec
import psutil
import pytest

from lab.daemon.helpers import Home
from p2ptrain.control.api import PeerTraffic, Status, SwarmView
from p2ptrain.home.swarms import Swarms
from p2ptrain.node.lifecycle import NodeView
from tests.daemon.conftest import homes_in
from tests.systems import wine_lacks

pytestmark = pytest.mark.usefixtures("forked_trainers", "slow_steps")

CONFIG = """\
# mine
name   =   "quiet-otter"
[network]
listen="127.0.0.1"  # loopback only
lan = false
[limits]
threads = 1
[when]
on_battery = true
"""
STATUS_S = 0.3
IDLE_BYTES_MAX = 90_000_000


@pytest.fixture(scope="module")
def live(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    """A daemon that trains alone. A test that pauses it must resume it."""
    with homes_in(tmp_path_factory.mktemp("daily")) as make:
        home = make()
        home.is_forked = False  # its memory is measured
        (home.home / "config.toml").write_text(CONFIG)
        home.found()
        home.trains()
        yield home


def names(struct: type[msgspec.Struct]) -> set[str]:
    return {field.name for field in msgspec.structs.fields(struct)}


# -- status and logs -------------------------------------------------------------------------------


def test_status_shows_the_activity_and_its_reason(live: Home) -> None:
    outcome = live.call("status")
    assert outcome.code == 0
    first, *rest = outcome.out.splitlines()
    assert first.startswith("● training  test   step ")
    words = {line[:13].strip(): line[13:].strip() for line in rest}
    assert "alone" in words["why"]
    assert "p2ptrain invite" in words["why"]
    assert live.name in words["this PC"]
    assert set(words) >= {"why", "now", "this PC", "network", "saved"}


def test_status_as_json_has_the_documented_keys(live: Home, tmp_path: Path) -> None:
    reply = live.call("status", "--json").json
    assert set(reply) == names(Status)
    assert set(reply["swarm"]) == names(SwarmView)
    assert set(reply["node"]) == names(NodeView)
    assert reply["schema"] == 1
    assert reply["home"] == str(live.home)
    assert live.call("status", "--json", tmp_path / "answer.json").out == ""
    assert set(msgspec.json.decode((tmp_path / "answer.json").read_bytes())) == names(Status)


def test_peers_suggests_inviting_when_alone(live: Home) -> None:
    outcome = live.call("peers")
    assert (outcome.code, outcome.out) == (0, "")
    assert "p2ptrain invite" in outcome.err
    assert live.call("peers", "--json").json == {"schema": 1, "peers": [], "traffic": []}
    assert names(PeerTraffic) >= {"peer", "path", "bytes_sent", "bytes_received"}


def test_invite_and_swarm_commands_write_json(live: Home, tmp_path: Path) -> None:
    for words, keys in (
        (["invite"], {"invite", "expires", "uses", "addresses"}),
        (["swarm", "list"], {"swarms"}),
        (
            ["swarm", "show"],
            {"id", "name", "task", "strategy", "role", "slot", "certificate_expires", "folder"},
        ),
    ):
        file = tmp_path / f"{words[-1]}.json"
        assert keys <= set(live.call(*words, "--json").json)
        assert live.call(*words, "--json", file).out == ""
        assert keys <= set(msgspec.json.decode(file.read_bytes()))


def test_logs_show_the_last_lines(live: Home, home: Home) -> None:
    """Reads a copy, because the daemon's log keeps growing."""
    lines = live.log.splitlines()
    (home.home / "daemon.log").write_text("\n".join(lines))
    assert home.call("logs", "-n", 2).out.splitlines() == lines[-2:]
    assert home.call("logs").out.splitlines() == lines
    assert home.call("logs", "-n", 0).out == ""


def test_the_control_token_is_never_in_a_log(live: Home) -> None:
    token = msgspec.json.decode(live.control.read_bytes())["token"]
    assert len(token) > 40
    for file in live.home.rglob("*"):
        if file.is_file() and file != live.control:
            with suppress(FileNotFoundError):  # a temporary file
                assert token.encode() not in file.read_bytes(), file


def test_status_replies_quickly_while_training_and_while_paused(live: Home) -> None:
    """Uses the median, because other tests load the computer."""

    def seconds() -> float:
        began = time.monotonic()
        live.now()
        return time.monotonic() - began

    assert median(seconds() for _ in range(20)) < STATUS_S
    live.call("pause")
    assert median(seconds() for _ in range(20)) < STATUS_S
    live.call("resume")


def test_settings_are_used_and_their_file_is_not_rewritten(live: Home) -> None:
    assert live.now().name == "quiet-otter"
    assert live.now().addresses[0].startswith("127.0.0.1:")
    assert (live.home / "config.toml").read_text() == CONFIG


# -- pause and resume ------------------------------------------------------------------------------


def test_pause_stops_training_and_resume_continues_it(live: Home) -> None:
    assert live.call("pause").code == 0
    paused = live.until(lambda status: 0 < status.node.step == status.node.saved_step, "it does not save")
    paused = live.until(lambda status, since=paused.uptime_s: status.uptime_s > since + 0.5, "time passes")
    step = paused.node.step
    later = live.until(lambda status: status.uptime_s > paused.uptime_s + 0.7, "time passes").node
    assert later.state == "paused"
    assert later.step == later.saved_step == step
    assert live.call("resume").code == 0
    on = live.until(lambda status: status.node.step > step, "training does not resume")
    assert on.node.state == "training"


def test_a_resume_without_a_pause_says_so(live: Home) -> None:
    outcome = live.call("resume")
    assert (outcome.code, "not paused" in outcome.err) == (0, True)


def test_pause_and_resume_are_idempotent(live: Home) -> None:
    for command in ("pause", "pause", "resume", "resume"):
        assert live.call(command).code == 0
    step = live.now().node.step
    live.until(lambda status: status.node.step > step, "training does not resume")


# -- one daemon per home ---------------------------------------------------------------------------


def test_a_second_start_reports_the_running_daemon(live: Home) -> None:
    pid = live.now().pid
    for words in (["start"], ["start", "-d"]):
        outcome = live.call(*words)
        assert outcome.code == 0
        assert f"already running (pid {pid}, training, started by program)" in outcome.err
    assert live.now().pid == pid


def test_start_explains_how_to_switch_swarms(live: Home) -> None:
    """This happens with `p2ptrain join INVITE --start` after trying p2ptrain alone."""
    assert live.call("swarm", "create", "--name", "friends").code == 0
    try:
        for words, code in ((["start"], 0), (["start", "friends"], 1)):
            outcome = live.call(*words)
            assert outcome.code == code
            assert "in the swarm `test`" in outcome.err
            assert "`p2ptrain stop`, then `p2ptrain start " in outcome.err
    finally:
        Swarms(live.home / "swarms").find("friends").delete()


def test_a_swarm_cannot_be_left_while_its_daemon_runs(live: Home) -> None:
    outcome = live.call("swarm", "leave", "test", "--yes")
    assert outcome.code == 2
    assert "already running" in outcome.err
    assert "p2ptrain stop" in outcome.err


# -- memory ----------------------------------------------------------------------------------------


@wine_lacks("a count of memory without its own")
def test_an_idle_daemon_takes_little_memory(live: Home) -> None:
    live.call("pause")
    used = psutil.Process(live.now().pid).memory_info().rss
    live.call("resume")
    assert used < IDLE_BYTES_MAX, "does the daemon import something heavy, such as torch?"
