"""Plans: what `start`, `advise` and `join` choose, print and set."""

import re
from itertools import count
from pathlib import Path

import pytest
from msgspec.structs import replace

from lab.own_files import own_cache, write_story  # noqa: F401
from lab.results import latest
from p2ptrain.coordination.budget import Budget
from p2ptrain.coordination.pacing import Pacing
from p2ptrain.daemon.training.trainer import trainer_setup
from p2ptrain.home.config import Config, load_config
from p2ptrain.home.home import Home
from p2ptrain.models.gpt import SIZES, Llama
from p2ptrain.operations.plans import plan_text as shown
from p2ptrain.operations.swarms import goal as changing_goal
from p2ptrain.planning import hardware, plan, rounds
from p2ptrain.planning import text as text_plan
from p2ptrain.planning.costs import START_S, TUNING_EXAMPLES, VALIDATION_EXAMPLES, Costs
from p2ptrain.planning.hardware import Hardware, named_card
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.inputs import Trained
from p2ptrain.protocol.validation import Count
from p2ptrain.strategies import diloco
from p2ptrain.strategies.diloco.rounds import schedule
from p2ptrain.tasks import text
from p2ptrain.trainer.file_tasks import with_traits
from tests.cli.plans import LARGE
from tests.systems import shell_words

LAPTOP = Hardware(name="CPU", memory_bytes=8 * 10**9, is_gpu=False, flops=2e11, muon_flops=2e11)


@pytest.fixture
def laptop(monkeypatch):
    monkeypatch.setattr(hardware, "this_computer", lambda _: LAPTOP)


@pytest.mark.parametrize(
    ("computer", "text_bytes", "size"),
    [
        (named_card("GeForce RTX 3060"), 1e12, "125m"),
        (named_card("rtx4090"), 1e12, "350m"),
        (named_card("2060"), 1e12, "125m"),
        (named_card("RTX 4090"), 1e8, "5m"),
        (named_card("RTX 4090"), 1e4, "1m"),
        (LAPTOP, 1e12, "5m"),
    ],
)
def test_the_size_follows_from_the_text_and_the_hardware(computer, text_bytes, size):
    assert text_plan.choose_size(text.Config(), computer, text_bytes, None, 0) == size
    assert text_plan.fits(text_plan.shape(size, text.Config(), computer, None), computer)


def test_what_the_user_gives_is_kept():
    card, cfg = named_card("RTX 3060"), text.Config(size="15m", context=64)
    assert text_plan.choose_size(cfg, card, 1e4, None, 0) == "15m"
    assert text_plan.shape("15m", cfg, card, None).context == 64
    assert text_plan.choose_size(text.Config(), card, 1e12, None, 10**9) == "40m"


def test_a_named_card_gives_the_counted_step_time():
    """`benchmarks.training.gpu_step` has counted the kernels of this step on the hollow card."""
    (counted,) = (one for one in latest("training.gpu_step", by="name") if one["name"] == "uncompiled")
    planned_s = named_card("RTX 4060").step_s(SIZES["350m"]._replace(context=1024), 64)
    assert planned_s == pytest.approx(counted["counted_s"], rel=0.05)
    with pytest.raises(ConfigError, match="RTX 3060"):
        named_card("RTX 3069")


@pytest.mark.parametrize("typed", ["2.5B", "2.5 billion", "2500m", "2.5e9", "2,500,000,000", "2_500_000_000"])
def test_counts_are_read_as_people_type_them(typed):
    assert (Count.read(typed), str(Count.read(typed))) == (2_500_000_000, "2.5B")


@pytest.mark.parametrize("typed", ["2,5B", "-1", "1e99", "many", ""])
def test_an_unclear_count_is_refused(typed):
    with pytest.raises(ValueError, match="write 300M"):
        Count.read(typed)


