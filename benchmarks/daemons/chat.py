"""Two real daemons continue SmolLM2-135M with adapters and new tokens, then train on chats in ChatML.

    python -m benchmarks.daemons.chat ours.txt

A chat asks for the rest of one of the text's short paragraphs. Ollama then gets twenty that were in neither
stage, with its usual sampling. Needs root on Linux and Ollama on PATH.
"""

from pathlib import Path

import click
from huggingface_hub import snapshot_download

from benchmarks.daemons.continuing import EXISTING, PATIENCE_S, pair, train
from benchmarks.daemons.joining import laboratory
from benchmarks.daemons.long_run import has_finished
from benchmarks.store import store
from lab.tasks.language_models import talk, write_records
from lab.tasks.ollama import serving
from p2ptrain.planning.bases import BASES

PROMPTS = 20
ASKED_WORDS = 4
ANSWER_TOKENS_MAX = 200


def chat_of(paragraph: str) -> list[dict]:
    words = paragraph.split()
    return talk(" ".join(words[:ASKED_WORDS]), " ".join(words[ASKED_WORDS:]))


@click.command(help=__doc__)
@click.argument("text", type=EXISTING)
@click.option("--tokens", default="20k", help="Of each stage.")
def main(text: Path, tokens: str) -> None:
    snapshot_download(BASES[0].name, allow_patterns=["*.json", "*.md", "*.safetensors"])
    short = [one for one in text.read_text("utf-8").split("\n\n") if 8 <= len(one.split()) <= 16]
    with laboratory() as (lab, folder):
        (folder / "ours.txt").write_text("\n\n".join(short[1000:3000]), "utf-8")
        chats = write_records(
            folder / "chats.jsonl", [{"messages": chat_of(one)} for one in short[PROMPTS:1000]]
        )
        users = founder, friend = pair(lab, folder, "ann", "bob")
        model = f"--set=model={BASES[0].name} --set=lora=64 --set=context=64"
        run = f"--data={folder}/ours.txt --share-data --people=2 --gpu=here --tokens={tokens}"
        first = train(founder, friend, f"p2ptrain swarm create --task=text {model} {run}")
        friend.run("start", "-d")
        founder.run(
            "swarm", "next", "--data", chats, "--set=chat_format=chatml", f"--tokens={tokens}", "--yes"
        )
        friend.until(lambda status: friend.manifest.task_config.get("form") and not has_finished(status))
        friend.run("resume", answers="y\n")
        for one in users:
            one.until(lambda status: status.node.state == "training")
        steps = [one.until(has_finished, PATIENCE_S).node.step for one in users]
        for one in users:
            one.run("stop")
        friend.run("export", "--as=gguf", "-o", "chat")
        with serving(folder) as ollama:
            ollama.create(friend.folder / "chat")
            replies = []
            for seed, paragraph in enumerate(short[:PROMPTS]):
                options = {"seed": seed, "num_predict": ANSWER_TOKENS_MAX, "num_thread": 1}
                asked = chat_of(paragraph)[:1]
                replies.append(
                    ollama.call("chat", model="ours", stream=False, messages=asked, options=options)
                )
                click.echo(f"{asked[0]['content']} | {replies[-1]['message']['content']!r}", err=True)
        ended = sum(
            one["done_reason"] == "stop" and bool(one["message"]["content"].strip()) for one in replies
        )
        new_tokens = friend.manifest.task_config["new_tokens"]
    store({"first": first, "new_tokens": new_tokens, "chat_steps": steps, "prompts": PROMPTS, "ended": ended})


if __name__ == "__main__":
    main()
