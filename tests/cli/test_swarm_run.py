"""Real daemons train together: their results, `status`, `peers` and `replay`."""

import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lab.daemon.helpers import Home, end_in_order, p2ptrain, until
from p2ptrain.control.api import Status
from p2ptrain.home import journal
from p2ptrain.home.journal import Header, Journal
from p2ptrain.protocol import inputs, limits
from tests.daemon.conftest import MakeHome, homes_in
from tests.systems import only_linux_has

pytestmark = pytest.mark.usefixtures("forked_trainers")

STEPS = 300
CHANCE = 0.1


class Run:
    """The final state of a run with two daemons and a third that joined late."""

    def __init__(self, homes: list[Home]) -> None:
        self.homes = homes
        self.statuses: list[Status] = [home.now() for home in homes]
        self.shown = [home.call("status").out for home in homes]
        self.peers = [home.call("peers").out for home in homes]
        self.peers_json: list[Any] = [home.call("peers", "--json").json for home in homes]

    @property
    def journal(self) -> Path:
        return self.homes[0].folder.journal


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    """Two train, a third joins late by the same invite, all finish."""
    with homes_in(tmp_path_factory.mktemp("together")) as make:
        first, second, late = make("first"), make("second"), make("late")
        first.found("--steps", str(STEPS), "--parts", "3", task="digits")
        first.start_paused()
        invite = first.invite()
        assert second.join(invite).code == 0
        second.start_paused()
        for home in (first, second):  # otherwise one could finish before they meet
            home.until(lambda status: any(peer.connected for peer in status.node.peers), "not connected")
        for home in (first, second):
            assert home.call("resume").code == 0
        first.until(lambda status: status.node.step, "training does not start")
        assert late.join(invite).code == 0
        late.start()
        homes = [first, second, late]
        for home in homes:
            home.until(lambda status: status.node.test_loss is not None, "it does not finish")
        for home in homes:
            home.until(
                lambda status: all(peer.finished for peer in status.node.peers), "peers are unfinished"
            )
        seen = Run(homes)
        end_in_order(homes)
        yield seen


# -- results ---------------------------------------------------------------------------------------


def test_all_finish_with_a_result(run: Run) -> None:
    for status in run.statuses:
        assert status.node.state == "finished"
        assert status.node.step == status.node.saved_step == STEPS
        assert status.node.test_accuracy is not None
        assert status.node.test_accuracy > 5 * CHANCE


def test_they_exchanged_weights(run: Run) -> None:
    assert sum(status.notes.get("averaged", 0) > 0 for status in run.statuses) >= 2
    assert not any(status.notes.get("peer_charged") for status in run.statuses)


def test_status_shows_the_result(run: Run) -> None:
    for status, shown in zip(run.statuses, run.shown, strict=True):
        assert shown.startswith("● finished")
        assert f"step {STEPS} of {STEPS}" in shown
        assert f"{100 * (status.node.test_accuracy or 0):.2f} % on test data" in shown
        assert "2 of 2 peers connected" in shown


# -- peers -----------------------------------------------------------------------------------------


def test_the_terminal_ends_with_the_result_and_the_next_step(run: Run) -> None:
    log = run.homes[0].home / "start.log"
    until(lambda: "press Ctrl+C to quit" in log.read_text("utf-8"), "it says nothing")
    assert re.search(
        r"the run has finished: .*accuracy.* on test data\nnext: `p2ptrain try`", log.read_text("utf-8")
    )


def test_everyone_knows_the_others_by_name(run: Run) -> None:
    names = {status.peer: status.name for status in run.statuses}
    assert all(names.values())  # two random names may be equal
    for status in run.statuses:
        others = {peer.peer: peer.name for peer in status.node.peers}
        assert others == {peer: name for peer, name in names.items() if peer != status.peer}
        assert all(peer.connected and not peer.trouble for peer in status.node.peers)


