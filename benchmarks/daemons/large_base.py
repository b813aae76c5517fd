"""Sets a plan's RAM and download beside those of real commands, for a base as large as Qwen3-1.7B.

    python -m benchmarks.daemons.large_base ours.txt

The weights are random, and the tokeniser is a small one. The text should be in a script that it lacks. RAM is
the peak resident size, with mapped files. Needs root on Linux, 12 GB of RAM and 25 GB of disk.
"""

import json
import sys
from pathlib import Path

import click
import safetensors.torch
import torch

from benchmarks.daemons.continuing import EXISTING, PATIENCE_S, answer, pair
from benchmarks.daemons.joining import User, laboratory, size_of
from benchmarks.daemons.long_run import has_finished
from benchmarks.store import store
from lab.tasks import bases
from p2ptrain.bench.text import resident_peak
from p2ptrain.control.api import Status
from p2ptrain.models import pretrained
from p2ptrain.planning.bases import BASES

MEASURING = (
    "import resource, subprocess, sys; code = subprocess.call(sys.argv[1:]); "
    "print(1024 * resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss); sys.exit(code)"
)
SPARE_ROWS = 267


def save_large_base(folder: Path) -> None:
    base = BASES[-1]
    bases.save_base(
        folder,
        hidden_size=base.width,
        intermediate_size=base.hidden,
        num_hidden_layers=base.layers,
        num_attention_heads=base.queries // 128,
        num_key_value_heads=base.keys // 128,
        head_dim=128,
        vocab_size=base.vocabulary,
    )
    # Filled up, so that new tokens make the embedding grow, as they do in the real one.
    stored = json.loads((folder / "tokenizer.json").read_text("utf-8"))
    ids = stored["model"]["vocab"]
    ids |= {one["content"]: one["id"] for one in stored["added_tokens"]}
    ids |= {f"filler{at}": at for at in range(len(ids), base.vocabulary - SPARE_ROWS)}
    (folder / "tokenizer.json").write_text(json.dumps(stored), "utf-8")
    tensors = {
        name: (0.02 * torch.randn(one.shape) + (one.ndim == 1)).bfloat16()
        for name, one in pretrained.skeleton(folder).named_parameters()
    }
    safetensors.torch.save_file(tensors, folder / "model.safetensors", {"format": "pt"})


def peak_of(user: User, *words: object) -> int:
    program = user.program
    user.program = sys.executable, "-c", MEASURING, *program
    try:
        return int(user.run(*words).split()[-1])
    finally:
        user.program = program


def peak_of_training(user: User) -> int:
    peaks = []

    def has_ended(status: Status) -> bool:
        if status.trainer_pid:
            peaks.append(resident_peak(status.pid) + resident_peak(status.trainer_pid))
        return has_finished(status)

    user.run("start", "-d")
    user.until(has_ended, PATIENCE_S)
    user.run("stop")
    return max(peaks)


@click.command(help=__doc__)
@click.argument("text", type=EXISTING)
def main(text: Path) -> None:
    with laboratory() as (lab, folder):
        save_large_base(base := folder / "base")
        (user,) = pair(lab, folder, "ann")
        words = ["--data", text, "--share-data", "--people=12", f"--set=model={base}", "--set=lora=64"]
        plan = answer(user, "advise", "text", *words)["plan"]
        short = "--set=context=4", "--set=batch_size=16", "--tokens=128", "--yes"
        peaks = {
            "advise": peak_of(user, "advise", "text", *words),
            "swarm create": peak_of(user, "swarm", "create", "--task=text", *words, *short),
            "start": peak_of_training(user),
            "try": peak_of(user, "try", "a"),
            "export": peak_of(user, "export"),
            "export --as gguf": peak_of(user, "export", "--as=gguf"),
        }
        chats = bases.write_chats(folder / "chats.jsonl")
        peaks["swarm next"] = peak_of(user, "swarm", "next", "--data", chats, "--yes")
        planned = {name: plan[name] for name in ("base_bytes", "ram_bytes", "ram_bytes_without_gpu")}
        store({"planned": planned, "base_bytes": size_of(base), "peak_bytes": peaks})


if __name__ == "__main__":
    main()
