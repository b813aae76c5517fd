"""Fine-tunes with LoRA in p2ptrain and in TRL, and runs p2ptrain's result in llama.cpp.

    python -m benchmarks.training.fine_tuning tinyshakespeare.txt

Each conversation is a speech and the next one. Both trainers get the same files, rate, batch and steps, and
shuffle by themselves. The result is printed as JSON.
"""

import json
import tempfile
import time
from math import inf
from pathlib import Path
from typing import Any

import click
import torch

from benchmarks.store import store
from lab.tasks import llama_cpp
from p2ptrain.data import vocabulary
from p2ptrain.models import packing
from p2ptrain.tasks import text
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.solo import SoloRun

TESTED, BATCH = 48, 4


def conversations(play: str, steps: int) -> dict[str, list[Any]]:
    speeches = play.split("\n\n")
    pairs = [one for one in zip(speeches[::2], speeches[1::2], strict=False) if len("".join(one)) < 300]
    rows = [
        {"messages": [{"role": "user", "content": a}, {"role": "assistant", "content": b}]} for a, b in pairs
    ]
    rows = [rows[at] for at in torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return {"test": rows[:TESTED], "validation": rows[-2:], "train": rows[TESTED : TESTED + steps * BATCH]}


@torch.no_grad()
def held_out_loss(net: Any, cfg: text.Config) -> float:
    """Return transformers' own loss per answer token."""
    batches = [packing.collate([one]) for one in text.data(cfg, "test")]
    total = sum(net.eval()(one["input_ids"], labels=one["labels"]).loss * one["weight"] for one in batches)
    return round(float(total / sum(one["weight"] for one in batches)), 4)


def with_trl(cfg: text.Config, model: str, rows: list[Any], steps: int, folder: str) -> tuple[Any, float]:
    trl, peft = require("trl"), require("peft")
    same = {"learning_rate": cfg.lr, "warmup_steps": cfg.warmup, "per_device_train_batch_size": BATCH}
    plain = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "save_strategy": "no"}
    args = trl.SFTConfig(
        folder, max_steps=steps, assistant_only_loss=True, logging_strategy="no", **same, **plain
    )
    lora = peft.LoraConfig(
        r=cfg.lora, lora_alpha=2 * cfg.lora, target_modules="all-linear", task_type="CAUSAL_LM"
    )
    data = require("datasets").Dataset.from_list(rows)
    trainer, began = trl.SFTTrainer(model, args, train_dataset=data, peft_config=lora), time.process_time()
    trainer.train()
    return trainer.model, time.process_time() - began


def in_llama_cpp(net: Any, cfg: text.Config, file: Path) -> dict[str, Any]:
    encoder = vocabulary.text_encoder(cfg)
    found: dict[str, Any] = {"ours": round(llama_cpp.our_perplexity(net, encoder, file, 256, 2), 4)}
    for form in ("gguf-adapter", "gguf"):
        (out := file.with_name(form)).mkdir()
        text.export(net, cfg, form, out)
        found[form] = llama_cpp.perplexity(out, file, 256, 2)
    return found | {"same_tokens": llama_cpp.tokens(out, file) == encoder.encode("", file.read_text("utf-8"))}


@click.command()
@click.argument("play", type=click.Path(exists=True, path_type=Path))
@click.option("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
@click.option("--steps", default=40)
def main(play: Path, model: str, steps: int) -> None:
    torch.set_num_threads(1)
    splits = conversations(play.read_text("utf-8"), steps)
    with tempfile.TemporaryDirectory() as data, tempfile.TemporaryDirectory() as scratch:
        for name, rows in splits.items():
            Path(data, f"{name}.json").write_text(json.dumps(rows))
        folders.set_user_data(data)
        cfg = text.task.configure(settings := text.task.completed({"model": model, "lora": 8}))
        run = SoloRun(
            Setup(task="text", task_config=settings, steps=steps, device="cpu", threads=1, own_data=data)
        )
        net = run.parts.trainer.net
        found: dict[str, Any] = {"untrained": held_out_loss(net, cfg)}
        began = time.process_time()
        list(run.train(inf, lambda: False))
        found["p2ptrain"] = {"cpu_s": round(time.process_time() - began), "loss": held_out_loss(net, cfg)}
        (sample := Path(scratch, "sample.txt")).write_text(
            play.read_text("utf-8")[-50_000:] + "12345 é 日本", "utf-8"
        )
        found["perplexity"] = in_llama_cpp(net, cfg, sample)
        net, seconds = with_trl(cfg, model, splits["train"], steps, scratch)
        found["trl"] = {"cpu_s": round(seconds), "loss": held_out_loss(net, cfg)}
    store(found)


if __name__ == "__main__":
    main()
