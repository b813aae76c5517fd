"""Compares LoRA in p2ptrain with transformers' `Trainer` and peft, side by side on one thread each.

    python -m benchmarks.training.lora my.txt

Both train the same adapters on the same number of tokens. The result is printed as JSON.
"""

import multiprocessing
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from math import inf
from statistics import median
from typing import Any

import click
import torch
from msgspec.structs import replace

from benchmarks.store import store
from p2ptrain.tasks import text
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.solo import SoloRun
from p2ptrain.trainer.training.memory import peak_bytes


def ours(setup: Setup, model: str) -> list[float]:
    """Return the clock after each step."""
    return [time.perf_counter() for _ in SoloRun(setup).train(inf, lambda: False)]


def theirs(setup: Setup, model: str) -> list[float]:
    transformers, peft, cfg = require("transformers"), require("peft"), text.task.configure(setup.task_config)
    lora = peft.LoraConfig(r=cfg.lora, target_modules="all-linear", task_type="CAUSAL_LM")
    net = transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    data, times = text.data(cfg, "train"), []
    rows = [
        dict.fromkeys(("input_ids", "labels"), data[at][:-1]) for at in range(setup.steps * cfg.batch_size)
    ]

    class Clock(transformers.TrainerCallback):  # type: ignore[name-defined]
        def on_step_end(self, *_: Any, **__: Any) -> None:
            times.append(time.perf_counter())

    with tempfile.TemporaryDirectory() as folder:
        quiet = {"save_strategy": "no", "disable_tqdm": True, "report_to": [], "use_cpu": True}
        args = transformers.TrainingArguments(folder, per_device_train_batch_size=cfg.batch_size, **quiet)
        args.max_steps = setup.steps
        trainer = transformers.Trainer(peft.get_peft_model(net, lora), args, train_dataset=rows)
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.add_callback(Clock)
        trainer.train()
    return times


def measure(train: Callable[[Setup, str], list[float]], setup: Setup, model: str) -> dict[str, float]:
    torch.set_num_threads(1)
    folders.set_user_data(setup.own_data)
    step_s = median(after - before for before, after in pairwise(train(setup, model)))
    return {"step_s": round(step_s, 2), "memory_mb": round(peak_bytes() / 1e6)}


@click.command()
@click.argument("data", type=click.Path(exists=True, resolve_path=True))
@click.option("--model", default="HuggingFaceTB/SmolLM2-135M")
@click.option("--steps", default=8)
def main(data: str, model: str, steps: int) -> None:
    folders.set_user_data(data)
    settings = text.task.completed({"model": model, "lora": 8})
    setup = Setup(task="text", task_config=settings, steps=steps, device="cpu", threads=1, own_data=data)
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
        own = pool.submit(measure, ours, replace(setup, precision="auto"), model)
        other = pool.submit(measure, theirs, setup, model)
        store({"p2ptrain": own.result(), "trainer": other.result()})


if __name__ == "__main__":
    main()
