"""The history is bounded, readable while it is written, and never stops the daemon."""

import math
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from lab.daemon.helpers import until
from lab.tui.made import frames
from p2ptrain.cli.commands.history import format_history, format_lineage
from p2ptrain.control.api import Point, Sighting, Turn
from p2ptrain.daemon.reporting.recorder import TrainingMeter
from p2ptrain.home import history
from p2ptrain.home.history import DAMAGED, FILE, MetricsEntry, MetricsWriter, read, read_sightings, read_turns
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Adopt, Combine, Effect, Evaluate, Fetch, Note, Publish, Train
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ref, Slot


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "BATCH_S", 0.001)
    monkeypatch.setattr(history, "WAITING_MAX", 10_000)


def point(step: int, **more: object) -> Point:
    return Point(time=1000.0 + step, boot=1, state="training", step=step, samples=32 * step, **more)


def write(folder: Path, *points: MetricsEntry, points_max: int = history.POINTS_MAX) -> list[str]:
    warnings: list[str] = []
    writer = MetricsWriter(folder, warnings.append, points_max)
    for one in points:
        writer.add(one)
    writer.close()
    return warnings


def test_points_from_several_runs_round_trip(tmp_path: Path) -> None:
    first, second = point(1, loss=0.5, accuracy=0.25, peers=3), point(2, train_loss=0.125, bytes_sent=7)
    assert write(tmp_path, first) == write(tmp_path, second) == []
    assert read(tmp_path) == [first, second]


def test_sightings_are_stored(tmp_path: Path) -> None:
    sighting = Sighting(time=1.0, boot=1, peer="a" * 52, name="ann", connected=True, samples=3)
    write(tmp_path, point(1), sighting)
    assert read_sightings(tmp_path) == [sighting]


def test_non_finite_values_are_stored_as_null(tmp_path: Path) -> None:
    write(tmp_path, point(1, loss=float("nan"), train_loss=float("inf")))
    (kept,) = read(tmp_path)
    assert (kept.loss, kept.train_loss) == (None, None)


def test_a_long_history_is_thinned_in_its_older_half(tmp_path: Path) -> None:
    write(tmp_path, *map(point, range(1000)), points_max=300)
    steps = [one.step for one in read(tmp_path)]
    assert len(steps) <= 400
    assert steps == sorted(set(steps))
    assert steps[0] == 0
    assert steps[-100:] == list(range(900, 1000))


@pytest.mark.parametrize("damage", [b"", b"SQLite format 3\0" + b"\xff" * 5000, b"no database at all" * 100])
def test_a_damaged_file_is_set_aside(tmp_path: Path, damage: bytes) -> None:
    write(tmp_path, *map(point, range(50)))
    (tmp_path / FILE).write_bytes(damage)
    warnings = write(tmp_path, point(1), point(2))
    assert read(tmp_path)[-1] == point(2)
    if damage:
        assert (tmp_path / DAMAGED).read_bytes() == damage
        assert len(warnings) == 1
        assert DAMAGED in warnings[0]


def test_pages_that_were_overwritten_are_noticed(tmp_path: Path) -> None:
    write(tmp_path, *map(point, range(500)))
    content = bytearray((tmp_path / FILE).read_bytes())
    content[8192:20000] = os.urandom(20000 - 8192)
    (tmp_path / FILE).write_bytes(content)
    assert write(tmp_path, point(1), point(2))
    assert read(tmp_path) == [point(1), point(2)]


def test_a_table_of_another_version_is_set_aside(tmp_path: Path) -> None:
    with sqlite3.connect(tmp_path / FILE) as other:
        other.execute("CREATE TABLE points (id INTEGER PRIMARY KEY, time)")
    other.close()
    with pytest.raises(ConfigError, match="cannot be read"):
        read(tmp_path)
    assert write(tmp_path, point(1), point(2))
    assert read(tmp_path) == [point(1), point(2)]


def test_a_folder_that_cannot_be_written_stops_nothing(tmp_path: Path) -> None:
    (tmp_path / FILE).mkdir()
    assert len(write(tmp_path, *map(point, range(10)))) == 1


