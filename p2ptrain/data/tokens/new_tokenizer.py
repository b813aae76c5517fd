"""Trains the tokeniser of a new GPT: byte pairs, which can encode any text, for any script."""

from functools import lru_cache

from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

from p2ptrain.data.records.plain import END_TOKEN
from p2ptrain.data.tokens.corpus import END, SAMPLE_BYTES, Corpus

WORDS = "|".join(
    (
        r"(?i:'s|'t|'re|'ve|'m|'ll|'d)",
        r"[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+",
        r"\p{N}",
        r" ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*",
        r"\s*[\r\n]+",
        r"\s+(?!\S)",
        r"\s+",
    )
)
"""Qwen 3.5's way to split words, which keeps marks with their letters. It must be one that llama.cpp has."""

TOKEN_BYTES_MAX = 48
"""Sixteen letters in the scripts that take three bytes for one."""

SAMPLE_BYTES_PER_TOKEN = 512

MULTIPLE = 64
"""GPUs multiply matrices fastest when their sides are multiples of this."""


@lru_cache(maxsize=2)  # the plan has measured the text with it
def train(corpus: Corpus, size: int) -> Tokenizer:
    """Return at most `size` tokens."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.normalizer = normalizers.NFC()  # as the readers do
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(
        [
            pre_tokenizers.Split(Regex(WORDS), "isolated"),
            pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
        ]
    )
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        min_frequency=3,
        max_token_length=TOKEN_BYTES_MAX,
        special_tokens=[END_TOKEN],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    blocks = range(0, len(corpus), 1 + corpus.size // max(SAMPLE_BYTES, SAMPLE_BYTES_PER_TOKEN * size))
    tokenizer.train_from_iterator((one for at in blocks for one in corpus.block(at).split(END)), trainer)
    tokenizer.add_special_tokens([f"<|unused_{at}|>" for at in range(-tokenizer.get_vocab_size() % MULTIPLE)])
    return tokenizer
