"""The watch feed: history in the first frame, updates in later ones, and slow readers."""

import asyncio
import contextlib
import logging
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest

from lab.daemon.helpers import Home
from lab.tui.made import frames
from p2ptrain.control.api import Endpoint, Frame, Point, Status, Turn
from p2ptrain.control.client import Client
from p2ptrain.control.live import watch
from p2ptrain.control.recording import read_recording
from p2ptrain.daemon.control_server import ControlServer
from p2ptrain.daemon.reporting import recorder
from p2ptrain.daemon.reporting.logs import events, logger, logging_to
from p2ptrain.daemon.reporting.recorder import WatchFeed
from p2ptrain.home.history import MetricsWriter
from p2ptrain.protocol.errors import ConfigError, ControlError


def point(step: int) -> Point:
    return Point(time=1000.0 + step, boot=1, state="training", step=step, samples=0)


def turn(step: int) -> Turn:
    return Turn(time=1000.0 + step, boot=1, step=step, event="adopted")


def status() -> Status:
    return next(frames()).status


class Watched:
    """A control server that serves only the watch feed."""

    def __init__(self, folder: Path) -> None:
        self.feed = WatchFeed(status, folder)
        self.watch = self.feed.frames
        self.path = folder / "control.json"
        self.server = ControlServer(self, self.path, "now", "test")  # type: ignore[arg-type]

    @property
    def endpoint(self) -> Endpoint:
        return Client(self.path).endpoint


@pytest.fixture
async def watched(tmp_path: Path) -> AsyncIterator[Watched]:
    watched = Watched(tmp_path)
    await watched.server.start()
    yield watched
    watched.feed.close()
    await watched.server.close()


@pytest.fixture
def log(tmp_path: Path) -> Iterator[None]:
    before = logger.level, logger.propagate
    with logging_to(tmp_path / "daemon.log", console=False):
        yield
    logger.setLevel(before[0])
    logger.propagate = before[1]


async def test_the_first_frame_has_the_history_and_later_ones_have_updates(
    watched: Watched, tmp_path: Path
) -> None:
    history = MetricsWriter(tmp_path, lambda _: None)
    for step in range(5):
        history.add(point(step))
    history.add(turn(2))
    history.close()
    watched.feed.add(point(4))  # is on disk already
    watched.feed.add(point(5))  # is not yet
    async with contextlib.aclosing(watch(watched.endpoint, 0.1)) as frames:
        first = await anext(frames)
        assert [one.step for one in first.points] == [0, 1, 2, 3, 4, 5]
        assert first.turns == (turn(2),)
        watched.feed.add(point(6))
        watched.feed.add(turn(6))
        second = await anext(frames)
        assert (second.points, second.turns) == ((point(6),), (turn(6),))
        assert (await anext(frames)).points == ()


async def test_a_long_history_is_downsampled(watched: Watched, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorder, "PAST_MAX", 10)
    for step in range(101):
        watched.feed.add(point(step))
    frame = await anext(watched.watch(1.0))
    steps = [one.step for one in frame.points]
    assert len(steps) == 10
    assert (steps[0], steps[-1]) == (0, 100)
    assert {b - a for a, b in pairwise(steps)} <= {11, 12}


async def test_a_slow_reader_misses_frames_but_no_points(watched: Watched) -> None:
    frames = watched.watch(0.0)
    await anext(frames)
    for step in range(50):
        watched.feed.add(point(step))
    assert [one.step for one in (await anext(frames)).points] == list(range(50))
    for step in range(recorder.KEPT + 50):
        watched.feed.add(point(step))
    late = (await anext(frames)).points
    assert [one.step for one in late] == list(range(50, recorder.KEPT + 50))


