"""Two friends run the README's line for chats, as real daemons on loopback."""

import shutil
from pathlib import Path
from typing import Any

from benchmarks.chats.files import Friend
from benchmarks.chats.judging import BASE, judged, llama_cpp_replies, load, replies
from benchmarks.pictures.daemons import daemons, finish, serving
from lab.tasks.language_models import write_records
from p2ptrain.bench.local_swarm import LocalDaemon, folder_of

COMMAND_S = 900.0


def _create(founder: LocalDaemon, data: Path, *options: str) -> None:
    words = "--plan", "--task=text", f"--data={data}", f"--set=model={BASE}", "--set=lora=8"
    founder.command("swarm", "create", *words, *options, timeout_s=COMMAND_S)


def _files(folder: Path, friends: list[Friend]) -> list[Path]:
    return [write_records(folder / f"{at}.jsonl", one.records) for at, one in enumerate(friends)]


def together(folder: Path, friends: list[Friend]) -> dict[str, Any]:
    ours, theirs = _files(folder, friends)
    with daemons(folder, "ann", "bob") as members:
        ann, bob = members
        _create(ann, ours)
        ann.start("start", "--paused")
        bob.command("join", ann.invite(), "--yes", "--no-start", f"--data={theirs}")
        bob.start()
        ann.client.resume()
        finish(ann, bob)
        steps = [one.step for one in members]
    return _judged(folder, ann, friends) | {"steps": steps}


def apart(folder: Path, friends: list[Friend]) -> dict[str, Any]:
    """The founder comes, then the friend, and then the founder again. Only a server stays."""
    ours, theirs = _files(folder, friends)
    with daemons(folder, "ann", "bob", "server") as (ann, bob, server), serving(server) as code:
        _create(ann, ours, "--people=2")
        ann.start()
        ann.command("publish", f"--server={code}@127.0.0.1", "--yes")
        finish(ann)
        ann.stop()
        link = folder_of(ann).swarm_state().profile.invite
        bob.command("join", link, "--yes", "--no-start", f"--data={theirs}")
        for member in (bob, ann):
            member.start()
            finish(member)
            member.stop()
        server.refresh()
        figures = {"steps": [ann.step, bob.step], "server_received": server.bytes[1]}
    return _judged(folder, ann, friends) | figures


def _judged(folder: Path, member: LocalDaemon, friends: list[Friend]) -> dict[str, Any]:
    member.command("export", "--as=transformers", "-o", str(folder / "model"), timeout_s=COMMAND_S)
    figures = judged(net := load(folder / "model"), friends)
    if shutil.which("llama-server"):
        member.command("export", "--as=gguf", "-o", str(folder / "gguf"), timeout_s=COMMAND_S)
        questions = [question for one in friends for question, _ in one.asked]
        both = zip(
            replies(net, questions), llama_cpp_replies(folder / "gguf" / "model.gguf", questions), strict=True
        )
        figures["same_in_llama_cpp"] = [sum(ours == theirs for ours, theirs in both), len(questions)]
    return figures
