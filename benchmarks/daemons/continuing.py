"""Two real daemons follow `advise` on a short text: they continue an open model, and train one from scratch.

    python -m benchmarks.daemons.continuing ours.txt unseen.txt general.txt unseen-general.txt

The daemons cannot reach the hub, so GENERAL stands in for the data set that the advice mixes in, and the base
comes from the cache. Needs root on Linux and llama.cpp on PATH, and takes two hours on two cores.
"""

import json
import shlex
import time
from pathlib import Path

import click
from huggingface_hub import constants, snapshot_download

from benchmarks.daemons.joining import User, laboratory
from benchmarks.daemons.life import user_of
from benchmarks.daemons.long_run import has_finished
from benchmarks.store import store
from lab.net.nat_lab import Lab
from lab.tasks import llama_cpp
from p2ptrain.data.tokens.corpus import read_tokenizer
from p2ptrain.planning.bases import BASES, GENERAL_TEXT

EXISTING = click.Path(exists=True, path_type=Path, resolve_path=True)
PATIENCE_S = 4 * 3600.0


def answer(user: User, *words: object) -> dict:
    (user.folder / "answer.json").unlink(missing_ok=True)  # it may be another command's
    user.run(*words, "--json", "answer.json")
    return json.loads((user.folder / "answer.json").read_text("utf-8"))


def pair(lab: Lab, folder: Path, *names: str) -> list[User]:
    users = [user_of(lab, folder, name) for name in names]
    for user in users:
        user.environment |= {"HF_HUB_CACHE": constants.HF_HUB_CACHE, "HF_HUB_OFFLINE": "1"}
        user.run("config", "set", "training.compile", "false")
    return users


def train(founder: User, friend: User, command: str) -> dict[str, object]:
    began = time.monotonic()
    founder.run(*shlex.split(command)[1:], "--yes")
    founder.run("start", "-d")
    friend.run("join", max(founder.run("invite").split(), key=len).strip("\"'"), "--yes", "-d")
    ends = [one.until(has_finished, PATIENCE_S) for one in (founder, friend)]
    minutes = (time.monotonic() - began) / 60
    for one in (founder, friend):
        one.run("status")
        one.run("stop")
    return {
        "tokens": founder.manifest.tokens,
        "steps": [one.node.step for one in ends],
        "test_loss": [round(one.node.test_loss, 4) for one in ends],
        "minutes": round(minutes),
    }


def scores(user: User, texts: list[Path], *words: str) -> dict[str, float]:
    bits = (answer(user, "evaluate", "--data", one, *words)["bits_per_byte"] for one in texts)
    return {name: round(one, 4) for name, one in zip(("own", "general"), bits, strict=True)}


def tokenisers(user: User, base: Path, unseen: Path) -> dict[str, object]:
    for form in ("transformers", "gguf"):
        user.run("export", "--as", form, "-o", form)
    old, new = (
        read_tokenizer(one / "tokenizer.json").encode(unseen.read_text("utf-8")).ids
        for one in (base, user.folder / "transformers")
    )
    return {
        "new_tokens": user.manifest.task_config["new_tokens"],
        "unseen_tokens": [len(old), len(new)],
        "llama_cpp_agrees": llama_cpp.tokens(user.folder / "gguf", unseen) == new,
    }


@click.command(help=__doc__)
@click.argument("own", type=EXISTING)
@click.argument("unseen", type=EXISTING)
@click.argument("general", type=EXISTING)
@click.argument("unseen_general", type=EXISTING)
def main(own: Path, unseen: Path, general: Path, unseen_general: Path) -> None:
    base = Path(snapshot_download(BASES[0].name, allow_patterns=["*.json", "*.md", "*.safetensors"]))
    texts = [unseen, unseen_general]
    with laboratory() as (lab, folder):
        ann, bob = pair(lab, folder, "ann", "bob")
        advice = answer(ann, "advise", "text", "--data", own, "--share-data", "--people=2", "--gpu=here")
        scratch = train(ann, bob, advice["next"]) | scores(bob, texts)
        cem, dan = pair(lab, folder, "cem", "dan")
        continued = train(cem, dan, advice["base"]["next"].replace(GENERAL_TEXT, str(general)))
        continued |= scores(dan, texts) | tokenisers(dan, base, unseen)
        untouched = scores(dan, texts, f"--model={base}", f"--context={dan.manifest.task_config['context']}")
    store(
        {"text_bytes": own.stat().st_size, "scratch": scratch, "continued": continued, "untouched": untouched}
    )


if __name__ == "__main__":
    main()
