"""Plans for people, hours and days: their figures, the server's limits, and `swarm finish`."""

import random
from datetime import date, datetime, timedelta
from statistics import median
from types import SimpleNamespace

import click
import pytest

from lab import results
from lab.own_files import own_cache, write_story  # noqa: F401
from lab.tasks.bases import georgian
from lab.tasks.language_models import save_model
from p2ptrain.cli.commands.swarm import finish
from p2ptrain.cli.common.starting import choosing
from p2ptrain.cli.common.starting.preparing import _is_new_goal
from p2ptrain.control.api import Progress
from p2ptrain.control.run import Account, RunPoint
from p2ptrain.daemon.reporting import daily_pace
from p2ptrain.daemon.reporting.run_status.curve import Curve
from p2ptrain.data import vocabulary
from p2ptrain.home.config import Config, LimitSettings, load_config
from p2ptrain.home.home import Home
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.net.admission.server_pairing import Capacity
from p2ptrain.net.speed_test import PIECES_BYTES
from p2ptrain.operations.plans import plan_text as shown
from p2ptrain.operations.swarms import server_limits
from p2ptrain.operations.swarms.creating import founding
from p2ptrain.operations.swarms.finishing import steps_within
from p2ptrain.planning import rounds
from p2ptrain.planning import server as planning_server
from p2ptrain.planning import text as text_plan
from p2ptrain.planning.costs import START_S
from p2ptrain.planning.group import GroupCosts, with_dates
from p2ptrain.planning.hardware import named_card
from p2ptrain.protocol.schedule import decay, redirected
from p2ptrain.tasks import text
from p2ptrain.trainer import swarm_files
from tests.cli.plans import DOZEN, LARGE
from tests.systems import shell_words

GB, DAY = 10**9, 86_400
THURSDAY = datetime(2026, 12, 31, 20, 0)


def planned(home, *words):
    return home.call("advise", "text", *words, "--json").json["plan"]


def test_a_dozen_people_get_a_larger_model_that_ends_in_two_weeks(home):
    plan, printed = planned(home, "--people", "12"), home.call("advise", "text", "--people=12", "-v").out
    assert (plan["size"], plan["device"], plan["strategy"]) == ("350m", "RTX 4060", "diloco")
    assert 13 < plan["group"]["days"] <= 14
    last = date.today() + timedelta(days=13)
    assert f"{last.day} {last:%B %Y}: 14 days for 12 people with 4 h a day" in printed
    assert all(row in printed for row in ("  text ", "each member", "the server", "(chosen)"))
    assert planned(home, "--people", "3", "--hours", "90m", "--days", "3")["size"] == "40m"


def test_a_plan_from_days_keeps_its_dates_and_a_goal_in_tokens_has_none(home, tmp_path):
    words = "--plan", "--data", write_story(tmp_path / "a.txt"), "--set=size=140k", "--people=2", "--yes"
    home.found(*words, "--share-data", task="text")
    manifest = home.folder.manifest()
    assert manifest.dates.begins == pytest.approx(datetime.now().timestamp(), abs=600)
    assert manifest.dates.tokens == manifest.tokens <= manifest.dates.tokens_max
    assert home.call("swarm", "set", f"tokens={2 * manifest.tokens}").code == 0
    assert home.folder.manifest().dates is None

    advice = "advise", "text", "-v", "--people", "12"
    assert "makes a better model by the same date" in home.call(*advice).out
    assert "more help" not in home.call(*advice, "--tokens", "5B").out


def test_the_dates_end_with_the_last_days_hours():
    dates = with_dates(DOZEN, 1000.0, 1e12).dates
    assert 13 * DAY < dates.ends - 1000 <= 13 * DAY + 4 * 3600


@pytest.mark.parametrize("people", ["2", "5", "16"])
def test_125m_costs_at_most_40_gb_each_way(home, people):
    group = planned(home, "--people", people, "--set", "size=125m")["group"]
    assert max(group["sent"], group["received"]) < 40 * GB
    assert planned(home, "--gpu", "RTX 3060", "--peers", people)["sent"][people] < 40 * GB


def test_people_who_seldom_meet_receive_less_and_the_server_takes_more(home):
    words = "--people", "6", "--set", "size=125m"
    together, apart = (planned(home, *words, "--apart", hours)["group"] for hours in ("0.5", "24"))
    assert apart["received"] < 0.7 * together["received"]
    assert apart["server_received"] > 2 * together["server_received"]


