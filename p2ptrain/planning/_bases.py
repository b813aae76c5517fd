"""Recommends an open model to continue, where a text is too short to fill the hours from scratch."""

from typing import NamedTuple

from msgspec import Struct

from p2ptrain.planning import _continuing
from p2ptrain.planning._footprint import Dimensions, Footprint, of_dimensions
from p2ptrain.planning.hardware import Hardware
from p2ptrain.planning.text import GROUP_CONTEXT, TUNING_EPOCHS
from p2ptrain.protocol.types import Seconds
from p2ptrain.tasks.text import TUNING_CONTEXT, Config


class Base(NamedTuple):
    """From its `config.json`, so that a plan needs neither the hub nor transformers. All are tied."""

    name: str
    layers: int
    width: int
    hidden: int
    queries: int
    keys: int
    vocabulary: int
    qk_norm: bool
    licence: str = "Apache-2.0"

    def footprint(self, lora: int, context: int) -> Footprint:
        sides = 2 * self.queries + 2 * self.keys + 3 * self.hidden  # of a layer's seven matrices
        in_layers = self.layers * self.width * sides
        dimensions = Dimensions(
            parameters=in_layers + self.vocabulary * self.width,
            in_layers=in_layers,
            matrix_sides=self.layers * (sides + 7 * self.width),
            layers=self.layers,
            width=self.width,
            hidden=self.hidden,
            queries=self.queries,
            keys=self.keys,
            vocabulary=self.vocabulary,
            qk_norm=self.qk_norm,
            is_tied=True,
        )
        cfg = Config(model=self.name, lora=lora, context=context, new_tokens=_continuing.NEW_TOKENS)
        return of_dimensions(dimensions, cfg)


BASES = (
    Base("HuggingFaceTB/SmolLM2-135M", 30, 576, 1536, 576, 192, 49_152, False),
    Base("HuggingFaceTB/SmolLM2-360M", 32, 960, 2560, 960, 320, 49_152, False),
    Base("Qwen/Qwen3-0.6B-Base", 28, 1024, 3072, 2048, 1024, 151_936, True),
    Base("Qwen/Qwen3-1.7B-Base", 28, 2048, 6144, 2048, 1024, 151_936, True),
)
"""Smallest first. None is gated, and all export to GGUF."""

RANK = 64
"""A new language needs far larger adapters than a new style does (guess)."""

GENERAL_TEXT = "fineweb-edu"
GENERAL_SHARE = 0.1
"""Text like that which the base was trained on, so that it forgets less."""

PASSES_MIN = 2
STEP_EXAMPLES = 8


class Recommendation(Struct, frozen=True):
    """`lora` is 0 for all weights. Times are those of all members added up."""

    model: str
    licence: str
    parameters: int
    lora: int
    seconds: Seconds
    scratch_seconds: Seconds
    available_seconds: Seconds


def recommend(
    hardware: Hardware, text_tokens: float, scratch_s: Seconds, available_s: Seconds
) -> Recommendation | None:
    """Return the largest base that fits, and that can read the text twice. A CPU gets only the smallest."""
    for base in reversed(BASES if hardware.is_gpu else BASES[:1]):
        for lora in (0, RANK):
            model = base.footprint(lora, GROUP_CONTEXT if hardware.is_gpu else TUNING_CONTEXT)
            pass_s = text_tokens / (1 - GENERAL_SHARE) * token_s(model, hardware)
            if hardware.layout(model, 1) is not None and PASSES_MIN * pass_s <= available_s:
                seconds = min(TUNING_EPOCHS * pass_s, available_s)
                return Recommendation(
                    base.name, base.licence, model.parameters, lora, seconds, scratch_s, available_s
                )
    return None


def token_s(model: Footprint, hardware: Hardware) -> Seconds:
    if not hardware.is_gpu:
        return model.flops_per_token / hardware.flops
    return hardware.gradient_s(model, STEP_EXAMPLES) / (STEP_EXAMPLES * model.context)
