"""Chooses how a base reads conversations, and finds the *marks*: special tokens that it must learn for them.

Pretraining never shows a base its template's tokens. They all end up with nearly the same output row, so
adapters alone cannot make one of them likely, and answers never end (github.com/QwenLM/Qwen3/issues/1064).
"""

import torch
from torch import Tensor

from p2ptrain.data import vocabulary
from p2ptrain.data.config import Config
from p2ptrain.data.shards.text import Survey
from p2ptrain.data.sources.reading_report import detail, listed, notify
from p2ptrain.data.tokens.extension import SAMPLE_BYTES
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Settings

TWIN_SHARE = 0.1
"""A token is untrained if another's row is within this share of the usual distance. In SmolLM2-135M, ChatML's
marks have 0.02, a rare special token has 0.25, and the end of a text has 0.6."""

MARKS_MAX = 256
ROWS_AT_ONCE = 8192


def pin_format(cfg: Config) -> Settings:
    """Choose `plain` if the template could never end an answer. Raises ConfigError if ChatML cannot."""
    if cfg.form != "conversation":
        return {}
    added = _added(cfg).values()
    if cfg.chat_format == "chatml" and not set(vocabulary.CHATML_MARKS) <= set(added):
        raise ConfigError("this model's tokeniser lacks the marks of ChatML", "leave out `chat_format`")
    chat = vocabulary.short_chat(vocabulary.settings(cfg))
    if cfg.chat_format or not chat or any(one in chat for one in added):
        return {}
    notify("the model's chat template has no token to end an answer, so conversations are written plainly")
    return {"chat_format": "plain"}


def pin(cfg: Config, survey: Survey, head: Tensor) -> Settings:
    """Return the setting `marks`, with those of earlier stages first. `head` is the base's output layer."""
    added = {at: one for at, one in _added(cfg).items() if at < len(head)}
    special = vocabulary.settings(cfg) if cfg.form else {}
    template = special.get("chat_template", "") + vocabulary.short_chat(special)
    text = "".join(block for one in survey.sources for block in one.survey.sample.spread(SAMPLE_BYTES))
    in_template = [at for at, one in added.items() if one in template]
    in_text = [at for at, one in added.items() if one in text]
    encoder = vocabulary.text_encoder(cfg)
    unknown = _untrained(head, list(dict.fromkeys([encoder.end, *in_template, *in_text]))[:MARKS_MAX])
    if not vocabulary.is_chat_model(cfg):  # it may have seen them, but too rarely
        unknown += [at for at in in_template if at not in (encoder.end, *encoder.begin)]
    ids = list(dict.fromkeys([*cfg.mark_ids, *unknown]))[:MARKS_MAX]
    if not ids:
        return {}
    names = [str(encoder.tokenizer.id_to_token(at)) for at in ids]
    detail(f"these tokens are new to the base, so their embeddings are trained: {listed(names)}")
    return {"marks": " ".join(map(str, ids))}


def _added(cfg: Config) -> dict[int, str]:
    tokens = vocabulary.text_encoder(cfg).tokenizer.get_added_tokens_decoder()
    return {at: one.content for at, one in sorted(tokens.items()) if one.content.strip()}


def _untrained(head: Tensor, ids: list[int]) -> list[int]:
    own = head[ids].float()
    distances = torch.cat([torch.cdist(own, rows.float()) for rows in torch.split(head, ROWS_AT_ONCE)], 1)
    nearest = distances.kthvalue(2, 1).values  # the first is the token itself
    has_twin = nearest < TWIN_SHARE * distances.median(1).values
    return [at for at, found in zip(ids, has_twin.tolist(), strict=True) if found]
