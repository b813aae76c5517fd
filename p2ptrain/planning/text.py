"""Chooses a language model's size and context, and the length of its run, from the text and the hardware."""

from math import ceil, log2
from typing import NamedTuple

from tokenizers import Tokenizer

from p2ptrain.coordination import gain
from p2ptrain.data.shards.text import Survey
from p2ptrain.data.tokens.corpus import END, Corpus
from p2ptrain.models.gpt import SIZES, LlamaSize
from p2ptrain.planning.footprint import Layout, of_gpt
from p2ptrain.planning.group import AT_ONCE_MAX, CYCLES, Group
from p2ptrain.planning.hardware import Hardware
from p2ptrain.protocol.limits import MIB
from p2ptrain.protocol.types import Seconds
from p2ptrain.tasks.text import Config

TOKENS_PER_PARAMETER = 20
"""The best use of a given amount of computation (Hoffmann 2022, arXiv 2203.15556)."""

TOKENS_PER_PARAMETER_MIN = 8
"""Sizes are about three times apart. Where the text or the days are fixed, a size with this many is no
further from the best ratio than the next smaller one."""

EPOCHS_MAX = 4
"""Up to here, repeated text is nearly as good as new (Muennighoff 2023, arXiv 2305.16264). On 1 MB of text,
the size `1m` is already worse after 7 passes than after 3.5 (measured)."""

TUNING_EPOCHS = 3
"""For a pretrained model: the default of transformers' `Trainer`."""

GPU_HOURS, CPU_HOURS = 72, 12
"""The longest plan for the founder alone: a long weekend, or a night (guess)."""

STEPS_MIN = 50

BYTES_PER_TOKEN = 3.5
"""Between that of a small vocabulary and a large one, for English. It stands in until the text is known."""

_MEASURED_BLOCKS, _MEASURED_CHARS = 64, 4000

CONTEXT_MIN, TUNING_GPU_CONTEXT = 128, 512

GROUP_CONTEXT = 1024
"""The least for a group with GPUs. Its model is meant to chat, and a few turns fill 512 tokens."""


