"""Tables of training on one computer."""

from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.tables.rows import Rows, mean_and_span, results_of, table
from lab.results import latest, stored


@table
def train() -> Rows:
    *_, run = results_of("train").values()
    yield "trained by", "speed relative to a plain loop", "peak memory"
    for name, title in {"plain": "a plain PyTorch loop", "alone": "`task run`", "daemon": "a daemon"}.items():
        one, gigabytes = run[name], run[name]["memory_bytes"] / 1e9
        yield title, f"{one['over_plain_loop']:.3f}", f"{gigabytes:.1f} GB"


@table
def fine_tuning() -> Rows:
    run = stored("training.fine_tuning")[-1]
    yield "model", "held-out loss"
    yield "before fine-tuning", f"{run['untrained']:.3f}"
    yield "fine-tuned by p2ptrain", f"{run['p2ptrain']['loss']:.3f}"
    yield "fine-tuned by TRL's `SFTTrainer`", f"{run['trl']['loss']:.3f}"


@table
def exported() -> Rows:
    scores = stored("training.fine_tuning")[-1]["perplexity"]
    yield "p2ptrain's model runs in", "perplexity"
    yield "p2ptrain", f"{scores['ours']:.3f}"
    yield "llama.cpp, with the adapters merged into the base", f"{scores['gguf']:.3f}"
    yield "llama.cpp, with the adapters in a file of their own", f"{scores['gguf-adapter']:.3f}"


@table
def layerwise() -> Rows:
    yield "model", "loss", "blocks", "speedup of a step"
    for one in {(one["net"], one["loss"]): one for one in stored("training.layerwise_speed")}.values():
        yield f"`{one['net']}`", one["loss"], len(one["blocks"]), f"{one['speedup']:.2f}"


@table
def gpu_step() -> Rows:
    yield "context", "how the step is taken", "peak memory", "kernels", "calculated time", "planned time"
    for one in latest("training.gpu_step", by="name"):
        planned = f"{one['planned_s']:.1f} s" if "planned_s" in one else "no plan"
        counted = f"{one['peak_gb']:.1f} GB", f"{one['kernels']:,}", f"{one['counted_s']:.1f} s"
        yield f"{one['context']:,}", one["way"], *counted, planned


@table
def lean_step() -> Rows:
    run = latest("training.lean_step", "loss")[-1]
    yield "step", "validation loss in three runs"
    for name, title in {"plain": "plain, in f32", "lean": "lean, in bf16"}.items():
        yield title, mean_and_span(run[name], 3)


@table
def small_state() -> Rows:
    run = latest("training.lean_step", "state")[-1]
    yield "training", "members", "test loss of d384a5a1", "with the small state", "difference"
    for name, ours in run["ours"].items():
        other, ours = fmean(run["other"][name]), fmean(ours)
        yield *name.split(", "), f"{other:.4f}", f"{ours:.4f}", f"{100 * (ours / other - 1):+.2f} %"


@table
def all_weights() -> Rows:
    runs = {(one["way"], one["length"]): one for one in stored("training.all_weights") if "length" in one}
    lengths = sorted({length for _, length in runs})
    yield "trained; tokens for each parameter", *(f"{length:g}" for length in lengths)
    for way in sorted({way for way, _ in runs}):
        yield way, *(f"{runs[way, at]['test']:.3f} ({runs[way, at]['general']:.2f})" for at in lengths)


@table
def main_job() -> Rows:
    run = stored("daemons.main_job")[-1]
    yield "member", "steps", "how a step is taken", "test loss", "hash of its export"
    for number, (one, digest) in enumerate(zip(run["members"], run["hashes"], strict=True), 1):
        yield number, one["steps"], one["tuned"], one["test_loss"], digest


@table
def life() -> Rows:
    titles = "first loss", "last loss in stage 1", "last loss in stage 2"
    yield "device", "parameters", "how a step is taken", *titles, "a member's peak RAM"
    for one in latest("daemons.life", by="device"):
        stages = one["first_stage"], one["second_stage"]
        is_cpu = one["device"] == "cpu"
        losses = one["first_loss"], *(stage["loss"][1] for stage in stages)
        ram_gb = max(each for stage in stages for each in stage["ram_gb"])
        shown = (f"{loss:.2f}" if is_cpu else "not computed" for loss in losses)
        device = "CPU" if is_cpu else "hollow GPU"
        yield device, f"{one['parameters']:,}", stages[0]["tuned"][1], *shown, f"{ram_gb} GB"


@table
def time_to_loss() -> Rows:
    plain = sorted(latest("time_to_loss", "plain python-docs"), key=lambda one: one["tokens"])
    ours = sorted(latest("time_to_loss", "ours python-docs"), key=lambda one: one["tokens"])
    yield "trained by", "tokens", "bits per byte", "CPU time", "share of the plain loop's time to that score"
    for one in plain:
        yield "the plain loop", *_reached(one), ""
    for one in ours:
        yield "`p2ptrain start`", *_reached(one), _share_of_plain_time(one, plain)


def _reached(run: dict[str, Any]) -> tuple[str, ...]:
    return f"{run['tokens']:,}", f"{run['bits_per_byte']:.3f}", f"{run['seconds']:.0f} s"


def _share_of_plain_time(run: dict[str, Any], plain: list[dict[str, Any]]) -> str:
    """Read the plain loop's time between two of its runs, on a logarithmic scale. Beyond them, bound it."""
    scores, seconds = zip(*sorted((one["bits_per_byte"], one["seconds"]) for one in plain), strict=True)
    score = run["bits_per_byte"]
    share = run["seconds"] / np.exp(np.interp(score, scores, np.log(seconds)))
    return f"{'under ' * (score < scores[0])}{'over ' * (score > scores[-1])}{share:.2f}"


@table
def time_to_loss_tuning() -> Rows:
    yield "loop", "batch", "learning rate", "tokens", "bits per byte", "CPU time"
    for one in latest("time_to_loss"):
        if one["text"] == "tinyshakespeare.txt":
            yield one["loop"], one["batch"], one["lr"], *_reached(one)
