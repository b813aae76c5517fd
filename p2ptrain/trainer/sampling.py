"""A model's output, for `try`, `status` and the page."""

import re
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import msgspec
import torch
from torch import nn

from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.types import TURN
from p2ptrain.trainer import window
from p2ptrain.trainer.interruption import interruptible
from p2ptrain.trainer.process.messages import IMAGES_MAX, SampleReply, SampleRequest
from p2ptrain.trainer.task import Task, user_code
from p2ptrain.trainer.weights.evaluate import evaluating

NEW_TOKENS = 80
TEMPERATURE, TOP_K = 0.8, 40

chosen_temperature: ContextVar[float | None] = ContextVar("temperature", default=None)
"""A task's `sample` takes only a prompt, so `try --temperature` reaches it this way."""

USUAL_CONTEXT = 1024
"""For a model that states none."""

SAMPLE_CHARS_MAX = 100_000


def temperature() -> float:
    """Return the temperature for this sample. With 0, each token is the likeliest."""
    chosen = chosen_temperature.get()
    return TEMPERATURE if chosen is None else chosen


def messages_of(prompt: str) -> list[dict[str, Any]]:
    turns = prompt.removeprefix(TURN).split(TURN)
    return [{"role": ("user", "assistant")[at % 2], "content": one} for at, one in enumerate(turns)]


def generate_text(net: Any, tokenizer: Any, prompt: str) -> str:
    """Generate text with a transformers causal model. Chat models reply; others continue the prompt.

    The prompt may be a conversation with `TURN` before each turn, in which case only the reply is returned.
    """
    text, chats, begin = (
        prompt.replace(TURN, "") or "\n",
        bool(tokenizer.chat_template),
        [tokenizer.bos_token_id],
    )
    if chats:
        text = tokenizer.apply_chat_template(messages_of(prompt), add_generation_prompt=True, tokenize=False)
    tokens = tokenizer.encode(text, add_special_tokens=False)
    begin *= (tokens if chats else tokenizer.encode(text))[:1] == begin
    tokens = tokens[len(begin) :] if tokens[:1] == begin else tokens
    new = _reply_to(net, begin, tokens, tokenizer.eos_token_id, least=1 if chats else 2)
    stops = stop_tokens(net, None)  # the end of a turn need not be marked as special
    new = [one for one in new if one not in stops]
    reply: str = tokenizer.decode(new, skip_special_tokens=True)
    reply = re.sub(r"^\s*<think>\s*</think>", "", reply)  # Qwen3's template puts this before every answer
    return reply.strip() if chats else reply if prompt.startswith(TURN) else prompt + reply


def _reply_to(net: Any, begin: list[int], tokens: list[int], end: int | None, least: int) -> list[int]:
    """Return the new tokens. Those of `begin` stay in front if the text is cut."""
    context = getattr(net.config.get_text_config(), "max_position_embeddings", None) or USUAL_CONTEXT
    stops, new = stop_tokens(net, end), list[int]()
    for length, count in window.stretches(len(tokens), max(1, context - len(begin)), NEW_TOKENS):
        seen = torch.tensor([begin + (tokens + new)[-length:]], device=net.device)
        written = net.generate(
            input_ids=seen,
            attention_mask=torch.ones_like(seen),
            max_new_tokens=count,
            min_new_tokens=min(count, max(0, least - len(new))),
            do_sample=temperature() > 0,
            **({"temperature": temperature(), "top_k": TOP_K} if temperature() else {}),
            use_cache=True,
            pad_token_id=end,
            eos_token_id=stops or None,
        )
        new += written[0, seen.shape[1] :].tolist()
        if new[-1] in stops:
            break
    return new


def stop_tokens(net: Any, end: int | None) -> list[int]:
    """Return a transformers model's stop tokens, with the tokeniser's `end`, which ends what is trained."""
    known = getattr(getattr(net, "generation_config", None), "eos_token_id", None)
    return [
        one
        for one in dict.fromkeys([*(known if isinstance(known, list) else [known]), end])
        if one is not None
    ]


def sample(task: Task, cfg: Any, net: nn.Module, prompt: str) -> str:
    """Return the model's output for a prompt. An empty prompt lets the task choose.

    Raises:
        ConfigError: the task has no `sample`.
        ManifestError: `sample` fails.
    """
    if task.sample is None:
        raise ConfigError(f"the task {task.name} has nothing to show", "give it a `sample` function")
    with evaluating(net), user_code("`sample` fails"), interruptible():
        return str(task.sample(net, cfg, prompt))


def gallery_reply(task: Task, cfg: Any, net: nn.Module, step: int) -> SampleReply | None:
    """Reply with the task's gallery. Return None if it has none."""
    if task.gallery is None:
        return None
    try:
        with evaluating(net), user_code("`gallery` fails"), interruptible():
            reply = SampleReply(step, images=tuple(task.gallery(net, cfg))[:IMAGES_MAX])
            # Only decoding checks the limits, and the daemon treats an invalid reply as a broken trainer.
            return msgspec.msgpack.decode(msgspec.msgpack.encode(reply), type=SampleReply)
    except P2PTrainError as error:
        return SampleReply(0, reason=error.message, hint=error.hint)


def sample_reply(show: Callable[[str], tuple[int, str]], request: SampleRequest) -> SampleReply:
    began = time.perf_counter()
    try:
        with chosen_temperature.set(request.temperature):
            step, text = show(request.prompt)
    except P2PTrainError as error:
        return SampleReply(0, reason=error.message, hint=error.hint)
    return SampleReply(step, text[:SAMPLE_CHARS_MAX], seconds=time.perf_counter() - began)
