"""What a home holds, asked by its commands. It runs under every release, and under today's code."""

import hashlib
import json
import re
import sys
from contextlib import contextmanager, redirect_stdout
from importlib import import_module
from io import StringIO
from pathlib import Path

import torch
from safetensors.torch import load_file
from tokenizers import Tokenizer

from p2ptrain.cli.main import main

MARK = re.compile(r"q(\d{4})z")

PASSES = 40
"""A training window starts at a random place. So many passes over the windows show every sentence."""


def command(home, *words):
    """Run a command in this process, and return its output. It must succeed."""
    before, sys.argv = sys.argv, ["p2ptrain", "--home", str(home), *map(str, words)]
    try:
        with redirect_stdout(StringIO()) as out:
            main()
    except SystemExit as end:
        if end.code:
            raise RuntimeError(f"{words} failed: {out.getvalue()}") from None
    finally:
        sys.argv = before
    return out.getvalue()


def answer(home, *words):
    return json.loads(command(home, *words, "--json=-"))


def digest(*tensors):
    found = hashlib.sha256()
    for one in map(torch.as_tensor, tensors):
        found.update(f"{one.dtype}{tuple(one.shape)}".encode() + one.contiguous().numpy().tobytes())
    return found.hexdigest()[:12]


def weights(home, *words):
    """Return the digest of each tensor that `export` writes."""
    return {name: digest(tensor) for name, tensor in exported(home, *words).items()}


def exported(home, *words):
    file = Path(home).with_suffix(".safetensors")
    command(home, "export", "-o", file, *words)
    found = {name: tensor.clone() for name, tensor in load_file(file).items()}
    for written in (file, file.with_suffix(".json")):
        written.unlink(missing_ok=True)
    return found


@contextmanager
def _settings_given_to(task):
    given, model = [], task.model
    object.__setattr__(task, "model", lambda cfg: given.append(cfg) or model(cfg))
    try:
        yield given
    finally:
        object.__setattr__(task, "model", model)


def examples(home, task_name):
    """Run `evaluate`, and return its scores with the examples that the task then has in each split.

    An example is named by the digest of its tensors. For a text, `marks` names the sentences in them.
    """
    module = import_module(f"p2ptrain.tasks.{task_name}")
    task = (import_module(f"{module.__name__}.task") if hasattr(module, "__path__") else module).task
    with _settings_given_to(task) as given:
        scores = answer(home, "evaluate")
    cfg, found = given[-1], {"loss": scores["loss"], "caveats": list(scores.get("caveats", ()))}
    if task_name == "table":
        found["columns"] = _file_of(home, cfg.schema).read_text("utf-8")
    for split in ("validation", "test", "train"):
        if split == "train" and cfg.data == "shared":  # these are streamed from files that the manifest names
            continue
        data = task.data(cfg, split)
        is_random = (task_name, split) == ("text", "train")
        torch.manual_seed(0)
        rows = [_parts(data[at]) for _ in range(PASSES if is_random else 1) for at in range(len(data))]
        if not is_random:
            found[split] = sorted(digest(*row) for row in rows)
        if task_name == "text":
            tokenizer = Tokenizer.from_file(str(_file_of(home, cfg.schema)))
            texts = tokenizer.decode_batch([row[0].tolist() for row in rows])
            found.setdefault("marks", {})[split] = sorted(
                {int(at) for one in texts for at in MARK.findall(one)}
            )
    return found


def _parts(example):
    if isinstance(example, dict):
        return example["input_ids"], example["labels"]
    return [example] if isinstance(example, torch.Tensor) else list(example)


def _file_of(home, reference):
    return next(Path(home).glob(f"swarms/*/files/{reference.split(':')[1]}"))