def test_a_locked_file_leaves_a_gap_and_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, point(1))
    monkeypatch.setattr(history, "BUSY_S", 0.01)
    with sqlite3.connect(tmp_path / FILE) as other:
        other.execute("BEGIN EXCLUSIVE")
        (warning,) = write(tmp_path, point(2), point(3))
    other.close()
    assert "locked" in warning
    assert write(tmp_path, point(4)) == []
    assert read(tmp_path) == [point(1), point(4)]
    assert not (tmp_path / DAMAGED).exists()


def test_a_full_disk_leaves_a_gap_and_harms_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """SQLite reports its page limit with the same error as a full disk."""
    write(tmp_path, point(1))
    pages, connect = 1, sqlite3.connect

    def full(path: Path, timeout: float) -> sqlite3.Connection:
        connection = connect(path, timeout=timeout)
        connection.execute(f"PRAGMA max_page_count = {pages}")
        return connection

    monkeypatch.setattr(sqlite3, "connect", full)
    (warning,) = write(tmp_path, *map(point, range(2, 1000)))
    assert "disk is full" in warning
    pages = 10_000
    assert write(tmp_path, point(1000)) == []
    assert (read(tmp_path)[0], read(tmp_path)[-1]) == (point(1), point(1000))
    assert not (tmp_path / DAMAGED).exists()


