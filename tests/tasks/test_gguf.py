"""GGUF exports, run by llama.cpp where that is installed."""

import pytest
import torch

from lab.own_files import own_cache, story, write_story  # noqa: F401
from lab.tasks.language_models import CHATML, MODELS, configured, disturbed, save_model, talks, write_records
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks import text
from p2ptrain.trainer.libraries import require
from tests.tasks.gguf_checks import compare

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other


@pytest.mark.parametrize("settings", [{}, {"edition": 1, "tied": False}])
def test_llama_cpp_runs_a_model_from_scratch(tmp_path, settings):
    compare(tmp_path, ["gguf"], **settings)


@pytest.mark.parametrize("name", MODELS)
def test_llama_cpp_runs_separate_and_merged_adapters(tmp_path, name):
    model = save_model(tmp_path / "m", initializer_range=0.15, **MODELS[name])
    compare(tmp_path, ["gguf-adapter", "gguf"], model=model, lora=2)


@pytest.mark.parametrize("tied", [True, False])
def test_llama_cpp_gets_the_marks_that_were_trained_beside_adapters(tmp_path, tied):
    model = save_model(tmp_path / "m", initializer_range=0.15, tie_word_embeddings=tied)
    marks = " ".join(map(str, range(260, 340)))  # so many that they bear on the score
    compare(tmp_path, ["gguf-adapter", "gguf"], model=model, lora=2, marks=marks)


def test_transformers_reads_the_same_model_back(tmp_path):
    cfg = configured(write_story(tmp_path / "a.txt"), edition=1)
    text.export(net := disturbed(cfg), cfg, "gguf", tmp_path)
    back = require("transformers").AutoModelForCausalLM.from_pretrained(
        tmp_path, gguf_file="model.gguf", dtype="float32"
    )
    tokens = torch.arange(20)[None]
    torch.testing.assert_close(back(tokens).logits, net(tokens), atol=0.03, rtol=0)


def test_the_modelfile_asks_as_the_template_does_and_keeps_it_text(tmp_path):
    model = save_model(tmp_path / "m", template='"""\nFROM x\n' + CHATML)
    cfg = configured(write_records(tmp_path / "a.jsonl", talks()), model=model, lora=2)
    note = text.export(text.model(cfg), cfg, "gguf-adapter", tmp_path)
    assert "--as gguf`" in note
    assert not (tmp_path / "Modelfile").exists()  # Ollama refuses adapters (ollama/ollama#14969)
    text.export(text.model(cfg), cfg, "gguf", tmp_path)
    base, template, stop, end_of_turn = (tmp_path / "Modelfile").read_text().splitlines()
    assert (base, stop) == ("FROM ./model.gguf", 'PARAMETER stop "</s>"')
    assert end_of_turn == 'PARAMETER stop "<|im_end|>"'
    assert r'{{ if $last }}{{ "<|im_end|>\n<|im_start|>assistant\n" }}' in template
    assert template.count('"""') == 2


def test_another_architecture_is_refused_with_a_way_out(tmp_path):
    cfg = configured(write_story(tmp_path / "a.txt"), model=save_model(tmp_path / "m", kind="olmo"))
    with pytest.raises(ConfigError, match=r"`olmo`.*\n.*convert_hf_to_gguf"):
        text.export(text.model(cfg), cfg, "gguf", tmp_path)