def test_the_plan_says_what_relaying_for_everybody_takes(home):
    words = "--people", "12", "--set", "size=125m"
    together, apart = (planned(home, *words, "--apart", hours)["group"] for hours in ("0.5", "24"))
    assert 12 * 0.9 * together["sent"] < together["relayed"] < 12 * 1.25 * together["sent"]
    assert apart["relayed"] < 0.7 * together["relayed"]
    assert "relay for everybody" in home.call("advise", "text", "-v", *words).out


def test_fewer_cycles_save_traffic_and_cost_time(home):
    few, many = (planned(home, "--people", "8", "--cycles", count) for count in ("50", "500"))
    few_sent, many_sent = (one["group"]["sent"] - rounds.FIRST_TESTS_BYTES for one in (few, many))
    assert many_sent == pytest.approx(10 * few_sent)
    assert many["seconds"]["8"] < 0.9 * few["seconds"]["8"]


LARGE_BATCHES = median(one["speedup"] for one in results.runs_of("batch"))


@pytest.mark.parametrize(
    ("peers", "batch", "measured"),
    [*((peers, 32, one) for peers, one in results.speedups().items()), (8, 128, LARGE_BATCHES)],
)
def test_the_plan_promises_the_measured_speedup(home, peers, batch, measured):
    words = "--gpu", "RTX 3060", "--peers", str(peers), "--set", f"batch_size={batch}"
    seconds = planned(home, *words)["seconds"]
    assert seconds["1"] / seconds[str(peers)] == pytest.approx(measured, rel=0.25)


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (("text", "--people", "3", "--strategy", "gossip"), "needs `diloco`"),
        (("text", "--hours", "25"), "from 0.1 to 24"),
        (("text", "--days", "nan"), "from 1 to 365"),
        (("digits", "--days", "3"), "needs the task `text`"),
    ],
)
def test_a_plan_that_cannot_be_made_names_the_cause(home, words, cause):
    assert cause in home.call("advise", *words).err


def test_long_tokens_do_not_add_passes_over_the_text(home, tmp_path):
    rng = random.Random(1)
    words = ["".join(rng.choices("бвгдаеиоу", k=6)) for _ in range(200)]
    (file := tmp_path / "a.txt").write_text(" ".join(rng.choices(words, k=50_000)), "utf-8")
    plan = planned(home, "--data", file, "--share-data", "--gpu", "RTX 3060")
    assert plan["token_bytes"] == pytest.approx(13, rel=0.05)
    assert plan["tokens"] == pytest.approx(4 * 50_000, rel=0.1)


@pytest.mark.parametrize("settings", [[], ["--set=new_tokens=0"]], ids=["with new tokens", "without"])
def test_a_base_with_short_tokens_makes_three_passes_in_the_tokens_that_it_trains_on(
    home, tmp_path, settings
):
    (file := tmp_path / "a.txt").write_text(georgian(30_000), "utf-8")
    words = "--data", file, "--share-data", f"--set=model={save_model(tmp_path / 'm')}", *settings
    assert home.call("swarm", "create", "--task", "text", "--gpu", "RTX 3060", *words, "--yes").code == 0
    swarm_files.use(home.folder.files)
    manifest = home.folder.manifest()
    tokenizer = vocabulary.text_encoder(text.task.configure(manifest.task_config)).tokenizer
    passes = planned(home, "--gpu", "RTX 3060", *words)["tokens"] / len(
        tokenizer.encode(file.read_text("utf-8"))
    )
    assert passes == pytest.approx(3, rel=0.2)


def test_66_mb_of_text_get_more_than_the_smallest_model():
    assert text_plan.choose_size(text.Config(), named_card("RTX 3060"), 66e6, None, 0, 5.0) == "5m"


def test_the_command_that_advise_ends_in_founds_the_groups_swarm(home, tmp_path):
    words = "--data", write_story(tmp_path / "a.txt"), "--share-data", "--people", "5", "--hours", "2,5"
    advised = home.call("advise", "text", "-v", *words, "--set=size=1m").out
    created = home.call(*shell_words(advised.rpartition("next: p2ptrain")[2]), "--yes")
    manifest = home.folder.manifest()
    assert (manifest.plan.people, manifest.plan.hours, manifest.strategy) == (5, 2.5, "diloco"), created.err
    assert "more text" in advised
    again = None, "text", home.folder.own_data().typed, str(words[1]), ["--people", "5"]
    with founding(here := Home(home.home)) as place:
        assert choosing.choose(here, place, pytest.fail, *again).apply(here).swarm == home.folder.swarm