@pytest.mark.parametrize("tokens", [50_000_000, 2_500_000_000])
def test_the_budget_of_a_plan_delays_no_exchange(tokens):
    manifest, budget = replace(LARGE, tokens=tokens), Budget()
    budget.per_day = (costs := Costs(manifest)).budget
    for turn in range(int(costs.seconds(1) // 100)):
        budget.spend(turn * 100.0, costs.exchange_bytes)
        assert budget.interval_s() <= 100.0


@pytest.mark.parametrize(("step_s", "steps"), [(0.1, 1000), (1.0, 100), (60.0, 16)])
def test_members_of_any_speed_keep_the_plans_distance_between_exchanges(step_s, steps):
    pacing = Pacing(LARGE)
    pacing.stats.on_train(0.0)
    pacing.stats.on_trained(step_s, Trained(step=1, samples=16, loss=1.0, seconds=step_s))
    assert pacing.interval(50, overlaps=True) == steps


def test_advise_plans_a_large_model_without_building_it(home, monkeypatch):
    monkeypatch.setattr(Llama, "__init__", None)
    words = "advise", "text", "--gpu", "RTX 3060", "--strategy", "gossip"
    planned = home.call(*words, "--json").json["plan"]
    assert (planned["size"], planned["tokens"]) == ("125m", 2_500_000_000)
    assert planned["goal_seconds"]["2"] < 0.6 * planned["seconds"]["1"] < planned["seconds"]["2"]
    assert planned["sent_per_day"] == pytest.approx(0.5 * 2.5e6 * 86_400)
    assert "limits.budget = 144GB" in home.call(*words, "-v").out


@pytest.mark.parametrize(
    "words",
    ["text", "text --people 12", "text --people 200 --days 30", "text --gpu RTX3060", "digits --peers 6"],
)
def test_advise_is_brief(home, words):
    advised = home.call("advise", *words.split())
    assert "next: p2ptrain" in advised.out
    assert len((advised.out + advised.err).split()) <= 150


def test_the_readme_states_the_plan_of_its_real_run(home):
    readme = " ".join((Path(__file__).parents[2] / "README.md").read_text("utf-8").split())
    advised = home.call("advise", "text", "--people", "12", "-v")
    assert "p2ptrain start -d --task text --data fineweb-edu --people 12 --server CODE@HOST" in readme
    assert all(words in advised.out for words in ("such as fineweb-edu", "size 350m", "diloco"))
    assert f"350 million parameters, and each member {re.search(r'sends .+? GB', advised.out)[0]}" in readme


def test_a_new_swarms_plan_leads_with_what_a_person_decides_by(home, tmp_path):
    data = "--data", write_story(tmp_path / "a.txt"), "--share-data", "--yes", "--set=size=1m"

    def rows(*words):
        printed = home.call("swarm", "create", "--task", "text", *data, *words).err.partition("the plan:")[2]
        assert "bits per parameter" not in printed
        return re.findall(r"^  (\w+(?: \w+)?)  ", printed, re.MULTILINE)

    assert rows("--gpu", "RTX 3060")[:3] == ["model", "time", "traffic"]
    assert rows("--people", "4")[:4] == ["model", "end", "gain", "each member"]


def test_the_readmes_first_run_needs_no_download(home):
    assert "--data python-docs" in (Path(__file__).parents[2] / "README.md").read_text("utf-8")
    advised = home.call("advise", "text", "--data", "python-docs", "--gpu", "RTX 3060", "--json")
    assert (advised.json["plan"]["size"], advised.json["plan"]["token_bytes"] > 3) == ("1m", True)


def test_the_manual_shows_the_plan_as_it_is_printed(home):
    page = (Path(__file__).parents[2] / "docs" / "reference" / "PLAN.md").read_text("utf-8")
    printed = home.call("advise", "text", "--gpu", "RTX 3060", "-v").out
    assert " ".join(printed[printed.index("the plan for") :].split()) in " ".join(page.split())


def test_the_plan_chooses_diloco_where_the_line_is_too_slow_for_gossip(home):
    def advised(*words):
        return home.call("advise", "text", "-v", "--gpu", "RTX 3060", *words)

    reply = advised("--json").json
    assert reply["plan"]["strategy"] == reply["advice"][0]["strategy"] == "diloco"
    assert reply["plan"]["sent_per_day"] == pytest.approx(17.4e9, rel=0.01)
    assert reply["next"].endswith("--tokens 2.5B --strategy diloco")
    assert "diloco, as the uplink carries 0.24 bits per parameter and step" in advised().out
    assert "strategy     gossip, as" in advised("--up", "10Gbit", "--down", "10Gbit", "--set", "size=5m").out
    assert "diloco, as a GPT of this size" in advised("--up", "10Gbit", "--down", "10Gbit").out
    assert "gossip, as members bring their own files" in advised("--set", "data=own").out
    assert "did you mean `diloco`" in advised("--strategy", "dilocco").err


@pytest.mark.parametrize(
    ("words", "strategy"),
    [((), "diloco"), (("--strategy", "gossip"), "gossip"), (("--set", "exchange_steps=9"), "gossip")],
)
@pytest.mark.usefixtures("laptop")
def test_a_named_strategy_or_its_setting_overrides_the_plans_choice(home, tmp_path, words, strategy):
    sharing = "--data", write_story(tmp_path / "a.txt"), "--share-data", "--yes"
    created = home.call("swarm", "create", "--task", "text", *sharing, "--up", "1Mbit", *words)
    assert f"strategy {strategy}" in created.out + created.err
    assert (home.folder.manifest().strategy, home.folder.manifest().steps) == (strategy, 0)
    assert "another strategy" in home.call("start", "text", "--strategy", "restart").err


def test_the_plan_knows_the_shortest_cycle_of_diloco():
    config = diloco.Config()
    assert config.interval == rounds.CYCLE_STEPS_MIN
    assert config.fragments == rounds.FRAGMENTS
    assert rounds.shortest_s(2) == config.fragments * schedule.ROUND_MIN_S
    assert rounds.shortest_s(64) == 64 * schedule.CYCLE_S_PER_MEMBER


def test_tiny_steps_leave_more_of_the_time_to_exchanges_and_evaluations():
    def overhead(context, batch_size):
        settings = LARGE.task_config | {"context": context, "batch_size": batch_size}
        plan = replace(LARGE.plan, step_s=1.0, exchange_s=1.0, exchange_steps=16)
        tokens = 1000 * context * batch_size
        costs = Costs(replace(LARGE, strategy="diloco", task_config=settings, plan=plan, tokens=tokens))
        return costs.seconds(2) / costs.steps(2)

    assert overhead(1024, 16) < 1.15 < 1.35 < overhead(32, 4)


def test_the_plan_knows_how_many_examples_an_evaluation_has():
    held = (text.Config(model=model).held_examples("validation") for model in ("", "a/b"))
    assert tuple(held) == (VALIDATION_EXAMPLES, TUNING_EXAMPLES)


def test_cycles_of_diloco_cost_a_pair_half_and_end_with_one_more():
    costs = Costs(replace(LARGE, strategy="diloco"))
    assert costs.exchanged(2) == costs.exchange_bytes / 2 == pytest.approx(32.2e6, rel=0.01)
    assert (costs.sent(1), costs.interval_s(2), costs.interval_s(200)) == (0, 50, 200)
    run_s = costs.seconds(2) - START_S
    assert costs.sent(2) == pytest.approx(costs.exchanged(2) * run_s / 50 + rounds.testing_bytes(run_s))
    lines = "\n".join(shown.member_lines(replace(LARGE, strategy="diloco"), Config()))
    assert all(fact in lines for fact in ("up to 500 MB of weights", "about 2.9 GB of RAM"))


@pytest.mark.usefixtures("laptop")
def test_the_command_that_advise_ends_in_creates_the_swarm_of_its_plan(home, tmp_path):
    file = write_story(tmp_path / "my notes.txt")
    advised = home.call(
        "advise", "text", "-v", "--data", file, "--set=size=1m", "--set", "batch_size=2", "--up", "8Mbit"
    ).out
    created = home.call(*shell_words(advised.rpartition("next: p2ptrain")[2]))
    assert created.code == 0, created.err
    brief = advised[advised.index("the plan:") :].partition("  exchanges")[0]  # `advise` goes on from there
    assert "  strategy" in brief
    assert brief in created.err
    manifest = home.folder.manifest()
    assert (manifest.task_config["batch_size"], manifest.tokens, manifest.shares_data) == (2, 0, False)
    assert manifest.steps >= text_plan.STEPS_MIN


@pytest.mark.usefixtures("laptop")
@pytest.mark.parametrize(
    ("words", "is_joint"),
    [((), False), (("--share-data",), True), (("--set", "data=same"), True), (("--tokens", "1M"), True)],
)
def test_a_friends_own_files_do_not_shorten_the_founders_run(home, tmp_path, words, is_joint):
    home.found("--data", write_story(tmp_path / "a.txt"), "--plan", "--yes", *words, task="text")
    manifest = home.folder.manifest()
    assert (bool(manifest.tokens), bool(manifest.steps)) == (is_joint, not is_joint)


def test_steps_and_tokens_replace_each_other(home, tmp_path, monkeypatch):
    monkeypatch.setattr("p2ptrain.planning.trial.TUNED_MAX_S", 0.0)
    monkeypatch.setattr(hardware, "this_computer", lambda _: replace(LAPTOP, is_here=True))
    small = "--data", write_story(tmp_path / "a.txt"), "--set", "batch_size=1", "--set", "context=8"
    home.found(*small, "--tokens", "1M", task="text")
    assert home.folder.manifest().plan.device.startswith("CPU, 1 thread")
    home.start_paused()
    for words, goal in (
        (("swarm", "set", "steps=70"), (70, 0)),
        (("swarm", "set", "tokens=2.5M"), (0, 2_500_000)),
        (("swarm", "set", "target_loss=1.0"), (0, 2_500_000)),
        (("start", "--steps", "0"), (0, 0)),
    ):
        assert home.call(*words).code == 0
        assert (home.folder.manifest().steps, home.folder.manifest().tokens) == goal
    assert "not both" in home.call("start", "--steps", "1", "--tokens", "1").err


def test_a_swarm_without_a_plan_takes_no_goal_in_tokens(home, tmp_path):
    home.found("--data", write_story(tmp_path / "a.txt"), task="text")
    assert "without a plan" in home.call("swarm", "set", "tokens=1M").err


@pytest.mark.parametrize("option", ["--compatible", "--set=reader=2"])
def test_no_swarm_is_made_for_older_members(home, tmp_path, option):
    refusal = home.call("swarm", "create", "--task=text", "--data", write_story(tmp_path / "a.txt"), option)
    assert refusal.code == 2
    assert "update the other members" in refusal.err


def test_joining_states_the_costs_and_sets_the_budget_unless_the_user_chose_one(homes):
    fresh, careful = (Home(homes(name).home) for name in ("fresh", "careful"))
    careful.config.write_text('[limits]\nbudget = "1GB"\n')
    lines = "\n".join(shown.member_lines(LARGE, Config()))
    assert all(fact in lines for fact in ("500 MB of weights", "9.1 GB", "2.5 billion tokens", "43 h"))
    budget = shown.budget_for(fresh, LARGE)
    assert "108 GB of weights a day" in shown.traffic(LARGE, Config(), budget)
    shown.set_budget(fresh, budget)
    assert load_config(fresh.config).limits.budget == Costs(LARGE).budget
    assert shown.budget_for(careful, LARGE) == 0
    assert "the plan needs 144GB" in shown.traffic(LARGE, load_config(careful.config), 0)


@pytest.mark.parametrize(
    ("words", "micro"),
    [
        (("--set", "size=15m"), 8),
        (("--set", "size=1m"), 0),
        (("--set", "size=1m", "--strategy-set", "split=true"), 4),
        (("--set", "size=15m", "--set", "tied=true"), 0),
    ],
)
def test_a_new_pipeline_splits_a_large_model(home, tmp_path, words, micro):
    task = "--task", "text", "--data", write_story(tmp_path / "a.txt")
    assert home.call("swarm", "create", *task, "--strategy", "pipeline", *words).code == 0
    assert trainer_setup(home.folder.manifest(), Config(), home.folder).split == micro


@pytest.mark.parametrize(
    ("data", "batch", "steps"), [("shared", 16, 8), ("shared", 8, 10), ("shared", 1, 16), ("own", 16, 16)]
)
def test_gossip_exchanges_after_fewer_steps_if_they_are_large(data, batch, steps):
    settings = LARGE.task_config | {"data": data, "batch_size": batch, "context": 128}
    manifest = replace(LARGE, strategy="gossip", task_config=settings)
    assert plan.with_exchanges(LARGE.plan, manifest, 2.5e6).exchange_steps == steps


@pytest.mark.parametrize(("lora", "steps"), [(8, 30), (0, 50)])
def test_a_plan_keeps_the_usual_interval_of_a_pretrained_model(lora, steps):
    settings = LARGE.task_config | {"data": "own", "schema": "blob:", "model": "some/model", "lora": lora}
    manifest = with_traits(replace(LARGE, strategy="gossip", task_config=settings))
    assert plan.with_exchanges(LARGE.plan, manifest, 2.5e6).exchange_steps == steps


@pytest.mark.parametrize("strategy", ["gossip", "diloco"])
def test_a_short_run_stays_within_the_traffic_stated_for_a_day(strategy):
    small = replace(LARGE.plan, parameters=10**6, step_s=0.01, exchange_s=1.0)
    costs = Costs(replace(LARGE, strategy=strategy, tokens=300_000, plan=small))
    assert costs.sent(2) <= costs.sent_per_day


@pytest.mark.parametrize("step_s", [0.01, 0.3])
def test_a_run_with_steps_for_each_member_stays_within_the_traffic_stated_for_a_day(step_s):
    small = replace(LARGE.plan, parameters=10**6, step_s=step_s, exchange_s=1.0)
    costs = Costs(replace(LARGE, strategy="gossip", tokens=0, steps=313, plan=small))
    assert costs.sent(2) <= costs.sent_per_day


def test_a_goal_is_taken_by_a_daemon_that_begins_to_restart_meanwhile(home, monkeypatch):
    home.found()
    home.start_paused()
    status, calls = changing_goal.daemon_status, count()
    monkeypatch.setattr(
        changing_goal, "daemon_status", lambda *args: None if next(calls) in (1, 2) else status(*args)
    )
    outcome = home.call("swarm", "set", "steps=70")
    assert outcome.code == 0, outcome.err
    assert home.folder.manifest().steps == 70
