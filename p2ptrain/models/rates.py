"""The learning rates of a pretrained language model."""

from math import sqrt

from p2ptrain.data.config import Config

TUNING_RATE = 5e-5
TUNING_ADAPTER_RATE = 1e-3

ADAPTER_RATE = 3e-3
"""Divided by the root of the rank. At rank 8 this is the rate of a fine-tune."""


def for_adapters(rank: int) -> float:
    return float(f"{ADAPTER_RATE / sqrt(rank):.2g}")


def for_tuning(cfg: Config) -> float:
    """Return the rate of a fine-tune. That of a later stage must not undo what the adapters have learnt."""
    if not cfg.lora:
        return TUNING_RATE
    return for_adapters(cfg.lora) if cfg.start or cfg.recipe == "continue" else TUNING_ADAPTER_RATE
