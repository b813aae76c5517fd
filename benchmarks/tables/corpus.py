"""Tables of the way from a corpus to a model, and of a member's disk."""

from benchmarks.tables.rows import Rows, latest, table


@table
def disk() -> Rows:
    names = "checkpoints", "best", "steady", "data", "start", "total"
    yield "members", "checkpoints", "best weights", "rounds and the rest", "data", "one start", "in all"
    for one in latest("daemons.disk"):
        yield one["arguments"].split("--members ")[1].split()[0], *(one[f"{name}_gb"] for name in names)


@table
def reading() -> Rows:
    yield "version", "MB", "unpacked", "seconds to the first step", "of the processor", "peak memory, MB"
    for run in latest("training.corpus", "reading"):
        version = "14b9c057" if "--python" in run["arguments"] else "today's"
        for size, one in run["sizes"].items():
            yield version, size, one["text_mb"], one["seconds"], one["cpu_seconds"], one["peak_mb"]


@table
def harness() -> Rows:
    yield "model", "`evaluate`", "lm-evaluation-harness"
    for name, figures in latest("training.corpus", "harness")[-1]["bits_per_byte"].items():
        yield name, *(f"{one:.5f}" for one in figures)


@table
def stages() -> Rows:
    yield "after stage", "bits per byte of unseen text", "of unseen conversations"
    for stage, one in enumerate(latest("training.corpus", "stages")[-1]["stages"], 1):
        yield stage, *one["bits_per_byte"].values()
