"""Asks a model questions with transformers, or with llama.cpp, and counts its right answers."""

import json
import re
import socket
import subprocess
import urllib.request
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from benchmarks.chats.files import GENERAL, Friend
from lab.tasks.language_models import talk
from p2ptrain.system.polling import poll
from p2ptrain.trainer.libraries import require

BASE = "HuggingFaceTB/SmolLM2-135M-Instruct"
REPLY_TOKENS = 24


def load(name: str | Path) -> Any:
    return require("transformers").AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()


def replies(net: Any, questions: list[str]) -> list[str]:
    """Return the likeliest replies."""
    tokenizer = require("transformers").AutoTokenizer.from_pretrained(BASE, padding_side="left")
    given = tokenizer.apply_chat_template(
        list(map(talk, questions)), add_generation_prompt=True, padding=True, return_tensors="pt"
    )
    written = net.eval().generate(**given, max_new_tokens=REPLY_TOKENS, do_sample=False)
    texts = tokenizer.batch_decode(written[:, given["input_ids"].shape[1] :], skip_special_tokens=True)
    return [one.strip() for one in texts]


def percent_right(net: Any, friend: Friend) -> int:
    said = replies(net, [question for question, _ in friend.asked])
    return round(
        100 * sum(one == answer for one, (_, answer) in zip(said, friend.asked, strict=True)) / len(said)
    )


def general_right(net: Any) -> int:
    said = replies(net, list(GENERAL))
    return sum(
        bool(re.search(rf"\b({words})", one, re.I)) for one, words in zip(said, GENERAL.values(), strict=True)
    )


def judged(net: Any, friends: list[Friend]) -> dict[str, Any]:
    return {"right": [percent_right(net, one) for one in friends], "general": general_right(net)}


def llama_cpp_replies(model: Path, questions: list[str]) -> list[str]:
    """Ask a GGUF file, with the chat template that is in it. `llama-server` must be on PATH."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def reply(question: str) -> str:
        body = {"messages": talk(question), "temperature": 0, "max_tokens": REPLY_TOKENS}
        request = urllib.request.Request(
            f"http://127.0.0.1:{port}/v1/chat/completions",
            json.dumps(body).encode(),
            {"Content-Type": "application/json"},
        )
        with opener.open(request) as answer:
            return json.load(answer)["choices"][0]["message"]["content"].strip()

    def is_up() -> bool:
        with suppress(OSError):
            return reply("Hello") is not None
        return False

    words = [
        "llama-server",
        "-m",
        str(model),
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
        "-t",
        "1",
        "--jinja",
    ]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            poll(is_up, 120)
            return list(map(reply, questions))
        finally:
            server.terminate()
