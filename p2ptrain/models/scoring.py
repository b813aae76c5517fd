"""Scores a language model on all of a text, in bits per byte.

The method is that of lm-evaluation-harness (`loglikelihood_rolling`). Each document follows the token that
begins a text. Every token is predicted once, in windows of the context, and the last window reaches back.
"""

import math
import re
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import IO, Any

import numpy as np
import torch
from msgspec.structs import replace as replace_fields
from tokenizers import Tokenizer
from torch import Tensor
from torch.nn.functional import pad
from torch.nn.utils.rnn import pad_sequence

from p2ptrain.data import base_model, vocabulary
from p2ptrain.data.config import SHORT_ANSWER_TOKENS, Config
from p2ptrain.data.records.collection import Collection, Reader, collect
from p2ptrain.data.records.kinds import TYPED, BadRecordError
from p2ptrain.data.shards.conversations import usable_tokens
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.data.tokens.corpus import read_tokenizer
from p2ptrain.data.tokens.documents import MARGIN_BYTES
from p2ptrain.data.tokens.drawing import passages
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.data.tokens.examples import IGNORED, Example, example_of
from p2ptrain.data.tokens.template import ChatEncoder
from p2ptrain.models import pretrained
from p2ptrain.models.loss import next_token
from p2ptrain.models.packing import whole_answers
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import KIB
from p2ptrain.protocol.types import clean
from p2ptrain.system import hub_client
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.data.folders import parse_path
from p2ptrain.trainer.evaluation import Evaluation
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.weights.evaluate import evaluating, mean_and_error

BATCH_TOKENS = 2048
PIECE_BYTES = 256 * KIB
USUAL_CONTEXT = 1024
"""For a model that is scored alone."""

Window = tuple[Tensor, Tensor]
"""Inputs and their targets, int64 of shape (tokens,). Targets that do not count are `IGNORED`."""


@dataclass(frozen=True)
class Model:
    """A language model with what is needed to score it.

    `first` is the token before each document. With `chat`, only the answers of a conversation count.
    """

    net: Any
    encoder: TextEncoder
    first: int
    context: int
    chat: ChatEncoder | None = None


def of_task(net: Any, cfg: Config, context: int = 0) -> Model:
    limit = pretrained.context_max(base_model.folder_of(cfg)) if cfg.model else 0
    _check_context("this model", context, max(limit, cfg.context))
    encoder = vocabulary.text_encoder(cfg)
    first = encoder.tokenizer.token_to_id(vocabulary.settings(cfg).get("bos_token", ""))
    chat = vocabulary.chat_encoder(cfg) if cfg.knows_answers and cfg.form else None
    return Model(net, encoder, encoder.end if first is None else first, context or cfg.context, chat)


def load(name: str, context: int, device: torch.device) -> Model:
    """Load a folder or a repository with transformers, never with its own code. Raises ConfigError."""
    transformers = require("transformers")
    local = parse_path(name)
    source = str(local) if local.is_dir() else name.removeprefix("https://huggingface.co/").strip("/")
    safe = {"trust_remote_code": False}
    dtype = torch.float32 if device.type == "cpu" else "auto"
    try:
        with hub_client.model_in_cache(source):
            net = transformers.AutoModelForCausalLM.from_pretrained(source, dtype=dtype, **safe)
            tokenizer = transformers.AutoTokenizer.from_pretrained(source, **safe)
        inner = _own_tokenizer(source, net.config.model_type) or tokenizer.backend_tokenizer
        encoder = TextEncoder(inner, tokenizer.eos_token or "\n")
    except (OSError, ValueError, AttributeError, ImportError) as error:
        hint = "name a causal language model on Hugging Face, or the folder of `export --as transformers`"
        raise ConfigError(f"the model {name} cannot be loaded: {clean(str(error), 300)}", hint) from None
    encoder.tokenizer.no_truncation()
    encoder.tokenizer.no_padding()
    net.has_plain_head = pretrained.has_plain_head(net)
    limit = getattr(net.config.get_text_config(), "max_position_embeddings", 0) or context or USUAL_CONTEXT
    _check_context(name, context, limit)
    first = encoder.end if tokenizer.bos_token_id is None else tokenizer.bos_token_id
    return Model(net.to(device), encoder, first, context or min(limit, USUAL_CONTEXT))


