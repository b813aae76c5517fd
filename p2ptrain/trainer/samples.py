from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.types import TURN
from p2ptrain.trainer.process.messages import Shown
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.task_errors import own_code
from p2ptrain.trainer.weights.evaluate import evaluating

NEW_TOKENS = 80
TEMPERATURE, TOP_K = 0.8, 40

SHOWN_CHARS_MAX = 100_000


def answer(net: Any, tokenizer: Any, prompt: str) -> str:
    """Generate text with a transformers causal model. Chat models reply; others continue the prompt.

    The prompt may be a conversation with `TURN` before each turn, in which case only the reply is returned.
    """
    turns, chats = prompt.removeprefix(TURN).split(TURN), bool(tokenizer.chat_template)
    text = "".join(turns) or "\n"
    if chats:
        messages = [{"role": ("user", "assistant")[at % 2], "content": one} for at, one in enumerate(turns)]
        text = tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
    room = min(getattr(net.config, "max_position_embeddings", 1024), 2048)
    count = min(NEW_TOKENS, room // 2)
    seen = torch.tensor([tokenizer.encode(text, add_special_tokens=False)[count - room :]], device=net.device)
    written = net.generate(
        input_ids=seen,
        attention_mask=torch.ones_like(seen),
        max_new_tokens=count,
        min_new_tokens=2,
        do_sample=True,
        temperature=TEMPERATURE,
        top_k=TOP_K,
        use_cache=True,
        pad_token_id=tokenizer.eos_token_id,
    )
    reply: str = tokenizer.decode(written[0, seen.shape[1] :], skip_special_tokens=True)
    return reply if chats or prompt.startswith(TURN) else prompt + reply


def sample(task: Task, cfg: Any, net: nn.Module, prompt: str) -> str:
    """Return the model's output for a prompt. An empty prompt lets the task choose.

    Raises:
        ConfigError: the task has no `sample`.
        ManifestError: `sample` fails.
    """
    if task.sample is None:
        raise ConfigError(f"the task {task.name} has nothing to show", "give it a `sample` function")
    with evaluating(net), own_code("`sample` fails"):
        return str(task.sample(net, cfg, prompt))


def shown(show: Callable[[str], tuple[int, str]], prompt: str) -> Shown:
    """Reply to a `SampleRequest`."""
    try:
        step, text = show(prompt)
    except P2PTrainError as error:
        return Shown(0, reason=error.message, hint=error.hint)
    return Shown(step, text[:SHOWN_CHARS_MAX])
