"""What a plan recommends beside itself, and a swarm that follows such advice."""

import pytest

from p2ptrain.planning import _bases
from tests.cli.test_stages import finishes
from tests.own_files import own_cache, records, write_parquet, write_story  # noqa: F401
from tests.stand_in_hub import running_hub  # noqa: F401
from tests.systems import shell_words
from tests.tasks.language_models import save_model
from tests.tasks.test_continuing import georgian
from tests.tasks.test_hub_data import small_shards  # noqa: F401

pytestmark = pytest.mark.filterwarnings("ignore")


def test_a_text_that_cannot_fill_the_hours_gets_a_base_with_its_licence(home, tmp_path):
    words = "advise", "text", "--data", write_story(tmp_path / "a.txt"), "--share-data", "--people=12"
    printed = home.call(*words).out
    assert all(one in printed for one in ("Qwen/Qwen3-1.7B-Base", "Apache-2.0", "lora=64", "of 672 h"))
    assert home.call(*words, "--set=size=1m", "--json").json["base"] is None


@pytest.mark.usefixtures("forked_trainers")
def test_the_recommended_command_trains_and_each_source_gets_a_score(home, tmp_path, hub, monkeypatch):
    monkeypatch.setattr(_bases, "BASES", [_bases.BASES[0]._replace(name=save_model(tmp_path / "base"))])
    write_parquet(tmp_path / "web" / "sample" / "100BT" / "0.parquet", records(2000), 20)
    hub.add("HuggingFaceFW/fineweb-edu", tmp_path / "web")
    (file := tmp_path / "our text.txt").write_text(georgian(), "utf-8")
    advice = home.call("advise", "text", "--data", file, "--share-data", "--people=2", "--json").json
    words = shell_words(advice["base"]["next"])[3:]
    created = home.call("swarm", "create", *words, "--set=context=32", "--set=lr=0.01", "--yes")
    assert "90 % text 1, 10 % HuggingFaceFW/fineweb-edu" in created.err
    assert "new tokens" in created.err
    assert home.folder.manifest().divides_data

    home.start()
    assert home.call("start", "-d", *words, "--set=context=32", "--set=lr=0.01").code == 0
    finishes(home)
    scores = home.call("evaluate", "--json").json
    own, general = scores["sources"]
    assert general["source"] == "HuggingFaceFW/fineweb-edu"
    assert own["bits_per_byte"] < scores["bits_per_byte"] < general["bits_per_byte"]


def test_a_crowd_is_told_how_many_are_useful(home):
    def advised(*words):
        return home.call("advise", "text", *words, "--json").json

    evenings, shifts = advised("--people=500"), advised("--people=500", "--apart=24")
    assert 12 < evenings["crowd"]["useful"] <= evenings["plan"]["people"] == 64
    assert (shifts["crowd"]["online"], shifts["plan"]["people"]) == (84, 384)
    assert advised("--people=12")["crowd"] is None
    assert "the others" in home.call("advise", "text", "--people=10000").out


def test_a_command_for_one_source_says_which_it_takes(home):
    assert "uses only b" in home.call("evaluate", "--data=a", "--data=b").err