def _own_tokenizer(source: str, model_type: str) -> Tokenizer | None:
    """Return a model's `tokenizer.json`, if it has one that counts."""
    try:
        file = require("transformers.utils").cached_file(source, "tokenizer.json", local_files_only=True)
    except OSError:
        return None
    stored = read_tokenizer(Path(file))
    return stored if vocabulary.file_is_right(stored, model_type) else None


def _check_context(name: str, context: int, limit: int) -> None:
    if context > limit:
        raise ConfigError(f"{name} takes at most {limit} tokens, not {context}", f"add --context {limit}")


def score(model: Model, source: Path, reader: Reader) -> Evaluation:
    """Evaluate a model on all of a text.

    The loss is in nats a token, and the examples are windows. Raises ConfigError.
    """
    collection = _whole(model, source, reader)
    started = time.perf_counter()
    collection.contents.account.show(str(collection.contents))
    text = _Text(model)
    with collection.file.open("rb") as stream, evaluating(model.net):
        windows = text.windows(stream, collection.index()[:, 0])
        sums = [_sums(model.net, batch) for batch in _batches(windows)]
    text.account.show()
    if not sums:
        raise ConfigError(f"nothing in {source} can be scored", "; ".join(text.account.lines()[:3]))
    nats, right, tokens, answers = torch.cat(sums, 1)
    loss, error = mean_and_error(nats / tokens, tokens)
    accuracy, accuracy_error = mean_and_error(right / tokens, tokens)
    bits = float(nats.sum()) / math.log(2) / max(1, text.size)
    seconds = time.perf_counter() - started
    measured = Evaluation(loss, error, accuracy, accuracy_error, len(tokens), seconds, bits_per_byte=bits)
    has_answers = model.chat and "document" not in collection.contents.kinds
    is_short = float(tokens.mean()) <= SHORT_ANSWER_TOKENS
    return replace_fields(measured, answers=float(answers.mean())) if has_answers and is_short else measured


def _whole(model: Model, source: Path, reader: Reader) -> Collection:
    reader = replace(
        reader, is_verbatim=True, suffixes=(), has_records=True, splits=False, fine_tunes=bool(model.chat)
    )
    return collect(source, replace(reader, files="", is_earlier=False))


def first_examples(model: Model, source: Path, reader: Reader, count: int) -> list[Example]:
    """Return the first conversations of a text."""
    collection = _whole(model, source, reader)
    with collection.file.open("rb") as stream:
        windows = list(islice(_Text(model).windows(stream, collection.index()[:, 0]), count))
    return [
        {
            "input_ids": torch.cat([inputs, targets[-1:].clamp(min=0)]),
            "labels": pad(targets, (1, 0), value=IGNORED),
        }
        for inputs, targets in windows
        if targets[0] == IGNORED
    ]


