"""From a corpus to a model: how reading scales, whether scores are right, and a run in two stages.

\b
    python -m benchmarks.training.corpus reading my.txt
    python -m benchmarks.training.corpus harness unseen.jsonl MODEL...     # needs the extra `eval`
    python -m benchmarks.training.corpus stages /usr/share/games/fortunes/de     # needs root on Linux
"""

import gzip
import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import click

from benchmarks.daemons.joining import laboratory
from benchmarks.daemons.rounds import Member, wait
from benchmarks.store import store
from p2ptrain.trainer.libraries import require

EXISTING = click.Path(exists=True, path_type=Path, resolve_path=True)
P2PTRAIN = sys.executable, "-m", "p2ptrain"

QUESTIONS = {
    "witze": "Erzähl mir einen Witz.",
    "zitate": "Nenne mir ein Zitat.",
    "sprichworte": "Kennst du ein Sprichwort?",
    "fussball": "Was sagen Fußballer?",
}
"""The conversations ask for an entry of these files of Debian's `fortunes-de`."""


@click.group(help=__doc__)
def main() -> None:
    pass


@main.command()
@click.argument("text", type=EXISTING)
@click.option("--megabytes", "sizes", multiple=True, default=(100, 1000))
@click.option("--copies", default=0, help="Every so many documents, one repeats the last.")
@click.option("--python", default=sys.executable, help="Of an environment with another version.")
def reading(text: Path, sizes: tuple[int, ...], copies: int, python: str) -> None:
    """The time from gzipped JSON Lines of these sizes, through shards, to the end of the first step."""
    content, rows = text.read_text("utf-8"), {}
    records = [json.dumps(content[at : at + 2000])[1:] for at in range(0, len(content), 2000)]
    for megabytes in sizes:
        with TemporaryDirectory() as folder:
            file, count = Path(folder, "corpus.jsonl.gz"), 0
            with file.open("wb") as stored, gzip.open(stored, "wt", 1) as stream:
                while stored.tell() < megabytes * 10**6:
                    number = count - bool(copies and count % copies == 1)
                    stream.write(f'{{"text": "{number} {records[number % len(records)]}}}\n')
                    count += 1
            words = "task", "run", "text", f"--data={file}", "--steps=1", "--set=data=shared"
            started = time.monotonic()
            process = subprocess.Popen(
                [python, "-m", "p2ptrain", *words], cwd=folder, env=os.environ | {"XDG_CACHE_HOME": folder}
            )
            _, status, used = os.wait4(process.pid, 0)
            assert status == 0
            rows[megabytes] = {
                "seconds": round(time.monotonic() - started, 1),
                "cpu_seconds": round(used.ru_utime + used.ru_stime, 1),
                "peak_mb": used.ru_maxrss * 1024 // 10**6,
                "text_mb": count * 2000 // 10**6,
            }
    store({"sizes": rows})


@main.command()
@click.argument("documents", type=EXISTING)
@click.argument("models", nargs=-1)
@click.option("--context", default=128)
def harness(documents: Path, models: tuple[str, ...], context: int) -> None:
    """Bits per byte of `evaluate` and of lm-evaluation-harness, on JSON Lines with the field `text`."""
    require("transformers")  # which copes with a torchvision that does not fit
    import lm_eval

    task = {
        "task": "local",
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": {"test": str(documents)}},
        "test_split": "test",
        "output_type": "loglikelihood_rolling",
        "doc_to_text": "",
        "doc_to_target": "text",
        "metric_list": [{"metric": "bits_per_byte"}],
    }
    rows = {}
    for model in models:
        words = "evaluate", f"--model={model}", f"--data={documents}", f"--context={context}", "--json"
        ours = json.loads(subprocess.check_output([*P2PTRAIN, *words]))["bits_per_byte"]
        arguments = {"pretrained": model, "max_length": context, "dtype": "float32"}
        theirs = lm_eval.simple_evaluate("hf", arguments, [dict(task)], device="cpu", batch_size=8)
        rows[Path(model).name] = ours, theirs["results"]["local"]["bits_per_byte,none"]
    store({"bits_per_byte": rows})


def write_data(fortunes: Path, out: Path) -> None:
    """Write a corpus, conversations, and some of each that is never trained on."""
    files = sorted(one for one in fortunes.iterdir() if one.is_file() and not one.suffix)
    kinds = {
        " ".join(one.split()): file.name for file in files for one in file.read_text("utf-8").split("\n%\n")
    }
    entries = list(filter(None, kinds))
    Random(0).shuffle(entries)
    for prefix, some in (("unseen-", entries[:200]), ("", entries[200:])):
        pairs = [(QUESTIONS[kinds[one]], one) for one in some if kinds[one] in QUESTIONS and len(one) < 160]
        chats = [
            {"messages": [{"role": "user", "content": q}, {"role": "assistant", "content": a}]}
            for q, a in pairs
        ]
        for name, records in (("corpus", [{"text": one} for one in some]), ("chats", chats)):
            (out / f"{prefix}{name}.jsonl.gz").write_bytes(
                gzip.compress("\n".join(map(json.dumps, records)).encode())
            )


@main.command()
@click.argument("fortunes", type=EXISTING)
@click.option("--tokens", nargs=2, default=("2.5M", "500k"))
@click.option("--out", type=Path, default=Path("stages"), help="For the data and the exports.")
def stages(fortunes: Path, tokens: tuple[str, str], out: Path) -> None:
    """Two real daemons train on German text, and then on conversations."""
    out = out.resolve()
    out.mkdir(exist_ok=True)
    write_data(fortunes, out)
    with laboratory() as (lab, folder), ExitStack() as stack:
        founder, member = members = [
            Member(lab.home(f"pc{at}", "open"), folder / f"pc{at}") for at in range(2)
        ]
        for one in members:
            stack.callback(one.stop)
        corpus = "--task=text", f"--data={out}/corpus.jsonl.gz", "--share-data", "--set=size=1m"
        founder.command("swarm", "create", *corpus, "--strategy=diloco", f"--tokens={tokens[0]}", "--yes")
        founder.start()
        member.command("join", founder.invite(), "--yes")
        member.start()
        first = result_of(members, 1, out)
        founder.command("swarm", "next", f"--data={out}/chats.jsonl.gz", f"--tokens={tokens[1]}", "--yes")
        wait(members, lambda one: one.seen.progress.stage == 2, 1.0)
        asked = member.seen.node.reason if member.seen.node.state == "paused" else ""
        member.command("resume", "--yes")
        store({"stages": [first, result_of(members, 2, out)], "asked": asked})


def result_of(members: list[Member], stage: int, out: Path) -> dict[str, object]:
    wait(members, lambda one: one.seen.node.test_loss is not None, 2.0)
    member, scores = members[-1], {}
    for name in ("corpus", "chats"):
        measured = json.loads(member.command("evaluate", f"--data={out}/unseen-{name}.jsonl.gz", "--json"))
        scores[name] = round(measured["bits_per_byte"], 4)
    for form in ("transformers", "gguf"):
        member.command("export", f"--as={form}", "-o", f"{out}/{form}-{stage}")
    return {
        "bits_per_byte": scores,
        "steps": [one.seen.node.step for one in members],
        "hashes": [one.shared[1] for one in members],
        "credited_examples": [one.seen.credit.row.total.examples for one in members],
        "sample": member.command("try", QUESTIONS["zitate"]).strip(),
    }


if __name__ == "__main__":
    main()
