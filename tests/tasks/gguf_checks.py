"""Compares a GGUF export with the model that it was made from."""

import shutil

import pytest

from lab.own_files import story
from lab.tasks import llama_cpp
from lab.tasks.language_models import configured, disturbed
from p2ptrain.data import vocabulary
from p2ptrain.tasks import text


def compare(tmp_path, forms, content="", **settings):
    if not shutil.which("llama-perplexity"):
        pytest.skip("llama.cpp is not installed")
    (file := tmp_path / "a.txt").write_text(
        "It's 12345,  日本語 🙂\n\n\tx (y)\n" + content + story(), "utf-8"
    )
    cfg = configured(file, **settings)
    net, encoder = disturbed(cfg), vocabulary.text_encoder(cfg)
    ours = llama_cpp.our_perplexity(net, encoder, file, 64, 2)
    for form in forms:
        (out := tmp_path / form).mkdir()
        text.export(net, cfg, form, out)
        assert llama_cpp.perplexity(out, file, 64, 2) == pytest.approx(ours, rel=0.003), form
    assert llama_cpp.tokens(out, file) == encoder.encode("", file.read_text("utf-8"))
    return cfg
