"""Friends tune a model on their chats: the plan, real daemons that never meet, and what commands say."""

import re

import pytest
from msgspec.structs import replace

from lab.own_files import own_cache, write_story
from lab.tasks.language_models import CHATML, SPECIAL, facts, save_model, talks, write_records
from p2ptrain.coordination import chat_steps
from p2ptrain.daemon.training import late_meeting
from p2ptrain.data.tokens import examples
from p2ptrain.planning import server
from p2ptrain.planning.group import GroupCosts
from tests.cli.friends import said, solved_from

pytestmark = [pytest.mark.usefixtures(own_cache.__name__), pytest.mark.filterwarnings("ignore")]

SETTINGS = "rehearse", "memorise", "combine"
END_OF_TURN = SPECIAL.index("<|im_end|>")


@pytest.fixture
def tuning(tmp_path, monkeypatch):
    monkeypatch.setattr("p2ptrain.planning.trial.TUNED_MAX_S", 0.0)
    base = save_model(tmp_path / "base", template=CHATML, initializer_range=0.1, eos_token_id=END_OF_TURN)
    return "--plan", "--data", write_records(tmp_path / "a.jsonl", facts("a")), f"--set=model={base}"


def create(home, *words):
    return said(home, "swarm", "create", "--task=text", *words)


@pytest.mark.parametrize(
    ("options", "chosen"),
    [
        (("--set=lora=8",), SETTINGS),
        (("--set=lora=8", "--people=2"), SETTINGS),
        (("--set=lora=8", "--set=rehearse=false"), SETTINGS[1:]),
        (("--set=lora=8", "--set=combine=false"), SETTINGS[:2]),
        (("--set=lora=8", "--strategy=gossip"), SETTINGS[:2]),
        ((), SETTINGS[:2]),
        (("--set=lora=8", "--share-data", "--yes"), ()),
    ],
)
def test_the_plan_chooses_what_fits(home, tuning, options, chosen):
    printed = create(home, *tuning, *options)
    manifest = home.folder.manifest()
    assert tuple(name for name in SETTINGS if manifest.task_config.get(name)) == chosen
    assert ("at most 200 steps for 24 chats" in printed) == (manifest.summaries == "combined")
    if chosen == SETTINGS[:2]:
        assert manifest.steps == 200


def test_a_base_that_cannot_chat_has_no_chats_to_rehearse(home, tuning, tmp_path):
    create(home, *tuning[:-1], f"--set=model={save_model(tmp_path / 'plain', template=CHATML)}")
    assert not home.folder.manifest().task_config["rehearse"]


def test_plain_text_is_tuned_as_before(home, tuning, tmp_path):
    create(home, "--plan", tuning[-1], "--set=lora=8", "--data", write_story(tmp_path / "a.txt"))
    assert not home.folder.manifest().task_config.keys() & SETTINGS


@pytest.mark.parametrize(("passes", "strategy"), [(3, "gossip"), (10**9, "diloco")])
def test_a_large_file_takes_turns_only_if_an_evening_is_too_short(
    home, tuning, monkeypatch, passes, strategy
):
    monkeypatch.setattr(examples, "SMALL_ANSWER_TOKENS", 10)
    monkeypatch.setattr(chat_steps, "PASSES", passes)
    create(home, *tuning, "--set=lora=8", "--people=2")
    manifest = home.folder.manifest()
    assert (manifest.strategy, (manifest.summaries == "combined")) == (strategy, strategy == "gossip")


def test_a_friends_larger_file_lengthens_the_run_once(home, tuning, tmp_path, monkeypatch):
    monkeypatch.setattr(examples, "SMALL_ANSWER_TOKENS", 10)
    write_records(tmp_path / "a.jsonl", talks(200))
    create(home, *tuning, "--set=lora=8")
    folder = home.folder
    first = folder.manifest()
    assert not late_meeting.fit_to_largest(folder, first, {b"b" * 32: 180})
    assert late_meeting.fit_to_largest(folder, first, {b"b" * 32: 180, b"c" * 32: 2000})
    assert folder.manifest().steps == 1500
    assert not late_meeting.fit_to_largest(folder, first, {b"c" * 32: 4000})


def test_the_plan_counts_a_base_that_the_server_must_keep(home, tuning):
    create(home, *tuning, "--people=2")
    local = home.folder.manifest()
    on_hub = replace(local, task_config=local.task_config | {"revision": "0" * 40})
    weights = 0.8 * local.task_config["base_bytes"]
    assert GroupCosts(local).server_received > GroupCosts(on_hub).server_received + weights
    assert server.disk_bytes(local) > server.disk_bytes(on_hub) + weights


@pytest.mark.usefixtures("forked_trainers")
def test_a_friend_who_comes_after_the_end_gets_into_the_model(homes, tuning, tmp_path):
    founder, friend = homes("founder"), homes("friend")
    theirs = write_records(tmp_path / "b.jsonl", facts("b"))
    create(founder, *tuning, "--set=lora=8", "--set=lr=0.005", "--set=batch_size=12", "--set=rehearse=false")
    founder.start()
    assert solved_from(founder, 1).node.step < 200
    shown = said(founder, "status")
    assert "your chats: loss" in shown
    assert "100 % of the answers in 24 chats are right word for word" in shown
    assert re.search(r"before it had trained on them, \d+ % were right in \d held-out", shown)
    assert founder.call("evaluate", "--data", theirs, "--json").json["answers"] < 0.5

    assert "keep your adapter" in said(friend, "join", founder.invite(), "--yes", "--data", theirs)
    friend.start()
    for home in (friend, founder):
        solved_from(home, 2)
    assert founder.call("evaluate", "--data", theirs, "--json").json["answers"] > 0.5
    shown = said(founder, "evaluate")
    assert re.search(r"of the answers right word for word.*token accuracy.*24 trained examples", shown)
    assert re.search(r"asked  Who is \w+.\n(  file .*\n)?  model  .*\n  base ", shown)
    assert "general answers: the model differs at" in shown

    for home, name in ((founder, "ours"), (friend, "theirs")):
        said(home, "stop")
        said(home, "export", "--as=peft", "-o", tmp_path / name)
    assert (
        len({(tmp_path / one / "adapter_model.safetensors").read_bytes() for one in ("ours", "theirs")}) == 1
    )
    card = (tmp_path / "ours" / "README.md").read_text()
    assert all(one in card for one in ("answers right word for word", "token accuracy", "trained chats"))
    said(friend, "replay", friend.folder.journal)

    said(founder, "swarm", "next", "--data", theirs, "--yes")
    founder.start()
    founder.until(lambda status: status.progress.stage == 2, "no next stage", 240)
    assert solved_from(founder, 1).scorecard.answers == 1
