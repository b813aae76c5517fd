"""Recommends an open model to continue, and whether to train all of its weights."""

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

from msgspec import Struct

from p2ptrain.data import base_model
from p2ptrain.data.shards.text import Survey
from p2ptrain.data.storage.hub import SHORT_NAMES
from p2ptrain.data.tokens import extension
from p2ptrain.data.tokens.corpus import read_tokenizer
from p2ptrain.planning import continuing
from p2ptrain.planning.footprint import Dimensions, Footprint, of_dimensions
from p2ptrain.planning.hardware import Hardware
from p2ptrain.planning.text import GROUP_CONTEXT, TOKENS_PER_PARAMETER_MIN, TUNING_EPOCHS, Amount, amount
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import SHARED, Manifest, Settings
from p2ptrain.protocol.types import Seconds
from p2ptrain.tasks.text import TUNING_CONTEXT, Config


class Base(NamedTuple):
    """From its `config.json`, so that a plan needs no transformers. All are tied, and stored in 16 bits."""

    name: str
    layers: int
    width: int
    hidden: int
    queries: int
    keys: int
    vocabulary: int
    qk_norm: bool
    licence: str = "Apache-2.0"

    def footprint(self, lora: int, context: int, new_tokens: int = continuing.NEW_TOKENS) -> Footprint:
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
        cfg = Config(model=self.name, lora=lora, context=context, new_tokens=new_tokens)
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

HIGHER_RANKS = (96, 128, 192, 256)
TOKENS_PER_VALUE = 20
"""A run with more tokens for each trained value gets a higher rank, as a model from scratch gets a larger
size. At 48, twice the rank closed nearly half of the gap to all weights (measured on a tiny model)."""

ALL_WEIGHTS_FROM = 3.0
"""Tokens for each parameter. In equal time, adapters were a little better at 1. At 10, all weights beat even
those of a base three times as large (measured on tiny models)."""

GENERAL_TEXT = "fineweb-edu"
GENERAL_SHARE = 0.1
"""Text like that which the base was trained on, so that it forgets less."""

PASSES_MIN = 2
STEP_EXAMPLES = 16


class Text(NamedTuple):
    """A text as a base reads it. Unless `is_counted`, the base's tokeniser was not at hand."""

    amount: Amount
    new_tokens: int = continuing.NEW_TOKENS
    is_counted: bool = False


class Choice(NamedTuple):
    """A base, and how it would be trained. `lora` is 0 for all weights."""

    base: Base
    lora: int
    text: Text
    model: Footprint


class Recommendation(Struct, frozen=True):
    """Times are those of all members added up. `manifest` has the plan, and pins no files."""

    model: str
    licence: str
    parameters: int
    lora: int
    seconds: Seconds
    scratch_seconds: Seconds
    available_seconds: Seconds
    is_counted: bool
    is_text_short: bool
    manifest: Manifest


def choose(hardware: Hardware, read: Callable[[Base], Text], available_s: Seconds) -> Choice | None:
    """Return all weights of a base if the run is long enough for them to win, or else adapters."""
    # The bases of a family have one tokeniser.
    read_once = cache(lambda vocabulary: read(next(one for one in BASES if one.vocabulary == vocabulary)))
    for lora in (0, RANK):
        choice, tokens = _largest(hardware, lora, lambda base: read_once(base.vocabulary), available_s)
        if choice and lora:
            return _with_rank(choice, hardware, tokens)
        if choice and tokens >= ALL_WEIGHTS_FROM * choice.model.parameters:
            return choice
    return None


def _largest(
    hardware: Hardware, lora: int, read: Callable[[Base], Text], available_s: Seconds
) -> tuple[Choice | None, float]:
    """Return the largest base that fits and that the hours suffice for, and the tokens that it would train.

    They suffice if it reads the text twice, or as many tokens as its size needs from scratch. A CPU gets only
    the smallest.
    """
    context = GROUP_CONTEXT if hardware.is_gpu else TUNING_CONTEXT
    for base in reversed(BASES if hardware.is_gpu else BASES[:1]):
        if hardware.layout(base.footprint(lora, context), 1) is None:
            continue
        text = read(base)
        model = base.footprint(lora, context, text.new_tokens)
        once = text.amount.text_bytes / text.amount.token_bytes / (1 - GENERAL_SHARE)
        tokens = min(TUNING_EPOCHS * once, available_s / token_s(model, hardware))
        if tokens >= min(PASSES_MIN * once, TOKENS_PER_PARAMETER_MIN * model.parameters):
            return Choice(base, lora, text, model), tokens
    return None, 0.0


def _with_rank(choice: Choice, hardware: Hardware, tokens: float) -> Choice:
    """Raise the rank while the run has more tokens than the adapters can hold, and the GPU has room."""
    for rank in HIGHER_RANKS:
        model = choice.base.footprint(rank, choice.model.context, choice.text.new_tokens)
        if tokens <= TOKENS_PER_VALUE * choice.model.adapters or hardware.layout(model, 1) is None:
            break
        choice = choice._replace(lora=rank, model=model)
    return choice


def counted(base: Base, survey: Survey) -> Text | None:
    """Count a text with a base's tokeniser, extended as a swarm's would be. None if the hub fails."""
    try:
        folder = base_model.config_folder(Config(model=base.name), is_ours=True)
        tokenizer = read_tokenizer(folder / "tokenizer.json")
    except P2PTrainError:
        return None
    samples = [one.survey.sample for one in survey.sources]
    found = extension.for_texts(tokenizer, samples, continuing.NEW_TOKENS)
    extended = found.tokenizer if found else tokenizer
    return Text(amount(survey, extended), extended.get_vocab_size() - tokenizer.get_vocab_size(), True)


def is_general_text(settings: Settings) -> bool:
    """Return whether a swarm's text is one of the usual English sets, of the kind that a base has read."""
    source = str(settings.get("source")).partition("@")[0].lower().split("/")[:5]
    return any(source == one.lower().split("/")[:5] for one in SHORT_NAMES.values())


def mixes_in_general_text(settings: Settings) -> bool:
    is_alone = not settings.get("sources") and GENERAL_TEXT not in str(settings.get("source"))
    return is_alone and settings.get("data") == SHARED


def settings_of(choice: Choice, scratch: Settings) -> Settings:
    """Return the settings that a plan needs, for the data of a swarm with the settings `scratch`."""
    base = choice.base
    of_the_data = ("data", "source", "sources", "founders_bytes", "data_bytes")
    return {name: one for name, one in scratch.items() if name in of_the_data} | {
        "model": base.name,
        "licence": base.licence,
        "base_bytes": 2 * base.footprint(0, 1, 0).parameters,
        "recipe": "continue",
        "lora": choice.lora,
        "new_tokens": choice.text.new_tokens,
        "context": choice.model.context,
    }


def token_s(model: Footprint, hardware: Hardware) -> Seconds:
    if not hardware.is_gpu:
        return model.flops_per_token / hardware.flops
    return hardware.gradient_s(model, STEP_EXAMPLES) / (STEP_EXAMPLES * model.context)
