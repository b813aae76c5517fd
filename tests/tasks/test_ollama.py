"""Ollama itself imports and runs an export, where it is installed."""

import re
import shutil

import pytest
import torch

from lab.own_files import own_cache, write_story  # noqa: F401
from lab.tasks import bases
from lab.tasks.language_models import configured, save_model, talk, write_records
from lab.tasks.ollama import serving
from lab.trainer.helpers import InspectedEngine
from p2ptrain.data import vocabulary
from p2ptrain.protocol.effects import Train
from p2ptrain.tasks import text
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.process.messages import Setup
from tests.tasks.own_models import exported

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other

NEEDS = r"needs Ollama (\d+)\.(\d+)"


@pytest.fixture
def ollama(tmp_path):
    if not shutil.which("ollama"):
        pytest.skip("Ollama is not installed")
    with serving(tmp_path) as one:
        yield one


def test_ollama_gives_the_answers_of_a_trained_chat_model_and_stops(ollama, tmp_path):
    answers = {"Who are you?": "the cat", "Where do you live?": "in the old barn"}
    talks = [{"messages": talk(f"{at} {asked}", answers[asked])} for at in range(150) for asked in answers]
    folders.set_user_data(str(chats := write_records(tmp_path / "chats.jsonl", talks)))
    settings = {"size": "140k", "context": 32, "form": "conversation"}
    engine = InspectedEngine(Setup(task="text", task_config=settings, steps=200, costs=False))
    engine.perform(Train(200))
    with torch.no_grad():
        ollama.create(exported(configured(chats, **settings), tmp_path / "out", "gguf", engine.trainer.net))
    for asked, answer in answers.items():
        reply = ollama.ask("chat", 20, messages=talk(f"7 {asked}"))
        assert (reply["message"]["content"].strip(), reply["done_reason"]) == (answer, "stop")


@pytest.mark.parametrize("family", bases.FAMILIES)
def test_ollama_ends_the_answers_of_a_continued_base_and_shows_its_licence(ollama, tmp_path, family):
    cfg, net = bases.chat_model(tmp_path, family)
    ollama.create(exported(cfg, tmp_path / "out", "gguf", net))
    options = {"num_predict": 40, "num_thread": 1}
    replies = [
        ollama.call(
            "chat", model="ours", stream=False, options=options | {"seed": seed}, messages=talk(asked)
        )
        for seed, asked in enumerate(bases.UNSEEN)
    ]
    assert sum(one["done_reason"] == "stop" for one in replies) >= 18
    assert ollama.ask("chat", 20, messages=talk(bases.UNSEEN[0]))["message"]["content"] == bases.ANSWER
    cue = vocabulary.for_transformers(cfg).apply_chat_template(
        talk(bases.UNSEEN[0]), add_generation_prompt=True
    )
    assert replies[0]["prompt_eval_count"] == len(cue["input_ids"])
    shown = ollama.call("show", model="ours")
    assert "SYSTEM is a word of these terms" in shown["license"]
    assert not shown.get("system")


@pytest.mark.parametrize("model", ["ours", "first edition", "qwen3"])
def test_ollama_reads_hindi_as_training_did_unless_the_export_names_a_newer_one(
    ollama, hindi, tmp_path, model
):
    settings = {"edition": 1} if model == "first edition" else {}
    if model == "qwen3":
        settings = {"model": save_model(tmp_path / "m", "qwen", kind="qwen3", head_dim=64)}
    cfg, prompt = configured(hindi, **settings), " ".join(hindi.read_text("utf-8").split()[:8])
    ollama.create(out := exported(cfg, tmp_path / "out", "gguf"))
    named = re.search(NEEDS, (out / "Modelfile").read_text("utf-8"))
    is_too_old = bool(named) and ollama.version() < tuple(map(int, named.groups()))
    found = ollama.ask("generate", 1, prompt=prompt)["prompt_eval_count"]
    assert (found != len(vocabulary.text_encoder(cfg).encode("", prompt))) == is_too_old


def test_the_export_names_the_version_that_its_words_need(tmp_path):
    story = write_story(tmp_path / "a.txt")
    for name, settings in {"ours": {}, "base": {"model": save_model(tmp_path / "m")}}.items():
        (out := tmp_path / name).mkdir()
        cfg = configured(story, **settings)
        said = text.export(text.model(cfg), cfg, "gguf", out), (out / "Modelfile").read_text("utf-8")
        assert [bool(re.search(NEEDS, one)) for one in said] == [name == "ours"] * 2