@pytest.mark.parametrize(("limit", "size"), [("budget", 0.3 * GB), ("per_month", 9 * GB)])
def test_whoever_joins_is_told_how_far_its_limits_go(limit, size):
    assert "lasts" not in "".join(shown.member_lines(DOZEN, Config()))
    lines = shown.member_lines(DOZEN, Config(limits=LimitSettings(**{limit: size})))
    assert f"your limits.{limit} lasts for about 4" in lines[-1]


# -- the server --------------------------------------------------------------------------------------


def test_a_servers_limits_carry_the_plan_within_its_allowance():
    fit, group = planning_server.fit(DOZEN, Capacity(1000 * GB, 500 * GB, {})), GroupCosts(DOZEN)
    quota = fit.limits["limits.relay_per_day"]
    assert not fit.problems
    assert 14 * quota > group.relayed
    assert 2 * 14 * quota + group.server_sent + group.server_received < 1001 * GB
    assert 14 * quota + group.server_sent + group.server_received_max < 1001 * GB
    assert fit.limits["limits.data"] == 100 * GB


@pytest.mark.parametrize(
    ("capacity", "remedy"),
    [
        (Capacity(100 * GB, 500 * GB, {}), "limits.per_month"),
        (Capacity(500 * GB, 500 * GB, {}), "limits.relay_per_day"),
        (Capacity(0, 500 * GB, {"limits.relay_per_day": GB}), "limits.relay_per_day"),
        (Capacity(0, 500 * GB, {"limits.relay": 10**5}), "`limits.relay`"),
        (Capacity(0, 500 * GB, {"limits.data": GB}), "limits.data"),
        (Capacity(0, 20 * GB, {}), "server's disk"),
    ],
)
def test_what_does_not_fit_a_server_is_named(capacity, remedy):
    fit = planning_server.fit(DOZEN, capacity)
    assert remedy in fit.problems[0]
    assert all(fit.limits.values()), "0 would lift a limit"
    assert not fit.limits.keys() & capacity.chosen


def test_pairing_writes_the_limits_that_the_owner_has_not_set(home):
    home.found()
    home.folder.change(DOZEN)
    server = Home(home.home)
    server.config.write_text('[limits]\nrelay = "2MB/s"\nper_month = "2TB"\n')
    server_limits.set_limits(server, home.folder)
    limits = load_config(server.config).limits
    assert limits.relay == 2e6
    assert 50 * GB < limits.relay_per_day < 2000 * GB / 28


# -- finishing, and going on -------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(20))
def test_no_change_of_the_goal_makes_the_rate_jump(seed):
    rng, corners, goal, tokens = random.Random(seed), (), 10**9, 1
    for _ in range(30):
        tokens = rng.choice([goal, rng.randint(tokens, goal)])
        before, new_goal = decay(corners, goal, tokens), tokens + rng.randint(10**6, 10**9)
        corners, goal = redirected(corners, goal, tokens, new_goal), new_goal
        assert decay(corners, goal, tokens + 1) == pytest.approx(before, abs=1e-4)
        assert decay(corners, goal, goal - 1) == pytest.approx(1, abs=1e-4)


def test_a_lone_founder_lengthens_its_finished_run_from_the_last_rate(home):
    home.found()
    home.folder.change(LARGE)
    (home.folder.path / "progress.json").write_text(f'{{"counts": "all", "steps": {LARGE.swarm_steps}}}')
    assert home.call("swarm", "set", "tokens=5B").code == 0
    assert [decayed for _, decayed in home.folder.manifest().corners] == pytest.approx([1, 0.55], abs=0.01)
    assert read_manifest(home.folder.record().manifest).corners == ()
    assert "p2ptrain start" in home.call("swarm", "finish").err


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("Sunday", "2027-01-03 23:59"),
        (" thu", "2026-12-31 23:59"),
        ("tomorrow", "2027-01-01 23:59"),
        ("2027-01-31", "2027-01-31 23:59"),
        ("2027-01-31 18:00", "2027-01-31 18:00"),
        ("7:30", "2027-01-01 07:30"),
        ("3h", "2026-12-31 23:00"),
    ],
)
def test_a_date_is_read_as_people_type_it(typed, meant):
    assert finish.read_date(typed, THURSDAY) == datetime.fromisoformat(meant)


