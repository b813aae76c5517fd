"""Tables of training on one computer."""

from benchmarks.store import stored
from benchmarks.tables.rows import Rows, results_of, table


@table
def train() -> Rows:
    *_, run = results_of("train").values()
    yield "", "tokens a second", "ratio", "peak memory"
    for name, title in {"plain": "a plain PyTorch loop", "alone": "`task run`", "daemon": "a daemon"}.items():
        one, gigabytes = run[name], run[name]["memory_bytes"] / 1e9
        yield title, round(one["tokens_per_s"]), f"{one['over_plain_loop']:.3f}", f"{gigabytes:.1f} GB"


@table
def csv() -> Rows:
    run = stored("training.table")[-1]
    yield "", "time", "peak memory"
    for name, title in {"large": "100 MB", "small": "a small table"}.items():
        yield f"to the first step with {title}", f"{run[f'{name}_s']} s", f"{run[f'{name}_mb']:.0f} MB"
    yield "`pandas.read_csv` of 100 MB", f"{run['pandas_s']} s", ""


@table
def lora_step() -> Rows:
    run = stored("training.lora")[-1]
    yield "", "a step", "peak memory"
    for name, title in {"p2ptrain": "p2ptrain", "trainer": "`Trainer` with peft"}.items():
        yield title, f"{run[name]['step_s']:.1f} s", f"{run[name]['memory_mb'] / 1000:.1f} GB"


@table
def fine_tuning() -> Rows:
    run = stored("training.fine_tuning")[-1]
    ours, theirs, scores = run["p2ptrain"]["loss"], run["trl"]["loss"], run["perplexity"]
    yield "", "p2ptrain", "compared with"
    yield f"held-out loss, from {run['untrained']:.3f}", f"{ours:.3f}", f"TRL's `SFTTrainer`: {theirs:.3f}"
    exported = f"llama.cpp: {scores['gguf']:.3f} merged, {scores['gguf-adapter']:.3f} with the adapters apart"
    yield "perplexity", f"{scores['ours']:.3f}", exported


@table
def layerwise() -> Rows:
    yield "model", "loss", "blocks", "speedup of a step"
    for one in {(one["net"], one["loss"]): one for one in stored("training.layerwise_speed")}.values():
        yield f"`{one['net']}`", one["loss"], len(one["blocks"]), f"{one['speedup']:.2f}"
