"""Tables of the way from a corpus to a model, and of a member's disk."""

from benchmarks.tables.rows import Rows, table
from lab.results import latest

WRITES = {
    "checkpoints": "checkpoints",
    "best": "copies of the best weights",
    "steady": "the files of the rounds, and everything else",
    "data": "training data",
    "start": "one start of p2ptrain",
    "total": "**total**",
}


@table
def disk() -> Rows:
    runs = latest("daemons.disk")
    yield (
        "written in a day",
        *(f"swarm of {one['arguments'].split('--members ')[1].split()[0]}" for one in runs),
    )
    for name, title in WRITES.items():
        yield title, *(f"{one[f'{name}_gb']} GB" for one in runs)


@table
def reading() -> Rows:
    yield "compressed file", "text in it", "time to the end of the first step", "CPU time", "peak memory"
    for run in latest("training.corpus", "reading"):
        for size, one in run["sizes"].items():
            times = f"{one['seconds']:.0f} s", f"{one['cpu_seconds']:.0f} s"
            yield f"{int(size):,} MB", f"{one['text_mb']:,} MB", *times, f"{one['peak_mb']:,} MB"


@table
def harness() -> Rows:
    yield "model", "bits per byte by `evaluate`", "bits per byte by lm-evaluation-harness"
    for name, figures in latest("training.corpus", "harness")[-1]["bits_per_byte"].items():
        yield name.replace("our-export", "an export of p2ptrain"), *(f"{one:.5f}" for one in figures)


@table
def stages() -> Rows:
    yield "the model after", "bits per byte on unseen text", "bits per byte on unseen conversations"
    titles = "stage 1, on text", "stage 2, on conversations"
    for title, one in zip(titles, latest("training.corpus", "stages")[-1]["stages"], strict=True):
        yield title, *(f"{bits:.3f}" for bits in one["bits_per_byte"].values())


@table
def large_base() -> Rows:
    def gigabytes(count: float, digits: int = 1) -> str:
        return f"{count / 1e9:.{digits}f} GB"

    run = latest("daemons.large_base")[-1]
    planned = run["planned"]
    yield "figure", "planned", "measured"
    yield "size of the base's files", gigabytes(planned["base_bytes"], 2), gigabytes(run["base_bytes"], 2)
    for command, peak in run["peak_bytes"].items():
        stated = planned["ram_bytes_without_gpu" if command == "start" else "ram_bytes"]
        yield (
            f"RAM of `{command}`",
            "not stated" if command == "advise" else gigabytes(stated),
            gigabytes(peak),
        )


@table
def chat() -> Rows:
    run = latest("daemons.chat")[-1]
    yield "figure", "measured"
    yield "tokens added to the tokeniser", run["new_tokens"]
    yield "steps of the two members on text", " and ".join(map(str, run["first"]["steps"]))
    yield "steps of the two members on chats", " and ".join(map(str, run["chat_steps"]))
    yield "answers in Ollama that end by themselves", f"{run['ended']} of {run['prompts']}"


@table
def group_rates() -> Rows:
    yield (
        "text",
        "seed",
        "best rate for one computer",
        "loss of one computer at that rate",
        "loss of twelve at that rate, without the cap",
        "loss of twelve at that rate, with the cap",
        "loss of twelve at the default rate",
    )
    for run in latest("simulated.group_rates"):
        seed = run["arguments"].partition("--seed ")[2] or 1
        losses = min(run["alone"].values()), run["unguarded"], run["guarded"], run["ours"]
        yield f"`{run['text']}`", seed, run["best_rate"], *(f"{one:.3f}" for one in losses)
