"""The end time, the cached sample, and what whole daemons show in virtual time."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import msgspec
import pytest
from msgspec.structs import replace

from lab.daemon.helpers import p2ptrain
from lab.tui.made import frames
from lab.whole import computers, seal
from lab.whole.computers import Computer, World, simulated
from lab.whole.loop import VirtualLoop
from p2ptrain.cli.commands.status import format_status
from p2ptrain.control.api import Progress, RecentSample, Status
from p2ptrain.control.client import Client
from p2ptrain.control.run import Account, Member
from p2ptrain.coordination.shared_state import SharedState
from p2ptrain.daemon.daemon import StartMode
from p2ptrain.daemon.page import showcase
from p2ptrain.daemon.reporting.progress import FILE, SAMPLING_SHARE, Pace, ProgressTracker
from p2ptrain.home.config import PageSettings
from p2ptrain.membership.report_store import ReportStore
from p2ptrain.net.trust import certificates
from p2ptrain.node.lifecycle import NodeView, State
from p2ptrain.protocol.inputs import Assigned
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.trainer.process.messages import SampleReply
from tests.cli.plans import DOZEN


def paced(*counts: tuple[float, ...]) -> Pace:
    pace = Pace()
    for one in counts:
        pace.observe(*one)
    return pace


def test_the_end_follows_the_recent_rate():
    slow = [(at, at) for at in range(0, 3600, 10)]
    assert paced(*slow).reaches(10_000, 3590) == 10_000
    fast = [(3600 + at, 3600 + 4 * at) for at in range(0, 2001, 10)]
    assert paced(*slow, *fast).reaches(15_600, 5600) == pytest.approx(6600)
    assert paced(*slow[:3]).reaches(10_000, 20) is None, "too early to say"
    assert paced(*slow).reaches(10_000, 4000) is None, "the count stands still"


def test_rare_reports_a_night_off_and_late_news_do_not_bend_the_rate():
    assert paced(*((at, at // 1200 * 1200) for at in range(0, 7000, 5))).reaches(9000, 7000) == 9000
    before = [(at, at, 1) for at in range(0, 100, 10)]
    morning = [(30_000 + at, 100 + at, 1) for at in range(0, 50, 10)]
    assert paced(*before, *morning).reaches(1100, 30_040) == 31_000
    assert paced(*before, (100, 5100, 2), (110, 5110, 2)).reaches(6000, 110) == 1000


class Writer:
    """Stands in for a node, and for a trainer that is slow to write."""

    writing_s, busy_s = 20, 0

    def __init__(self) -> None:
        self.setup = SimpleNamespace(manifest=Manifest(name="x", task="text"))
        self.roles, self.reports = SimpleNamespace(assignment=Assigned()), ReportStore()
        self.state, self.writes_text, self.samples = State.TRAINING, True, 0

    def view(self, now: float, **_: Any) -> NodeView:
        step = int(now) if self.state is State.TRAINING else 1
        return NodeView(self.state.value, "", "", "", step, 0, 0, 2.0, *[None] * 4, 0, 8, (), False, step)

    async def sample(self, _: object) -> SampleReply:
        self.samples += 1
        await asyncio.sleep(self.busy_s + self.writing_s)
        return SampleReply(7, "To be\x1b[2J\nor not" + "!" * 5000, seconds=self.writing_s)


@pytest.mark.parametrize(("state", "most"), [(State.TRAINING, 5), (State.FINISHED, 1), (State.PAUSED, 0)])
def test_samples_take_a_small_share_of_the_trainers_time(tmp_path, monkeypatch, state: State, most: int):
    monkeypatch.setattr("p2ptrain.daemon.reporting.progress.EVERY_S", 60.0)  # the run takes 14 hours
    writer, loop = Writer(), VirtualLoop()
    writer.state = state
    (tmp_path / FILE).write_bytes(b"\xff")
    tracker = ProgressTracker(tmp_path, writer, writer)
    with pytest.raises(TimeoutError):
        loop.run_until_complete(asyncio.wait_for(tracker.run(), 5 * 20 / SAMPLING_SHARE))
    loop.close()
    assert writer.samples == most
    if most:
        assert tracker.sample.text.startswith("To be·[2J\nor not")
        assert len(tracker.sample.text) <= 800


@pytest.mark.parametrize(("writing_s", "busy_s", "samples"), [(2, 0, 6), (2, 4, 6), (20, 0, 2)])
def test_a_run_of_ten_minutes_gets_several_quick_samples_and_always_a_last_one(
    tmp_path, writing_s, busy_s, samples
):
    writer, loop = Writer(), VirtualLoop()
    writer.writing_s, writer.busy_s = writing_s, busy_s
    loop.call_later(600, setattr, writer, "state", State.FINISHED)
    with pytest.raises(TimeoutError):
        loop.run_until_complete(asyncio.wait_for(ProgressTracker(tmp_path, writer, writer).run(), 700))
    loop.close()
    assert writer.samples == samples


def test_status_dims_old_figures_and_quotes_the_sample():
    frame = next(frames(seconds=1))
    sample = RecentSample(frame.time, 9, "Hark\x1b[2J\n  warning     run this")
    status = replace(frame.status, progress=Progress(is_text=True, measured=frame.time), sample=sample)
    fresh, old = (format_status(status, frame.time + age) for age in (1, 3600))
    assert ("perplexity" in fresh, "accuracy" in fresh, "ago" in fresh) == (True, False, False)
    assert "| Hark·[2J warning run this" in fresh
    assert (fresh.count("\x1b[2m"), old.count("\x1b[2m"), click.unstyle(old).count("60 min ago")) == (0, 2, 2)


async def get(host: str, port: int, path: str, token: str = "") -> bytes:
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(
        f"GET {path} HTTP/1.0\r\nHost: {host}:{port}\r\nAuthorization: Bearer {token}\r\n\r\n".encode()
    )
    body = (await reader.read()).partition(b"\r\n\r\n")[2]
    writer.close()
    return body


async def status_of(computer: Computer) -> Status:
    endpoint = Client(computer.home.control).endpoint
    body = await computer.do(get("127.0.0.1", endpoint.port, "/v1/status", endpoint.token))
    return msgspec.json.decode(body, type=Status)


async def scenario(world: World, manifest: Manifest) -> None:
    async def page() -> dict[str, Any]:
        return json.loads(await server.do(get(server.ip, 8080, "/page.json")))

    await world.found(manifest)
    server, *members = world.computers
    await server.stop()
    server.mode, server._config = StartMode.SERVE, replace(server._config, page=PageSettings(serve=True))
    server.start()
    await asyncio.sleep(100)
    shown, own = await page(), await status_of(members[0])
    assert (shown["online"], shown["training"]) == (4, 3)
    assert 0 < shown["run"]["steps"] < shown["run"]["goal"] == own.progress.goal
    now, per_s = certificates.wall_clock().timestamp(), own.progress.steps / 100
    for ends in (shown["run"]["ends"], own.progress.ends):
        assert ends - now == pytest.approx((own.progress.goal - own.progress.steps) / per_s, rel=0.25)

    await asyncio.sleep(5)
    shares = [(await status_of(one)).contribution.percent for one in (server, *members)]
    assert sum(shares) == pytest.approx(100, abs=3), "reports are on their way"
    for one in members:
        await one.stop()
    await server.stop()
    server.start()
    await asyncio.sleep(130)
    later = await page()
    assert (later["training"], later["run"]["ends"], later["progress"]["speedup"]) == (0, None, None)
    assert later["run"]["steps"] >= shown["run"]["steps"]
    assert b"last advanced 2 min ago" in await server.do(get(server.ip, 8080, "/"))
    await server.stop()


@pytest.mark.parametrize("goal", ["tokens", pytest.param("steps", marks=pytest.mark.thorough)])
def test_a_server_shows_the_progress_and_does_not_count_itself(tmp_path: Path, monkeypatch, goal: str):
    monkeypatch.setattr(showcase, "verify", seal._verify)
    monkeypatch.setattr(computers, "STEP_S", (0.25, 0.25))
    settings = {"batch_size": 4, "context": 25}
    manifest = Manifest(name="x", task="text", task_config=settings, **{goal: 10**6})
    with simulated(World(1, 4, tmp_path)) as world:
        world.loop.run_until_complete(scenario(world, manifest))
    assert world.loop.failures == []
    ranked, _, helping = p2ptrain("--home", tmp_path / "pc0", "credit").out.partition("helping")
    assert ("pc1" in ranked, "pc0" in ranked) == (True, False), ranked + helping


@pytest.mark.parametrize(("friend", "has_end"), [("training", True), ("paused", False)])
def test_friends_who_take_turns_get_no_end_while_one_is_missing(tmp_path, friend, has_end):
    plan = replace(DOZEN.plan, people=2, days=14.0)
    own_files = DOZEN.task_config | {"data": "own"}
    manifest = replace(DOZEN, task_config=own_files, objective="all", format=2, tokens=10**6, plan=plan)
    writer, loop = Writer(), VirtualLoop()
    writer.setup.manifest = manifest
    writer.context = SimpleNamespace(shared_state=SharedState(is_current=True), count=SimpleNamespace(goal=0))
    tracker = ProgressTracker(tmp_path, writer, writer)
    members = [Member(peer="a" * 52, state=state, is_online=True) for state in ("awaits_turn", friend)]
    tracker.account = Account(members=tuple(members))

    async def view() -> Progress:
        return tracker.view()

    assert (loop.run_until_complete(view()).ends is not None) == has_end
    loop.close()
