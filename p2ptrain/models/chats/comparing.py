"""Sets a tuned model's answers beside its base's."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from msgspec import Struct

from p2ptrain.data import vocabulary
from p2ptrain.data.config import Config
from p2ptrain.data.tokens.examples import IGNORED, Example, example_of
from p2ptrain.models import packing, pretrained
from p2ptrain.models.chats.replies import Tokens, asking, continued, tokens_of
from p2ptrain.trainer.weights.evaluate import evaluating

REPLY_TOKENS = 32

GENERAL = (
    "Why is the sea salty?",
    "Who was Marie Curie?",
    "What is the capital of Canada?",
    "How do I boil an egg?",
    "What is 12 times 4?",
    "Translate 'good morning' into Spanish.",
    "Give me a tip for sleeping better.",
    "What does a thermometer measure?",
    "Which is bigger, the Moon or the Earth?",
    "Write a line of Python that prints hello.",
    "When did the Second World War end?",
    "Suggest a name for a dog.",
)


class Reply(Struct, frozen=True):
    """The likeliest replies to a `question`, of which the file has `wanted`. A long one is cut short."""

    question: str
    wanted: str
    model: str
    base: str


class Comparison(Struct, frozen=True):
    """replies: to a few of the user's questions, and last to the general one that has drifted most.

    drift: the share of the tokens in the base's replies to `questions` general ones where the model differs.
    """

    replies: tuple[Reply, ...]
    drift: float
    questions: int = len(GENERAL)


def compare(net: Any, cfg: Config, examples: list[Example]) -> Comparison:
    """Ask both models for the first answer of each example, and some general questions."""
    own = [_first_turn(one) for one in examples]
    general = [tokens_of(cfg, asking(cfg, one)) for one in GENERAL]
    prompts = [prompt for prompt, _ in own]
    with _base_of(net, cfg) as base:
        of_base = continued(base, cfg, general + prompts, REPLY_TOKENS)
    base_general, base_own = of_base[: len(general)], of_base[len(general) :]
    drifts = _drifts(net, general, base_general)
    worst = int(np.argmax(drifts))
    said = continued(net, cfg, [*prompts, general[worst]], REPLY_TOKENS)

    def text(tokens: Tokens) -> str:
        return str(vocabulary.text_encoder(cfg).tokenizer.decode(tokens)).strip()

    replies = [
        Reply(_question(cfg, text(prompt)), text(wanted), text(ours), text(theirs))
        for (prompt, wanted), ours, theirs in zip(own, said, base_own, strict=False)
    ]
    replies.append(Reply(GENERAL[worst], "", text(said[-1]), text(base_general[worst])))
    return Comparison(tuple(replies), float(np.average(drifts, weights=list(map(len, base_general)))))


@contextmanager
def _base_of(net: Any, cfg: Config) -> Iterator[Any]:
    if cfg.lora:
        with net.disable_adapter():
            yield net
    else:
        yield pretrained.load(cfg, 0, 0, vocabulary.new_tokens(cfg)).to(net.device)


def _first_turn(example: Example) -> tuple[Tokens, Tokens]:
    is_trained = [*(example["labels"] != IGNORED).tolist(), False]
    start = is_trained.index(True)
    tokens = example["input_ids"].tolist()
    return tokens[:start], tokens[start : is_trained.index(False, start)]


def _question(cfg: Config, prompt: str) -> str:
    """Take off what the template puts around any question."""
    tokenizer = vocabulary.text_encoder(cfg).tokenizer
    before, _, after = tokenizer.decode(tokens_of(cfg, asking(cfg, GENERAL[0]))).strip().partition(GENERAL[0])
    return prompt.removeprefix(before).removesuffix(after)


def _drifts(net: Any, prompts: list[Tokens], replies: list[Tokens]) -> list[float]:
    chats = ([~one for one in prompt] + reply for prompt, reply in zip(prompts, replies, strict=True))
    batch: Any = packing.collate([example_of(np.array(one), 1) for one in chats])
    with evaluating(net):
        accuracies = packing.loss(net, {name: one.to(net.device) for name, one in batch.items()})[1][
            "accuracy"
        ]
    return [1 - one for one in accuracies.tolist()]
