"""Exports of a GPT from scratch, and a text with combining marks."""

from random import Random

import pytest

from p2ptrain.tasks import text


def exported(cfg, folder, form="transformers", net=None):
    folder.mkdir()
    text.export(net or text.model(cfg), cfg, form, folder)
    return folder


@pytest.fixture
def hindi(tmp_path):
    rng, syllables = Random(0), [one + mark for one in "कगजतद\u095c" for mark in ["", *"ािीुेो"]]
    words = ["".join(rng.choices(syllables, k=3)) for _ in range(100)]
    (file := tmp_path / "a.txt").write_text(" ".join(rng.choices(words, k=3000)), "utf-8")
    return file
