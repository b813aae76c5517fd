"""Lets a language model of transformers go on from several prompts at once."""

from itertools import takewhile
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from p2ptrain.data import vocabulary
from p2ptrain.data.config import Config
from p2ptrain.data.records.kinds import Conversation
from p2ptrain.data.tokens.template import render
from p2ptrain.trainer import sampling
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.weights.evaluate import evaluating

TOP_K = 50

Tokens = list[int]


def asking(cfg: Config, question: str) -> str:
    """Write a question with the cue for its answer. Raises BadRecordError."""
    special = vocabulary.for_prompts(cfg)
    if not (template := special.pop("chat_template", "")):
        return f"{question}\n"
    return render(template, special, Conversation([{"role": "user", "content": question}]), asks=True)[0]


def tokens_of(cfg: Config, text: str) -> Tokens:
    encoder = vocabulary.text_encoder(cfg)
    tokens: Tokens = encoder.tokenizer.encode(text, add_special_tokens=False).ids
    return tokens if "chat_template" in vocabulary.for_prompts(cfg) else encoder.begun(tokens)


def continued(
    net: Any, cfg: Config, prompts: list[Tokens], most: int, *, is_drawn: bool = False
) -> list[Tokens]:
    """Return up to `most` tokens after each prompt, with the one that ends the reply.

    They are the likeliest, or else drawn with torch's generator.
    """
    end = vocabulary.text_encoder(cfg).end
    stops = sampling.stop_tokens(net, end)

    def padded(rows: list[Tokens]) -> torch.Tensor:
        whole = torch.tensor([one[:shared] for one in rows], dtype=torch.int64)
        own = pad_sequence(
            [torch.tensor(one[shared:]) for one in rows], batch_first=True, padding_side="left"
        )
        return torch.cat([whole, own], 1).to(net.device)

    with evaluating(net):
        shared, cache = _common_start(net, prompts)
        given = padded(prompts)
        written = net.generate(
            input_ids=given,
            **({"cache": cache} if shared else {}),
            attention_mask=padded([[1] * len(one) for one in prompts]),
            max_new_tokens=most,
            do_sample=is_drawn,
            repetition_penalty=1.0,
            use_cache=True,
            pad_token_id=end,
            eos_token_id=stops,
            **({"temperature": 1.0, "top_k": TOP_K, "top_p": 1.0} if is_drawn else {}),
        )
    return [_until_stop(one, stops) for one in written[:, given.shape[1] :].tolist()]


def _common_start(net: Any, prompts: list[Tokens]) -> tuple[int, Any]:
    """Read once what all prompts begin with, such as a system message. Return its length and its cache.

    The padding then follows it, which only plain attention can skip: a window or a state would count it.
    """
    columns = zip(*(one[:-1] for one in prompts), strict=False)
    start = [one[0] for one in takewhile(lambda column: len(set(column)) == 1, columns)]
    cache_utils = require("transformers.cache_utils")
    cache = cache_utils.DynamicCache(config=net.config)
    is_plain = cache.layers and all(type(one) is cache_utils.DynamicLayer for one in cache.layers)
    if len(prompts) == 1 or not (start and is_plain and getattr(net, "takes_masks", False)):
        return 0, None
    net.get_decoder()(input_ids=torch.tensor([start], device=net.device), cache=cache, use_cache=True)
    if cache.get_seq_length() != len(start):  # the model has a cache of its own
        return 0, None
    cache.batch_repeat_interleave(len(prompts))
    return len(start), cache


def _until_stop(tokens: Tokens, stops: list[int]) -> Tokens:
    length = next((at + 1 for at, one in enumerate(tokens) if one in stops), len(tokens))
    return tokens[:length]
