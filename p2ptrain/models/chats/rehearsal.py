"""The base's own chats. Training on them beside the user's keeps the base's general answers.

The base invents questions, and begins to answer them. That needs no data set, and nobody's files. Compare
Magpie (Xu 2024, arXiv 2406.08464) and self-synthesised rehearsal (Huang 2024, arXiv 2403.01244).
"""

import re
from contextlib import suppress
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import msgspec
import torch

from p2ptrain.data import vocabulary
from p2ptrain.data.config import Config
from p2ptrain.data.loaders import files, images
from p2ptrain.data.tokens.examples import ExampleSet
from p2ptrain.models.chats.replies import Tokens, asking, continued, tokens_of
from p2ptrain.system import caches
from p2ptrain.trainer.activity import doing

OPENINGS = ("What", "Who", "How", "Why", "Where", "Which", "Can", "Tell", "Write", "Name", "Is", "Explain")

COUNT = 96
AT_ONCE, SMALL_BYTES = 24, 10**9
"""A base of up to that size writes all chats at once, which is quicker. A larger one may lack the room."""

QUESTION_TOKENS, REPLY_TOKENS = 16, 24
"""The start of a reply is what tuning wrecks first."""

_PLACE = "\N{OBJECT REPLACEMENT CHARACTER}"
_QUESTION = re.compile(r"[^?.\n]*[?.]?")


def supply(net: Any, cfg: Config, examples: Any) -> None:
    """Give training examples the chats of a model that still has its first weights."""
    if not (cfg.rehearse and isinstance(examples, ExampleSet)) or examples.rehearsed:
        return
    file = files.cache() / "rehearsal" / images.cache_key(cfg.base, cfg.schema, cfg.start, asking(cfg, ""))
    chats = _read(file)
    if not chats:
        chats = _invented(net, cfg)
        _write(file, chats)
    examples.rehearsed.extend(one[: cfg.context] for one in chats if max(one[: cfg.context]) >= 0)


def _invented(net: Any, cfg: Config) -> list[Tokens]:
    """Return chats as `examples.py` stores them. A reply that is cut short has no end, and teaches none."""
    chats = list[Tokens]()
    openings, at_once = cycle(OPENINGS), COUNT if cfg.base_bytes <= SMALL_BYTES else AT_ONCE
    torch.manual_seed(0)
    with doing("letting the base model write chats to rehearse", COUNT) as activity:
        for activity.done in range(0, COUNT, at_once):
            questions = _questions(net, cfg, list(islice(openings, at_once)))
            prompts = [tokens_of(cfg, asking(cfg, one)) for one in questions]
            replies = continued(net, cfg, prompts, REPLY_TOKENS)
            chats += [
                [~one for one in prompt] + reply for prompt, reply in zip(prompts, replies, strict=True)
            ]
    return chats


def _questions(net: Any, cfg: Config, openings: list[str]) -> list[str]:
    before = asking(cfg, _PLACE).partition(_PLACE)[0]
    prompts = [tokens_of(cfg, before + one) for one in openings]
    written = continued(net, cfg, prompts, QUESTION_TOKENS, is_drawn=True)
    tokenizer = vocabulary.text_encoder(cfg).tokenizer
    texts = (opening + tokenizer.decode(rest) for opening, rest in zip(openings, written, strict=True))
    return [_QUESTION.findall(one)[0] for one in texts]


def _read(file: Path) -> list[Tokens]:
    try:
        return msgspec.json.decode(caches.load(file) or b"", type=list[Tokens])
    except ValueError:
        return []


def _write(file: Path, chats: list[Tokens]) -> None:
    with suppress(OSError):  # they can be written again
        caches.store(file, msgspec.json.encode(chats))