def test_there_is_no_history_before_the_first_start(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no history"):
        read(tmp_path)


KILLED = """
import sys, itertools
from pathlib import Path
import p2ptrain.home.history
p2ptrain.home.history.BATCH_S = 0.001
from p2ptrain.control.api import Point
from p2ptrain.home.history import MetricsWriter
history = MetricsWriter(Path(sys.argv[1]), print)
for step in itertools.count():
    history.add(Point(time=float(step), boot=1, state="training", step=step, samples=0))
    if step % 50 == 0:
        print(step, flush=True)
"""


def test_a_kill_at_any_moment_leaves_a_history(tmp_path: Path) -> None:
    for _ in range(3):
        process = subprocess.Popen(
            [sys.executable, "-c", KILLED, str(tmp_path)], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        assert process.stdout is not None
        until(lambda: (tmp_path / FILE).exists() and count(tmp_path) > 20, "it does not write")
        process.kill()
        process.stdout.close()
        process.wait()
        before = len(read(tmp_path))
        assert write(tmp_path, point(7)) == []
        assert len(read(tmp_path)) == before + 1
        (tmp_path / FILE).unlink()
        for leftover in tmp_path.glob(f"{FILE}-*"):
            leftover.unlink()


def count(folder: Path) -> int:
    try:
        return len(read(folder))
    except ConfigError:
        return 0


def measure(meter: TrainingMeter) -> Point:
    """Return a point, even if little has changed since the last one."""
    view = next(frames()).status.node
    return meter.point(view, 0, 0, 0, 0.0) or meter.point(view, 1, 0, 0, 0.0)


def test_the_training_loss_is_the_mean_since_the_last_point() -> None:
    meter = TrainingMeter(1)
    meter.record(0.0, inputs.TrainerReady(10, 320, 8, 64), [])
    meter.record(1.0, inputs.Trained(20, 640, 1.0, 1.0), [])
    meter.record(2.0, inputs.Trained(50, 1600, 0.2, 1.0), [])
    meter.record(2.5, inputs.Trained(50, 1600, float("nan"), 0.0), [])  # halted at once
    assert measure(meter).train_loss == pytest.approx((10 * 1.0 + 30 * 0.2) / 40)
    assert math.isnan(measure(meter).train_loss)


def test_merging_the_weights_of_peers_counts_as_a_round() -> None:
    meter, slot = TrainingMeter(1), Slot(Ref("a"))
    effects = [
        Combine("mixed", OWN, ((1.0, OWN),)),
        Combine("try", slot, ((1.0, OWN),)),
        Adopt("adopt", slot),
        Adopt("fresh", slot),
        Adopt("back", slot),
    ]
    meter.record(0.0, inputs.Resumed(), list(effects))
    assert measure(meter).rounds == 2


def test_time_is_split_into_training_and_exchange() -> None:
    meter, blob = TrainingMeter(1), BlobId(Ref("a" * 64))

    def record(at: float, event: Input, *effects: Effect) -> tuple[float, float]:
        meter.record(at, event, list(effects))
        latest = measure(meter)
        return latest.compute_s, latest.exchange_s

    record(100.0, inputs.Resumed(), Train(10))
    record(101.0, inputs.TimerFired("any"), Fetch(blob, 64, (), 9.0))  # on its way while steps are taken
    assert record(104.0, inputs.Trained(10, 320, 1.0, 3.5), Publish("own")) == (3.5, 0.0)
    assert record(105.0, inputs.Published("own", blob, 64)) == (3.5, 1.0)
    assert record(107.0, inputs.Fetched(blob, PeerId(b"")), Evaluate("look", (blob,))) == (3.5, 3.0)
    assert record(108.0, inputs.LearnFailed("look", "gone")) == (3.5, 4.0)
    assert record(200.0, inputs.TimerFired("any"), Train(10), Evaluate("look", (blob,))) == (3.5, 4.0)
    assert record(201.0, inputs.Evaluated("look", (), (), (), (), 0, 0.25)) == (3.5, 4.25)
    assert record(202.0, inputs.TrainerLost("killed", 1.0), Evaluate("look", (blob,))) == (3.5, 4.25)
    assert record(203.0, inputs.TrainerLost("killed", 1.0)) == (3.5, 5.25)
    assert record(300.0, inputs.TimerFired("any")) == (3.5, 5.25)


def test_lineage_notes_are_stored(tmp_path: Path) -> None:
    meter = TrainingMeter(3)
    notes = [
        Note("restarted", {"step": 7, "loss": 0.5, "how": "fresh"}),
        Note("averaged", {"from": "abcd"}),
        Note("adopted", {"step": 9, "loss": 0.25, "from": "abcd"}),
        Note("result", {"from": ("abcd", "efgh"), "with_own": True, "loss": float("nan")}),
    ]
    meter.record(0.0, inputs.Trained(20, 640, 1.0, 1.0), list(notes))
    turns = meter.turns(100.0)
    assert meter.turns(101.0) == []
    write(tmp_path, point(1), *turns)
    first, second, last = read_turns(tmp_path)
    assert (first.step, first.how, first.parents) == (7, "fresh", "")
    assert second == Turn(time=100.0, boot=3, step=9, event="adopted", parents="abcd", loss=0.25)
    assert (last.step, last.parents, last.loss) == (20, "own, abcd, efgh", None)
    shown = format_lineage([first, second, last])
    assert "adopted" in shown
    assert "own, abcd, efgh" in shown


def test_an_evaluation_is_shown_only_once() -> None:
    """Later points repeat the last evaluation, although their weights have changed."""
    earlier = [point(50, accuracy=0.1, measured_step=0), point(400, accuracy=0.1, measured_step=0)]
    rows = format_history([*earlier, point(450, accuracy=0.7, measured_step=450)]).splitlines()[1:]
    assert [("10.00 %" in row, "70.00 %" in row) for row in rows] == [
        (True, False),
        (False, False),
        (False, True),
    ]


def test_turns_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "TURNS_MAX", 5)
    turns = [Turn(time=float(step), boot=1, step=step, event="adopted") for step in range(20)]
    write(tmp_path, *turns)
    assert read_turns(tmp_path) == turns[-5:]


def test_a_history_without_a_turns_table_can_be_read_and_extended(tmp_path: Path) -> None:
    write(tmp_path, point(1))
    with sqlite3.connect(tmp_path / FILE) as older:
        older.execute("DROP TABLE turns")
    older.close()
    assert read_turns(tmp_path) == []
    assert write(tmp_path, point(2)) == []
    assert len(read(tmp_path)) == 2


def test_a_history_with_fewer_columns_is_migrated(tmp_path: Path) -> None:
    older = [field for field in Point.__struct_fields__ if field not in ("compute_s", "exchange_s")]
    with sqlite3.connect(tmp_path / FILE) as file:
        file.execute(f"CREATE TABLE points (id INTEGER PRIMARY KEY, {', '.join(older)})")
        row = [getattr(point(1, loss=0.5), name) for name in older]
        file.execute(f"INSERT INTO points ({', '.join(older)}) VALUES ({', '.join('?' * len(row))})", row)
    file.close()
    assert read(tmp_path) == [point(1, loss=0.5)]
    assert write(tmp_path, point(2, compute_s=1.5)) == []
    assert read(tmp_path) == [point(1, loss=0.5), point(2, compute_s=1.5)]
