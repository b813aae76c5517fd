"""The recipe for continuing an open model on plain text. That of a short fine-tune would barely move it."""

from math import log2
from statistics import median

import safetensors

from p2ptrain.data import base_model
from p2ptrain.models import pretrained, rates
from p2ptrain.protocol.manifest import Settings
from p2ptrain.tasks.text import Config, survey

TEXT_BYTES_MIN = 500_000
"""With less, one person who names a model is taken to want its style changed, and no more."""

NEW_TOKENS = 8192
STEP_TOKENS_MAX = 65_536

RATE_PER_WEIGHT = 0.002
"""AdamW moves a weight by about the learning rate, so that is a share of the weights' usual size. Those of
SmolLM2 are ten times as large as the customary 0.02. Twice this rate learnt a little faster, and forgot far
more (measured on SmolLM2-135M)."""

WARM_UP_SHARE = 0.05
WARM_UP_MAX = 200

LAST_RATE = 0.02


def applies(cfg: Config, *, has_group: bool) -> bool:
    if survey(cfg).form:
        return False
    if cfg.recipe or cfg.start:  # a stage keeps the swarm's recipe
        return cfg.recipe == "continue"
    is_long = has_group or (not cfg.lora and survey(cfg).text_bytes >= TEXT_BYTES_MIN)
    return is_long and not pretrained.own_size(base_model.config_folder(cfg))


def settings(cfg: Config, member_tokens: float) -> Settings:
    """Return the recipe by which each member trains so many tokens. `lr` is 0 if it needs absent weights.

    A run has about as many steps as a step has tokens. A longer run wants a lower learning rate and a larger
    batch a higher one, so the rate stays.
    """
    step_tokens = min(2 ** round(log2(max(1.0, member_tokens)) / 2), STEP_TOKENS_MAX)
    batch = max(cfg.accumulate, step_tokens // cfg.context)
    warm_up = round(WARM_UP_SHARE * member_tokens / (batch * cfg.context))
    return {
        "batch_size": batch,
        "warmup": min(max(cfg.warmup, warm_up), WARM_UP_MAX),
        "lr": rate(cfg),
        "lr_final": LAST_RATE,
    }


def rate(cfg: Config) -> float:
    if cfg.lora:
        return rates.for_adapters(cfg.lora)
    return float(f"{RATE_PER_WEIGHT * _weight_size(cfg):.2g}")


def _weight_size(cfg: Config) -> float:
    """Return the median root mean square of a model's matrices, by the first row of each."""
    sizes = []
    for path in base_model.folder_of(cfg).glob("*.safetensors") if cfg.base else ():
        with safetensors.safe_open(path, framework="pt") as file:
            matrices = (one for one in map(file.get_slice, file.keys()) if len(one.get_shape()) == 2)
            sizes += [float(one[:1].float().square().mean().sqrt()) for one in matrices]
    return median(sizes or [0.0])