def test_everyone_shows_paths_and_bytes(run: Run) -> None:
    for status, shown, reply in zip(run.statuses, run.peers, run.peers_json, strict=True):
        assert {entry["peer"] for entry in reply["traffic"]} == {peer.peer for peer in status.node.peers}
        assert {peer["peer"] for peer in reply["peers"]} == {peer.peer for peer in status.node.peers}
        for entry in reply["traffic"]:
            assert entry["path"].startswith("direct 127.0.0.1 port ")
            assert entry["path"] in shown
            assert entry["bytes_sent"] > 0
            assert entry["bytes_received"] > 0
        for peer in status.node.peers:
            assert peer.short in shown
            assert peer.name in shown
        assert sum(entry.bytes_sent for entry in status.traffic) <= status.bytes_sent


def test_slots_are_given_in_the_order_of_joining(run: Run) -> None:
    assert [status.swarm.slot for status in run.statuses] == [0, 1, 2]
    assert [status.swarm.issuer for status in run.statuses] == [True, False, False]


# -- the journal -----------------------------------------------------------------------------------


def test_every_journal_replays_without_divergence(run: Run) -> None:
    for home in run.homes:
        outcome = p2ptrain("replay", home.folder.journal)
        assert (outcome.code, outcome.err) == (0, "")
        assert "all effects match" in outcome.out
        file = home.home / "replay.json"
        assert p2ptrain("replay", home.folder.journal, "--json", file).out == ""
        reply = msgspec.json.decode(file.read_bytes())
        assert reply["divergences"] == []
        assert reply["inputs"] > 50


def frames(data: bytes) -> list[bytes]:
    found = []
    while data:
        size = struct.unpack_from(">I", data)[0]
        found.append(data[4 : 4 + size])
        data = data[4 + size :]
    return found


def join_frames(pieces: list[bytes]) -> bytes:
    return b"".join(struct.pack(">I", len(piece)) + piece for piece in pieces)


def test_one_changed_input_is_a_divergence(run: Run, tmp_path: Path) -> None:
    """A bug report that was tampered with, or a node that changed since."""
    pieces = frames(run.journal.read_bytes())
    at = next(n for n, piece in enumerate(pieces) if b"TrainerReady" in piece)
    now, event, effects = msgspec.msgpack.decode(pieces[at])
    pieces[at] = msgspec.msgpack.encode([now, {**event, "step": event["step"] + 1}, effects])
    (tmp_path / "journal").write_bytes(join_frames(pieces))
    outcome = p2ptrain("replay", tmp_path / "journal")
    assert outcome.code == 1
    assert f"the first is number {at - 1}, TrainerReady at " in outcome.out
    reply = p2ptrain("replay", tmp_path / "journal", "--json")
    assert reply.code == 1
    assert reply.json["divergences"][0]["index"] == at - 1


def test_a_truncated_last_frame_is_not_an_error(run: Run, tmp_path: Path) -> None:
    data = run.journal.read_bytes()
    for cut in (1, 3, 5, 40):
        (tmp_path / "journal").write_bytes(data[:-cut])
        outcome = p2ptrain("replay", tmp_path / "journal")
        assert outcome.code == 0
        assert "all effects match" in outcome.out


def test_a_duplicate_frame_is_reported(run: Run, tmp_path: Path) -> None:
    """No node accepts a message twice, so a valid journal has no duplicates."""
    pieces = frames(run.journal.read_bytes())
    received = next(piece for piece in pieces if b"_Received" in piece)
    (tmp_path / "journal").write_bytes(join_frames([*pieces, received]))
    outcome = p2ptrain("replay", tmp_path / "journal")
    assert outcome.code in (1, 2)
    assert outcome.err


GARBAGE = [
    b"",
    b"\x00",
    b"garbage" * 100,
    b"\xff" * 50,
    join_frames([b"garbage"]),
    join_frames([b"\x81\xa1a\x01"]),
    bytes(64),
]


@pytest.mark.parametrize("data", GARBAGE)
def test_garbage_is_not_a_journal(data: bytes, tmp_path: Path) -> None:
    (tmp_path / "journal").write_bytes(data)
    outcome = p2ptrain("replay", tmp_path / "journal")
    assert outcome.code == 2
    assert str(tmp_path / "journal") in outcome.err