@pytest.mark.parametrize("typed", ["1/2/2027", "2026-12-30", "soon", "9999-12-31 23:59", "0s"])
def test_an_unclear_or_past_date_is_refused(typed):
    with pytest.raises(click.BadParameter):
        finish.read_date(typed, THURSDAY)


@pytest.mark.parametrize(("daily_h", "left_h", "worked_h"), [(4, 2, 2), (4, 12, 4), (4, 60, 8), (24, 60, 60)])
def test_the_cooling_counts_only_on_the_hours_that_people_give(daily_h, left_h, worked_h):
    progress = Progress(steps_per_s=1.0, steps_per_day=3600.0 * daily_h)
    assert steps_within(progress, 3600 * left_h) == 3600 * worked_h


def test_the_end_follows_the_plan_on_the_first_day_and_then_the_days_before():
    curve, steps, found = Curve(1, (), ()), 0, []
    for now in (day * DAY + 60 * minute for day in range(10) for minute in range(240)):
        steps += 60
        curve.add(RunPoint(now, 1, steps * DOZEN.step_tokens, 3.0))
        daily = daily_pace.measured_per_day(DOZEN, Account(curve=curve.points), now, steps)
        found.append(daily or daily_pace.planned_per_day(DOZEN.plan))
    assert set(found[:240]) == {12 * 4 * 3600}
    assert found[240:] == pytest.approx([4 * 3600] * 9 * 240, rel=0.15)
    assert daily_pace.end(0, 8 * 3600, 8 * 3600, daily=4 * 3600) == (2 * DAY, "days", None)
    assert daily_pace.end(0, 600, 600, daily=4 * 3600) == (600, "pace", None)


def test_the_plans_speed_gives_the_end_only_until_one_is_measured():
    left = 48 * 3600
    assert daily_pace.end(0, left, None, plan=DOZEN.plan) == (DAY, "plan", None)
    assert daily_pace.end(0, left, 2 * DAY, plan=DOZEN.plan) == (2 * DAY, "pace", 12 * DAY)
    assert daily_pace.end(0, left, None, last_per_s=1.0, plan=DOZEN.plan) == (12 * DAY, "hours", None)


@pytest.mark.parametrize(("words", "steps"), [((), 50_000), (("--by", "1h"), 43_240)])
def test_finish_cools_from_where_the_run_is_and_the_daily_start_does_not_undo_it(
    home, monkeypatch, words, steps
):
    home.found()
    home.folder.change(DOZEN)
    status = SimpleNamespace(progress=Progress(steps=40_000, steps_per_s=1.0))
    for module in ("finishing", "goal"):
        monkeypatch.setattr(f"p2ptrain.operations.swarms.{module}.daemon_status", lambda *_: status)
    assert "swarm set tokens=36B" in home.call("swarm", "finish", "--yes", *words).err
    manifest, done = home.folder.manifest(), 40_000 * DOZEN.step_tokens
    assert (manifest.swarm_steps, bool(manifest.ends_at)) == (steps, bool(words))
    assert manifest.corners == ((done, done / DOZEN.tokens),)
    assert not _is_new_goal(home.folder, 0, DOZEN.tokens)
    home.call("swarm", "set", "tokens=36B")
    assert home.folder.manifest().ends_at == 0


@pytest.mark.parametrize("people", [1, 3, 12])
@pytest.mark.parametrize("tokens", ["100k", "500k", "5M"])
def test_the_shortest_run_still_starts_and_sends_every_weight(home, people, tokens):
    plan = planned(home, "--people", people, "--gpu", "RTX 4090", "--set", "size=1m", "--tokens", tokens)
    group = plan["group"]
    assert 3600 * group["days"] * group["hours"] > START_S
    assert group["sent"] >= rounds.cycle_bytes(10**6, 2) + (people > 1) * 2 * sum(PIECES_BYTES)
    assert group["server_received_max"] >= group["server_received"] > 10**6