def choose_size(
    cfg: Config,
    hardware: Hardware,
    text_bytes: float,
    sample: Corpus | None,
    tokens: int,
    token_bytes: float = BYTES_PER_TOKEN,
) -> str:
    """Return the largest size that the text, or `tokens` if given, can fill in time and that fits memory."""
    available = tokens or EPOCHS_MAX * text_bytes / token_bytes
    least = TOKENS_PER_PARAMETER if tokens else TOKENS_PER_PARAMETER_MIN

    def suits(name: str) -> bool:
        size = shape(name, cfg, hardware, sample)
        needed = min(TOKENS_PER_PARAMETER * size.parameters, available)
        batch = max(cfg.batch_size, size.step_tokens // size.context)
        seconds = needed / (batch * size.context) * hardware.step_s(size, batch, cfg.optimizer)
        return (
            least * size.parameters <= available
            and fits(size, hardware)
            and bool(tokens or seconds <= _seconds_max(hardware))
        )

    return cfg.size or next((name for name in reversed(SIZES) if suits(name)), next(iter(SIZES)))


def size_for_group(
    cfg: Config, hardware: Hardware, available: float, sample: Corpus | None, group: Group
) -> str:
    """Return the largest size that a group can fill, with at most `available` tokens."""

    def suits(name: str) -> bool:
        size = shape_for_group(name, cfg, hardware, sample)
        batch = max(1, size.step_tokens // size.context)
        step_tokens = batch * size.context
        signal = gain.signal_share(step_tokens, gain.critical_tokens(size.parameters))
        together = min(group.people, AT_ONCE_MAX)
        steps = group.steps(hardware.step_s(size, batch, cfg.optimizer)) / together
        worth = steps * step_tokens * gain.speedup(together, signal, CYCLES)
        return fits(size, hardware) and TOKENS_PER_PARAMETER_MIN * size.parameters <= min(worth, available)

    return cfg.size or next((name for name in reversed(SIZES) if suits(name)), next(iter(SIZES)))


def passes_max(cfg: Config) -> int:
    return TUNING_EPOCHS if cfg.model else EPOCHS_MAX


def tokens_for_group(cfg: Config, text_tokens: float, step_s: Seconds, group: Group) -> int:
    """Return the length that fills a group's days, if the text allows. It is rounded down to two digits."""
    step_tokens = cfg.batch_size * (cfg.example_tokens or cfg.context)
    wanted = min(group.steps(step_s) * step_tokens, passes_max(cfg) * text_tokens)
    tokens = int(max(wanted, STEPS_MIN * step_tokens))
    return tokens - tokens % int(10 ** (len(str(tokens)) - 2))


class Amount(NamedTuple):
    """The bytes that can be read before any source repeats, and the mean bytes of a token."""

    text_bytes: float
    token_bytes: float


def amount(survey: Survey, tokenizer: Tokenizer) -> Amount:
    measured = [(one, _token_bytes(one.survey.sample, tokenizer)) for one in survey.sources]
    tokens = min(one.survey.text_bytes / token_bytes / one.share for one, token_bytes in measured)
    mean = sum(one.share * token_bytes for one, token_bytes in measured)
    return Amount(tokens * mean, mean)


def available_s(hardware: Hardware, group: Group | None) -> Seconds:
    """Return the time of all members together."""
    return 3600 * group.people * group.hours * group.days if group else _seconds_max(hardware)


def _token_bytes(sample: Corpus, tokenizer: Tokenizer) -> float:
    """Measure the bytes of a token, on blocks from all over a text."""
    numbers = range(0, len(sample), 1 + len(sample) // _MEASURED_BLOCKS)
    blocks = [sample.block(at)[:_MEASURED_CHARS] for at in numbers]
    tokens = sum(map(len, tokenizer.encode_batch_fast(blocks, add_special_tokens=False)))
    return min(sum(len(one.encode()) for one in blocks) / tokens, 1e3) if tokens else BYTES_PER_TOKEN


def shape(name: str, cfg: Config, hardware: Hardware, sample: Corpus | None) -> LlamaSize:
    """Return a size with its context: twice the usual on a GPU with room, but not far beyond a document."""
    size = cfg.size_named(name)
    longer = size._replace(context=2 * size.context)
    context = (longer if hardware.is_gpu and fits(longer, hardware) else size).context
    return size._replace(context=cfg.context or min(context, _useful_context(sample)))


def shape_for_group(name: str, cfg: Config, hardware: Hardware, sample: Corpus | None) -> LlamaSize:
    """Like `shape`, with at least `GROUP_CONTEXT`. Its `step_tokens` are those of the shorter context."""
    size = shape(name, cfg, hardware, sample)
    return size._replace(
        context=cfg.context or max(size.context, GROUP_CONTEXT * hardware.is_gpu),
        step_tokens=size.step_tokens or cfg.batch_size * size.context,
    )


def tuning_context(cfg: Config, hardware: Hardware) -> int:
    """Return the context for a pretrained model; 0 leaves it to the task."""
    return cfg.context or TUNING_GPU_CONTEXT * hardware.is_gpu


def choose_tokens(
    cfg: Config,
    hardware: Hardware,
    text_bytes: float,
    parameters: int,
    step_s: Seconds,
    token_bytes: float = BYTES_PER_TOKEN,
) -> int:
    """Return the length of a run, rounded to two digits. `cfg` has its context."""
    text_tokens, step_tokens = (
        text_bytes / token_bytes,
        cfg.batch_size * (cfg.example_tokens or cfg.context),
    )
    wanted = min(TOKENS_PER_PARAMETER * parameters, EPOCHS_MAX * text_tokens)
    if cfg.model:
        wanted = min(TUNING_EPOCHS * text_tokens, _seconds_max(hardware) / step_s * step_tokens)
    return int(float(f"{max(wanted, STEPS_MIN * step_tokens):.2g}"))


def fits(size: LlamaSize, hardware: Hardware) -> bool:
    """Return whether one example fits without computing anything twice."""
    if not hardware.is_gpu:
        return size.memory_bytes(1) <= hardware.memory_bytes
    return hardware.layout(of_gpt(size), 1) == Layout()


def _seconds_max(hardware: Hardware) -> Seconds:
    return 3600.0 * (GPU_HOURS if hardware.is_gpu else CPU_HOURS)


def _useful_context(sample: Corpus | None) -> int:
    """Return the power of two that holds a document of twice the mean length."""
    if sample is None:
        return 1 << 30
    with sample.file.open("rb") as stream:
        text = stream.read(4 * MIB)
    tokens = len(text) / max(1, text.count(END.encode())) / BYTES_PER_TOKEN
    return max(CONTEXT_MIN, 1 << ceil(log2(max(1.0, 2 * tokens))))