async def test_lines_of_the_log_are_events(watched: Watched, log: None) -> None:
    logger.info("%s", "peer_up peer=k3f7q2xw", extra={"event": "peer_up"})
    frames = watched.watch(0.0)
    first = (await anext(frames)).events[-1]
    assert (first.level, first.name, first.text) == ("info", "peer_up", "peer_up peer=k3f7q2xw")
    logger.warning("a peer called %s came", "x\x1b[2J\u202e\n")
    logging.getLogger("p2ptrain.net.http").error("too long: %s", "a" * 10_000)
    second = (await anext(frames)).events
    assert [one.level for one in second] == ["warning", "error"]
    assert [one.number for one in second] == [first.number + 1, first.number + 2]
    assert all(one.text.isprintable() and len(one.text) < 1000 for one in second)
    for _ in range(2000):
        logger.debug("again")
    assert len((await anext(frames)).events) == 1000
    assert len((await anext(watched.watch(0.0))).events) == recorder.EVENTS_FIRST
    assert events.count == first.number + 2002


async def test_all_watchers_get_a_final_frame(watched: Watched) -> None:
    loop, received = asyncio.get_running_loop(), asyncio.Queue[Frame]()

    async def follow() -> int:
        return len([received.put_nowait(frame) async for frame in watch(watched.endpoint, 60.0)])

    def follow_blocking() -> int:
        frames = Client(watched.path).watch(60.0)
        return len([loop.call_soon_threadsafe(received.put_nowait, frame) for frame in frames])

    readers = [asyncio.create_task(follow()) for _ in range(3)]
    readers.append(asyncio.create_task(asyncio.to_thread(follow_blocking)))
    for _ in readers:
        await received.get()
    watched.feed.close()
    assert await asyncio.gather(*readers) == [2, 2, 2, 2]


async def test_a_disconnecting_reader_logs_nothing(
    watched: Watched, caplog: pytest.LogCaptureFixture
) -> None:
    async with contextlib.aclosing(watch(watched.endpoint, 0.1)) as frames:
        await anext(frames)
    for _ in range(3):  # the server writes to a closed connection
        await anext(watch(watched.endpoint, 0.1))
        await asyncio.sleep(0.1)
    assert caplog.records == []


async def test_invalid_watch_requests_are_reported(watched: Watched) -> None:
    with pytest.raises(ControlError, match="wrong token"):
        await anext(watch(msgspec.structs.replace(watched.endpoint, token="guess")))
    with pytest.raises(ControlError, match="number of seconds"):
        await anext(watch(watched.endpoint, "often"))  # type: ignore[arg-type]
    endpoint = watched.endpoint
    await watched.server.close()
    with pytest.raises(ControlError, match="not running"):
        await anext(watch(endpoint))


def test_a_recording_round_trips(tmp_path: Path) -> None:
    frames = [Frame(float(at), status(), points=(point(at),)) for at in range(3)]
    lines = [msgspec.json.encode(frame) + b"\n" for frame in frames]
    path = tmp_path / "day.jsonl"
    path.write_bytes(b"".join(lines) + lines[0][:50])  # the disk was full
    assert list(read_recording(path)) == frames
    path.write_bytes(b"no frame\n")
    with pytest.raises(ControlError, match="frame"):
        list(read_recording(path))
    with pytest.raises(ConfigError, match="cannot be read"):
        list(read_recording(tmp_path / "none"))


def test_a_daemon_is_watched_and_recorded(home: Home, tmp_path: Path) -> None:
    home.found()
    home.start_paused()
    recording = [sys.executable, "-m", "p2ptrain", "--home", str(home.home), "status", "--watch", "--json"]
    with subprocess.Popen(recording, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as into_head:
        assert into_head.stdout is not None
        into_head.stdout.readline()
        into_head.stdout.close()
        assert (into_head.wait(), into_head.stderr.read()) == (0, b"")
    seen = []
    for frame in Client(home.control).watch(0.1):
        seen.append(frame)
        if len(seen) == 2:
            home.signal(signal.SIGTERM)
    assert any(event.text.startswith("started as") for event in seen[0].events)
    assert seen[0].points
    assert seen[-1].status.node.state == "left"
    numbers = [event.number for frame in seen for event in frame.events]
    assert numbers == list(range(1, len(numbers) + 1))
    assert home.wait() == 0
