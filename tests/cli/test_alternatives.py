"""What a plan recommends beside itself, and a swarm that follows such advice."""

import weakref

import pytest

from lab.own_files import own_cache, records, write_parquet, write_story  # noqa: F401
from lab.stand_in_hub import running_hub  # noqa: F401
from lab.tasks.bases import TERMS, georgian, save_base, write_chats, write_georgian
from lab.tasks.language_models import save_model
from p2ptrain.models import pretrained
from p2ptrain.planning import bases
from p2ptrain.strategies.diloco import Config
from tests.cli.short_runs import finishes
from tests.systems import shell_words
from tests.tasks.hub_swarms import small_shards  # noqa: F401

pytestmark = pytest.mark.filterwarnings("ignore")


def test_a_text_that_cannot_fill_the_hours_gets_a_base_with_its_licence(home, tmp_path):
    words = "advise", "text", "-v", "--data", write_story(tmp_path / "a.txt"), "--share-data", "--people=12"
    printed = home.call(*words).out
    assert all(one in printed for one in ("Qwen/Qwen3-1.7B-Base", "Apache-2.0", "lora=64", "of 672 h"))
    assert printed.count("p2ptrain ") == 1
    assert "model=Qwen/Qwen3-1.7B-Base" in printed.rpartition("next:")[2]
    assert all(
        one in printed for one in ("3.4 GB for the base", "6.6 GB of RAM", "runs in Ollama", "are rough")
    )
    assert "one computer is enough" in printed
    assert "one computer is enough" not in home.call(*words[:4], "--people=12").out  # each brings a text
    assert home.call(*words, "--set=size=1m", "--json").json["base"] is None


@pytest.mark.usefixtures("forked_trainers")
def test_the_recommended_command_trains_and_each_source_gets_a_score(home, tmp_path, hub, monkeypatch):
    monkeypatch.setattr(bases, "BASES", [bases.BASES[0]._replace(name=save_model(tmp_path / "base"))])
    write_parquet(tmp_path / "web" / "sample" / "100BT" / "0.parquet", records(2000), 20)
    hub.add("HuggingFaceFW/fineweb-edu", tmp_path / "web")
    (file := tmp_path / "our text.txt").write_text(georgian(), "utf-8")
    advice = home.call("advise", "text", "--data", file, "--share-data", "--people=2", "--json").json
    words = shell_words(advice["base"]["next"])[3:]
    created = home.call("swarm", "create", *words, "--set=context=32", "--set=lr=0.01", "--yes")
    assert "90 % text 1, 10 % HuggingFaceFW/fineweb-edu" in created.err
    assert "new tokens" in created.err
    assert home.folder.manifest().traits.divides_data

    home.start()
    assert home.call("start", "-d", *words, "--set=context=32", "--set=lr=0.01").code == 0
    finishes(home)
    scores = home.call("evaluate", "--json").json
    own, general = scores["sources"]
    assert general["source"] == "HuggingFaceFW/fineweb-edu"
    assert own["bits_per_byte"] < scores["bits_per_byte"] < general["bits_per_byte"]


def test_advice_counts_with_the_tokeniser_of_the_base_and_loads_no_weights(home, tmp_path, monkeypatch):
    base = save_base(tmp_path / "base")
    monkeypatch.setattr(bases, "BASES", [bases.BASES[-1]._replace(name=base)])
    file = write_georgian(tmp_path / "a.txt")
    file.write_text(file.read_text("utf-8").replace("1987", "किताब"), "utf-8")  # only the base splits this
    words = "text", "--data", file, "--people=2"
    with monkeypatch.context() as patch:
        patch.delattr(pretrained, "read_base")
        advice = home.call("advise", *words, "--json").json
        printed = home.call("advise", *words, "-v").out
        named = home.call("advise", *words, f"--set=model={base}", "--set=lora=64", "--json").json["plan"]
    assert home.call(*shell_words(printed.rpartition("next: ")[2].strip())[1:], "--set=context=32").code == 0
    made = home.folder.manifest()
    assert advice["base"]["plan"]["token_bytes"] == made.plan.token_bytes != advice["plan"]["token_bytes"]
    assert (named["parameters"], named["base_bytes"]) == (
        made.plan.parameters,
        made.task_config["base_bytes"],
    )


@pytest.mark.parametrize(("rate", "momentum"), [(0.0002, 0.66), (0.00038, 0.66), (0.001, 0.57), (0.01, 0.0)])
def test_a_high_learning_rate_lowers_the_outer_momentum(home, tmp_path, rate, momentum):
    model = f"--set=model={save_base(tmp_path / 'base')}", "--set=lora=64", f"--set=lr={rate}"
    made = home.call(
        "swarm",
        "create",
        "--task=text",
        "--data",
        write_story(tmp_path / "a.txt"),
        *model,
        "--strategy=diloco",
    )
    settings = home.folder.manifest().strategy_config
    assert Config(**settings).outer(12, 1, 1000)[1] == pytest.approx(momentum, abs=0.005)
    assert ("outer momentum" in made.err) == bool(settings) == (momentum < 0.66)


@pytest.mark.usefixtures("forked_trainers")
def test_a_chat_stage_holds_one_base_and_its_export_has_the_licence(home, tmp_path, monkeypatch):
    model = (
        f"--set=model={save_base(tmp_path / 'base')}",
        "--set=lora=64",
        "--set=lr=0.01",
        "--set=context=16",
    )
    data = "--data", write_georgian(tmp_path / "a.txt"), "--share-data", "--yes"
    assert home.call("swarm", "create", "--task=text", *data, *model, "--people=2", "--tokens=100").code == 0
    home.start()
    finishes(home)
    home.call("stop")

    read_base, loaded = pretrained.read_base, []

    def read_alone(*given, **options):
        assert not any(one() for one in loaded)
        net, report = read_base(*given, **options)
        loaded.append(weakref.ref(net))
        return net, report

    with monkeypatch.context() as patch:
        patch.setattr(pretrained, "read_base", read_alone)
        assert home.call("swarm", "next", "--data", write_chats(tmp_path / "b.jsonl"), "--yes").code == 0
    stage = home.folder.manifest()
    assert (len(loaded), stage.task_config["lr"], stage.strategy_config) == (2, 0.00038, {})
    assert stage.task_config["marks"]

    assert home.call("export", "--as=transformers", "-o", tmp_path / "out").code == 0
    assert (tmp_path / "out" / "LICENSE").read_text() == TERMS
    assert 'license_name: "study-only"\nlicense_link: "LICENSE"' in (
        tmp_path / "out" / "README.md"
    ).read_text("utf-8")


def test_a_crowd_is_told_how_many_are_useful(home):
    def advised(*words):
        return home.call("advise", "text", *words, "--json").json

    evenings, shifts = advised("--people=500"), advised("--people=500", "--apart=24")
    assert 12 < evenings["crowd"]["useful"] <= evenings["plan"]["people"] == 64
    assert (shifts["crowd"]["online"], shifts["plan"]["people"]) == (84, 384)
    assert advised("--people=12")["crowd"] is None
    assert "the others" in home.call("advise", "text", "--people=10000", "-v").out


def test_a_command_for_one_source_says_which_it_takes(home):
    assert "uses only b" in home.call("evaluate", "--data=a", "--data=b").err
