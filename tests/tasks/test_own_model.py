"""A group's own model: its tokeniser, its score, and its use as a base."""

import json
import math
import shutil
import unicodedata

import pytest
import torch

from lab.daemon.helpers import p2ptrain
from lab.own_files import own_cache, records, story, write_story, write_table  # noqa: F401
from lab.tasks import llama_cpp
from lab.tasks.language_models import configured, disturbed, save_model, talks, write_records
from p2ptrain.data import vocabulary
from p2ptrain.models import scoring
from p2ptrain.models import start as models_start
from p2ptrain.tasks import text
from p2ptrain.trainer.libraries import require
from tests.tasks.own_models import exported

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other


def test_marks_stay_with_their_letters_and_the_export_normalises(hindi, tmp_path):
    cfg, typed = configured(hindi), hindi.read_text("utf-8")
    tokenizer = require("transformers").AutoTokenizer.from_pretrained(exported(cfg, tmp_path / "out"))
    trained = vocabulary.text_encoder(cfg).encode("", unicodedata.normalize("NFC", typed))
    assert tokenizer.encode(typed) == trained
    assert len(trained) < 1.1 * 3000
    assert len(tokenizer) % 64 == 0 < len(tokenizer) < 2048


@pytest.mark.skipif(not shutil.which("llama-tokenize"), reason="llama.cpp is not installed")
def test_llama_cpp_gives_the_same_tokens_in_every_script(hindi, tmp_path):
    others = "\nภาษาไทยที่นี่ தமிழ் মাটি، مَرْحَبًا می\u200cخواهم שָׁלוֹם 日本語。 한국어 Việt ọ̀rọ̀ IT'S १२३ 45 ❤️\r\n \n"
    content = unicodedata.normalize("NFC", hindi.read_text("utf-8") + 20 * others)
    hindi.write_bytes(content.encode())
    cfg = configured(hindi)
    ours = vocabulary.text_encoder(cfg).encode("", content)
    assert llama_cpp.tokens(exported(cfg, tmp_path / "out", "gguf"), hindi) == ours


def test_every_token_is_scored_once_with_the_context_that_the_harness_gives(tmp_path, monkeypatch):
    monkeypatch.setattr(scoring, "PIECE_BYTES", 150)
    cfg = configured(write_story(tmp_path / "a.txt"), context=16)
    net, texts, nats = disturbed(cfg), [*records(5), story(40), "cafe\u0301"], 0.0
    for one in texts:
        tokens = torch.tensor([0, *vocabulary.text_encoder(cfg).tokenizer.encode(one).ids])
        for start in range(1, len(tokens), 16):
            stop = min(start + 16, len(tokens))
            logits = net(tokens[None, max(0, stop - 17) : stop - 1])[0, start - stop :]
            nats += torch.nn.functional.cross_entropy(logits, tokens[start:stop], reduction="sum").item()
    bits = pytest.approx(nats / math.log(2) / len("".join(texts).encode()), rel=1e-4)
    file = write_records(tmp_path / "b.jsonl", [{"text": one} for one in texts])
    assert scoring.score(scoring.of_task(net, cfg), file, cfg.record_reader).bits_per_byte == bits
    words = "evaluate", "--model", exported(cfg, tmp_path / "out", net=net), "--data", file
    assert p2ptrain(*words, "--json").json["bits_per_byte"] == bits
    assert "at most 16 tokens" in p2ptrain(*words, "--context=17").err


@pytest.mark.parametrize("family", ["gpt2", "llama2"])
def test_a_token_has_the_bytes_of_its_text(tmp_path, family):
    cfg = configured(write_story(tmp_path / "a.txt"), model=save_model(tmp_path / "m", family))
    content = story() + " 日本語" * 99
    tokens = vocabulary.text_encoder(cfg).encode("", content + "\0")
    mean = scoring.token_bytes(cfg, [torch.tensor([[0, *tokens]])])
    assert mean * len(tokens) == pytest.approx(len(content.encode()), abs=1.01)


def test_all_rows_of_a_table_are_evaluated(tmp_path):
    words = "evaluate", "--task=table", "--set=target=churned", "--data", write_table(tmp_path / "a.csv")
    assert p2ptrain(*words, "--json").json["examples"] == 200
    assert p2ptrain(*words, "--split=test", "--json").json["examples"] < 30


def test_an_export_of_ours_gets_a_fitting_rate_a_longer_context_and_a_plan(tmp_path):
    file = write_story(tmp_path / "a.txt")
    own = str(exported(configured(file, context=32), tmp_path / "own"))
    cfg = configured(file, model=own, context=64)
    assert cfg.lr >= 1e-3
    config = json.loads((exported(cfg, tmp_path / "longer") / "config.json").read_text())
    assert config["max_position_embeddings"] == 64
    advised = p2ptrain("advise", "text", "--data", file, f"--set=model={own}", "--gpu=RTX 3060", "--json")
    assert advised.json["plan"]["context"] == 32


def test_a_base_model_that_is_tuned_on_chats_stops_at_the_end_of_its_turn(tmp_path):
    template = "{% for m in messages %}{{ m.role + ' ' + m.content }}<s>\n{% endfor %}"
    file = write_records(tmp_path / "a.jsonl", talks())
    cfg = configured(file, model=save_model(tmp_path / "m", template=template), lora=2)
    generation = json.loads((exported(cfg, tmp_path / "out") / "generation_config.json").read_text())
    assert vocabulary.text_encoder(cfg).tokenizer.token_to_id("<s>") in generation["eos_token_id"]
    assert 'stop "<s>"' in (exported(cfg, tmp_path / "gguf", "gguf") / "Modelfile").read_text()
    assert scoring.score(scoring.of_task(text.model(cfg), cfg), file, cfg.record_reader).examples == 40


def test_a_stage_begins_with_the_weights_and_the_tokeniser_before(hindi, tmp_path):
    first = configured(hindi, context=16)
    net, tokens = disturbed(first), torch.arange(16)[None]
    later = configured(
        write_story(tmp_path / "b.txt"), start=models_start.save(net, first.schema), context=32
    )
    assert later.schema == first.schema
    torch.testing.assert_close(text.model(later)(tokens), net(tokens), atol=0.02, rtol=0)
