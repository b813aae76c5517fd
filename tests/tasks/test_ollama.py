"""Ollama itself imports and runs an export, where it is installed."""

# ruff: noqa: F811 - the fixture `hindi` is imported

import json
import os
import re
import shutil
import subprocess
from urllib.request import ProxyHandler, build_opener

import pytest
import torch

from p2ptrain.protocol.effects import Train
from p2ptrain.tasks import text
from p2ptrain.tasks._data import vocabulary
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.process.messages import Setup
from tests.daemon.helpers import free_port, until
from tests.own_files import own_cache, write_story  # noqa: F401
from tests.tasks.language_models import configured, save_model, talk, write_records
from tests.tasks.test_own_model import exported, hindi  # noqa: F401
from tests.trainer.helpers import InspectedEngine

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other

NEEDS = r"needs Ollama (\d+)\.(\d+)"


class Ollama:
    def __init__(self, home):
        self._address = f"127.0.0.1:{free_port()}"
        own = {"HOME": str(home), "OLLAMA_HOST": self._address, "OLLAMA_NO_CLOUD": "1"}
        self.environment = {"PATH": os.environ["PATH"]} | own

    def call(self, route, **fields):
        body = json.dumps(fields).encode() if fields else None
        with build_opener(ProxyHandler({})).open(f"http://{self._address}/api/{route}", body, 120) as reply:
            return json.load(reply)

    def version(self):
        try:
            return tuple(map(int, self.call("version")["version"].split(".")[:2]))
        except OSError:
            return None

    def create(self, folder):
        command = "ollama", "create", "ours", "-f", "Modelfile"
        subprocess.run(command, cwd=folder, env=self.environment, check=True, capture_output=True)

    def ask(self, route, tokens, **fields):
        options = {"temperature": 0, "repeat_penalty": 1, "num_predict": tokens, "num_thread": 1}
        return self.call(route, model="ours", stream=False, keep_alive=0, options=options, **fields)


@pytest.fixture
def ollama(tmp_path):
    if not shutil.which("ollama"):
        pytest.skip("Ollama is not installed")
    one = Ollama(tmp_path)
    with subprocess.Popen(["ollama", "serve"], env=one.environment, stderr=subprocess.DEVNULL) as server:
        try:
            until(one.version, "Ollama does not start")
            yield one
        finally:
            server.terminate()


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


@pytest.mark.parametrize("model", ["ours", "first edition", "qwen3"])
def test_ollama_reads_hindi_as_training_did_unless_the_export_names_a_newer_one(
    ollama, hindi, tmp_path, model
):
    settings = {"edition": 1, "reader": 2} if model == "first edition" else {}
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
    for name, settings in {"ours": {}, "first": {"edition": 1, "reader": 2}}.items():
        (out := tmp_path / name).mkdir()
        cfg = configured(story, **settings)
        said = text.export(text.model(cfg), cfg, "gguf", out), (out / "Modelfile").read_text("utf-8")
        assert [bool(re.search(NEEDS, one)) for one in said] == [name == "ours"] * 2