def test_garbage_after_a_valid_start_is_reported(run: Run, tmp_path: Path) -> None:
    pieces = frames(run.journal.read_bytes())
    for bad in (b"garbage", b"\x93\x01\x02\x03", b"", pieces[0]):
        (tmp_path / "journal").write_bytes(join_frames([*pieces[:20], bad, *pieces[20:]]))
        outcome = p2ptrain("replay", tmp_path / "journal")
        assert outcome.code == 2
        assert str(tmp_path / "journal") in outcome.err


def test_a_journal_ends_quietly_when_it_is_full(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    header = msgspec.msgpack.decode(frames(run.journal.read_bytes())[0], type=Header)
    monkeypatch.setattr(limits, "JOURNAL_BYTES_MAX", 8000)
    writer = Journal(tmp_path / "journal", header)
    for number in range(1000):
        writer.record(float(number), inputs.TimerFired("tick"), [])
    writer.close()
    assert 7000 < (tmp_path / "journal").stat().st_size <= 8000
    count, _ = journal.replay(tmp_path / "journal")
    assert 50 < count < 1000


@only_linux_has("/dev/full")
def test_a_full_disk_ends_the_journal_and_not_the_run(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    header = msgspec.msgpack.decode(frames(run.journal.read_bytes())[0], type=Header)
    with Path("/dev/full").open("wb", buffering=0) as full, monkeypatch.context() as patch:
        patch.setattr(Path, "open", lambda *_, **__: full)
        writer = Journal(tmp_path / "journal", header)
        writer.record(0.0, inputs.TimerFired("tick"), [])
        assert full.closed


def test_the_previous_journal_is_kept(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "journal"
    path.write_bytes(before := run.journal.read_bytes())
    Journal(path, msgspec.msgpack.decode(frames(before)[0], type=Header)).close()
    assert path.with_name("journal.1").read_bytes() == before
    assert len(frames(path.read_bytes())) == 1


# -- target loss -----------------------------------------------------------------------------------


@pytest.mark.thorough  # the `restart` variant of the next test
def test_a_loss_reached_anywhere_stops_everyone(homes: MakeHome) -> None:
    first, second = homes("first"), homes("second")
    first.found("--strategy", "restart", "--target-loss", "0.5", "--parts", "2", task="digits")
    first.start()
    assert second.join(first.invite()).code == 0
    second.start()
    for home in (first, second):
        done = home.until(lambda status: status.node.test_loss is not None, "it does not stop")
        assert done.node.state == "finished"
        assert done.node.best_loss is not None
        is_own = f"reached by {done.name}:" in done.node.reason  # or evaluated on other held-out data
        assert done.node.best_loss <= (0.5 if is_own else 0.55)
        assert "target reached" in done.node.reason
        assert "nothing to pause" in home.call("pause").err
        assert home.now().node.state == "finished"


def test_a_swarm_stops_at_its_target_and_resumes_for_a_new_goal(homes, tmp_path):
    founder, friend = both = homes("founder"), homes("friend")
    founder.found("--target-loss", "0.3")
    assert friend.call("config", "set", "limits.upload", "50kB/s").code == 0
    founder.start()
    assert friend.join(founder.invite()).code == 0
    friend.start()
    for home in both:
        home.until(lambda status: "target reached" in status.node.reason, "it does not stop")
    assert friend.call("swarm", "set", "steps=9").code != 0
    assert founder.call("swarm", "set", "steps=100000", "target_loss=null").code == 0
    for home in both:
        home.until(lambda status: status.node.steps == 100_000 and status.node.together.speedup, "no speedup")
    shown = friend.call("status").out
    assert "2 computers: " in shown
    assert "GB" in shown
    friend.until(lambda status, step=friend.step: status.node.step > step + 300, "training has stalled")
    friend.stop()
    assert friend.call("report", "-o", tmp_path / "report.html").code == 0
    assert "times as fast" in (tmp_path / "report.html").read_text(encoding="utf-8")