class _Text:
    """Cuts records into windows. `size` counts the bytes that those predict."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self.size = 0
        self.account = ReadingReport()

    def windows(self, stream: IO[bytes], ends: Any) -> Iterator[Window]:
        with doing("evaluating", int(ends[-1])) as self._activity:
            for start, end in pairwise(np.append(0, ends)):
                stream.seek(start)
                is_conversation = stream.read(1) == TYPED
                stream.seek(start)
                size = int(end - start) - 1
                if is_conversation:
                    yield from self._answers(stream.read(size))
                else:
                    self.size += size
                    yield from self._rolling(self._tokens(stream, size))

    def _tokens(self, stream: IO[bytes], size: int) -> Iterator[list[int]]:
        encoder = self._model.encoder
        before = ""
        pieces = (one.decode() for one in passages(stream, size, PIECE_BYTES))
        for piece, after in pairwise(chain(pieces, [""])):
            tokens = encoder.encode(before, piece, after[:MARGIN_BYTES])
            yield tokens if before else tokens[len(encoder.begin) :]
            before = piece[-MARGIN_BYTES:]
            self._activity.done = stream.tell()

    def _rolling(self, pieces: Iterator[list[int]]) -> Iterator[Window]:
        context = self._model.context
        tokens = [self._model.first]
        done = 1
        for piece in pieces:
            tokens += piece
            while len(tokens) - done >= context:
                window = torch.tensor(tokens[done - 1 : done + context])
                yield window[:-1], window[1:]
                done += context
            del tokens[: max(0, done - context)]
            done = min(done, context)
        if left := len(tokens) - done:
            window = torch.tensor(tokens[-context - 1 :])
            targets = window[1:].clone()
            targets[:-left] = IGNORED
            yield window[:-1], targets

    def _answers(self, record: bytes) -> Iterator[Window]:
        model = self._model
        assert model.chat is not None
        self._activity.done += len(record)
        try:
            tokens = usable_tokens(model.chat, record, model.context, partial(self.account.note, "record"))
        except BadRecordError as error:
            self.account.leave_out("record", str(error))
            return
        example = example_of(tokens, 1)
        targets = example["labels"][1:]
        self.size += int(_lengths(model.encoder.tokenizer)[targets[targets != IGNORED]].sum())
        yield example["input_ids"][:-1], targets


def _batches(windows: Iterator[Window]) -> Iterator[list[Window]]:
    batch = list[Window]()
    width = 0
    for window in windows:
        if batch and (len(batch) + 1) * max(width, len(window[0])) > BATCH_TOKENS:
            yield batch
            batch = []
            width = 0
        batch.append(window)
        width = max(width, len(window[0]))
    if batch:
        yield batch


def _sums(net: Any, batch: list[Window]) -> Tensor:
    """Return float64 of shape (4, windows): the nats, right guesses, tokens and share of right answers."""
    device = next(net.parameters()).device
    inputs = pad_sequence([one for one, _ in batch], batch_first=True).to(device)
    targets = pad_sequence([one for _, one in batch], batch_first=True, padding_value=IGNORED).to(device)
    nats, likeliest = next_token(net, inputs, targets.flatten().clamp(min=0))
    counts = targets != IGNORED
    terms = nats.view_as(targets) * counts, likeliest.view_as(targets) == targets, counts
    answers = whole_answers(counts, counts & ~terms[1])
    return torch.stack([*(one.sum(1).cpu().double() for one in terms), answers.cpu().double()])


def token_bytes(cfg: Config, batches: Iterable[Any]) -> float:
    """Return the mean bytes of the tokens that the task's loss predicts in these batches."""
    rows = (one if isinstance(one, Tensor) else one["labels"] for one in batches)
    targets = torch.cat([one[:, 1:].flatten().cpu() for one in rows])
    return float(
        _lengths(vocabulary.text_encoder(cfg).tokenizer)[targets[targets != IGNORED]].double().mean()
    )


@lru_cache(maxsize=2)
def _lengths(tokenizer: Tokenizer) -> Tensor:
    """Return each token's bytes. Special tokens have none."""
    known = tokenizer.get_vocab()
    lengths = [0] * (max(known.values()) + 1)
    has_byte_letters = "Ġ" in known and "▁" not in known
    for token, number in known.items():
        if has_byte_letters:
            lengths[number] = len(token)
        else:
            lengths[number] = 1 if re.fullmatch("<0x..>", token) else len(token.replace("▁", " ").encode())
    for number, added in tokenizer.get_added_tokens_decoder().items():
        lengths[number] = 0 if added.special else len(added.content.replace("▁", " ").encode())
    return torch.tensor(lengths)
