"""Compares a GGUF export in llama.cpp with the model that it came from. llama.cpp must be on PATH."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import torch
from torch.nn.functional import cross_entropy

from p2ptrain.data.tokens.encoder import TextEncoder


def _run(program: str, folder: Path, file: Path, *options: object) -> tuple[str, str]:
    words = [program, "-m", folder / "model.gguf", "-f", file, "--no-escape", *options]
    done = subprocess.run(list(map(str, words)), capture_output=True, errors="replace", check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout, done.stderr


def tokens(folder: Path, file: Path) -> list[int]:
    return list(json.loads(_run("llama-tokenize", folder, file, "--ids")[0]))


def perplexity(folder: Path, file: Path, context: int, chunks: int) -> float:
    adapter = ["--lora", folder / "adapter.gguf"] if (folder / "adapter.gguf").exists() else []
    sizes = "-c", context, "-b", context, "--chunks", chunks, "-t", 1
    for _ in range(20):  # on a busy machine, it may exit before its logging thread has printed
        printed = "".join(
            _run("llama-perplexity", folder, file, *sizes, *adapter, "--no-warmup", "-fit", "off")
        )
        if found := re.search(rf"\[{chunks}\]([\d.]+)", printed):
            return float(found[1])
    raise AssertionError(printed[-2000:])


@torch.no_grad()
def our_perplexity(net: Any, encoder: TextEncoder, file: Path, context: int, chunks: int) -> float:
    """llama.cpp scores the second half of each chunk, whose first token it replaces by BOS."""
    rows = torch.tensor(encoder.encode("", file.read_text("utf-8"))[: context * chunks]).view(chunks, -1)
    rows[:, : len(encoder.begin)] = torch.tensor(encoder.begin)
    scores = net.eval()(rows)
    scores = getattr(scores, "logits", scores)[:, context // 2 : -1]
    return float(cross_entropy(scores.flatten(0, 1), rows[:, context // 2 + 1 :].flatten()).exp())
