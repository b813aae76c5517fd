"""`top`, `status`, the page and `report` tell the same true story of a run."""

import asyncio
import html
import re
from itertools import pairwise

import click
import pytest

from lab.whole.public_swarm import play
from p2ptrain.cli.commands.status import format_status
from p2ptrain.display import curve, progress, run_status
from p2ptrain.display import roster as display_roster
from p2ptrain.display.formatting import number
from tests.tui.conftest import parsed_once, utc  # noqa: F401 - fixtures
from tests.tui.showing import opened, seen
from tests.whole import fortnight
from tests.whole.fortnight import STEP_S, STEP_TOKENS

FAILING = "failing: its GPU computes wrongly"

STATES = {
    "joining": ("training", "training", "server"),
    "alone": ("away", "training", "server"),
    "outage": ("away", "training", "away"),
    "return": ("training", "away", "server"),
    "failing": ("training", FAILING, "server"),
    "restore": ("training", "training", "server"),
    "stage": ("training", "training", "server"),
    "end": ("finished", "finished", "server"),
}
"""Of the founder, the friend and the server."""

ON_SCREEN = {
    ("joining", "friend"): r"Your work reached the server \d+ s ago",
    (
        "alone",
        "friend",
    ): r"Your work reached the server \d+ s ago.* the others are away.* founder \(\w+\) away 15 min ago",
    (
        "outage",
        "friend",
    ): r"last reached the server [78] min ago.* neither the server .* may be lost d doctor",
    ("return", "founder"): r"friend \(\w+\) away 17 min ago",
    ("failing", "founder"): rf"friend \(\w+\) is {FAILING} press 2",
    ("failing", "friend"): r"last reached the server.* undo any overclocking",
    ("restore", "friend"): r"rolled back by \d+ steps by the founder.* restored",
    ("stage", "server"): r"keeps the model; 2 training.* in stage 2.* restored.* stage 2",
    ("end", "friend"): r"100 % .* finished.* e export",
}


def words(text):
    return " ".join(text.split())


def text_of(page):
    return words(html.unescape(re.sub(r"<[^>]+>", "", page))).replace(" UTC", "")


async def top(frame, size):
    async with opened([frame], size) as pilot:
        return words(seen(pilot))


def check_truth(scene, name, views):
    own = views[name]
    status, now = own.frame.status, own.frame.time
    account, run = status.account, status.progress
    roster = {one.name: one for one in account.members}
    assert (
        tuple(display_roster.described(roster[one]) for one in ("founder", "friend", "server"))
        == STATES[scene]
    )
    assert roster["friend"].examples_per_s == pytest.approx(32 / STEP_S, rel=0.15)
    assert (account.curve[0].stage, account.curve[0].work) == (1, 0)
    assert sum(one.stage == 1 and one.work < 50 * STEP_TOKENS for one in account.curve) > 3
    assert len(account.rollbacks) == (scene in ("restore", "stage", "end"))
    assert run.stage == account.stage == 1 + (scene in ("stage", "end"))
    assert run.is_finished == (scene == "end")
    sound = views.get("founder") or views["friend"]
    latest = curve.latest(account)
    assert latest.loss == pytest.approx(sound.loss, abs=0.02)
    assert latest.work == pytest.approx(run.steps * STEP_TOKENS, abs=35 * STEP_TOKENS)
    if "server" in views:  # a lone member also counts what it has yet to send
        assert run.steps == pytest.approx(views["server"].tokens / STEP_TOKENS, abs=35)
    if scene != "end":
        left_s = (run.goal - run.steps) * STEP_S / STATES[scene].count("training")
        assert run.ends - now == pytest.approx(left_s, rel=0.25)
    if len(views) == 3 and name != "server":
        share = own.samples / (views["founder"].samples + views["friend"].samples)
        assert status.contribution.percent == pytest.approx(100 * share, abs=3)


def check_views(scene, name, own):
    status, now = own.frame.status, own.frame.time
    printed = words(click.unstyle(format_status(status, now)))
    small, large = (asyncio.run(top(own.frame, size)) for size in ((80, 24), (160, 45)))
    page, report = text_of(own.page), text_of(own.report)
    for view in (small, large, printed, page, report):
        assert progress.sentence(status.progress, now) in view
        assert curve.trend(status.account) in view
    loss = status.overview.score.loss if scene == "end" else curve.latest(status.account).loss
    assert f"<dd>{number(loss)}</dd>" in own.page
    for view in (small, large, printed, report):
        assert run_status.work(status, now) in view
    for view in (small, large, printed):
        assert all(one.text in view for one in run_status.warnings(status))
        assert not re.search(r"weights [0-9a-f]{8}", view)
    for view in (large, page, report):
        assert all(mark in view for _, mark in curve.layout(status.account).marks)
    assert re.search(ON_SCREEN.get((scene, name), ""), small), small
    assert ("reachable" in small) == (scene == "outage")
    assert "computes wrongly" not in page, "the roster is not public"


def test_the_views_agree_with_each_other_and_with_the_truth():
    scenes = fortnight.played()
    assert list(scenes) == list(STATES)
    for scene, views in scenes.items():
        for name, own in views.items():
            try:
                check_truth(scene, name, views)
                check_views(scene, name, own)
            except AssertionError as error:
                error.add_note(f"in the scene `{scene}`, for the {name}")
                raise


@pytest.mark.parametrize("cycle_steps", [16, 150])
def test_ten_times_below_the_plan_the_time_left_is_right_after_ten_minutes(cycle_steps):
    async def story(swarm):
        _, _, invite = await fortnight.found(swarm, strategy_config={"interval": cycle_steps})
        await swarm.enter(invite)
        early = swarm.founder.daemon._progress.view()
        assert progress.sentence(early, early.ends - 86_400).endswith("by the plan")
        await asyncio.sleep(600 - swarm.world.loop.time())
        frames = [(await fortnight.look(one)).frame for one in swarm.world.up]
        for one in swarm.world.up:
            one.crash(power=False)
        return frames

    frames, errors = play(story)
    assert (len(frames), errors) == (3, [])
    for frame in frames:
        run = frame.status.progress
        ratio = (run.ends - frame.time) / ((run.goal - run.steps) * STEP_S / 2)
        print(f"shown by true time left: {ratio:.3f}")  # noqa: T201
        assert ratio == pytest.approx(1, abs=0.25)
        assert run.ends_in_hours - frame.time == pytest.approx(6 * (run.ends - frame.time))


@pytest.mark.parametrize(
    ("strategy", "said"),
    [
        ("gossip", r"You averaged with pc0 \(\w+\) \d+ s ago: loss \S+ before, \S+ after"),
        ("restart", "lead the search|behind 1 other"),
    ],
)
def test_other_strategies_have_an_account_too(strategy, said):
    frame = fortnight.latecomer(strategy)
    account = frame.status.account
    assert re.search(said, asyncio.run(top(frame, (80, 24))))
    assert account.curve[0].work == 0
    losses = [one.loss for one in account.curve]
    assert all(later < earlier + 0.05 for earlier, later in pairwise(losses)), (
        "the latecomer's own is not in it"
    )
    assert "down from" in curve.trend(account)
