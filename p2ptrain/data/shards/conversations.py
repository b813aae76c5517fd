"""Conversations as shards: the founder's as tokens, and those on the hub as records."""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import numpy as np

from p2ptrain.data.records.kinds import END, BadRecordError
from p2ptrain.data.shards import tensors
from p2ptrain.data.shards.dealing import Rows
from p2ptrain.data.storage.index import ShardIndex
from p2ptrain.data.tokens.examples import Example, Examples, example_of, stored_tokens
from p2ptrain.data.tokens.template import ChatEncoder
from p2ptrain.protocol.errors import ManifestError


def build_index(examples: Examples, held: tuple[int, int]) -> ShardIndex:
    """Store the examples. `held` limits those for validation and testing."""

    def encode(spans: Sequence[Any]) -> tuple[bytes, int]:
        return msgspec.msgpack.encode([examples.tokens(one).tobytes() for one in spans]), len(spans)

    spans = examples.spans | {
        name: examples.some(name, n) for name, n in zip(("validation", "test"), held, strict=True)
    }
    return tensors.build_index(spans, 4 * spans["train"][:, 1].mean(), encode)


def open_tokens(vocabulary: int, context: int, answer_tokens: int, content: bytes, count: int) -> Rows:
    try:
        found = [np.frombuffer(one, "<i4") for one in msgspec.msgpack.decode(content, type=list[bytes])]
    except (msgspec.DecodeError, ValueError) as error:
        raise ManifestError(f"a shard of conversations cannot be read: {error}") from None
    if len(found) != count or not all(
        len(one) <= context and (one[1:] >= 0).any() and np.maximum(one, ~one).max() < vocabulary
        for one in found
    ):
        raise ManifestError("a shard of conversations does not match the swarm's settings")
    return lambda row, _epoch: example_of(found[row], answer_tokens)


def usable_tokens(encoder: ChatEncoder, record: bytes, context: int, note: Callable[[str], None]) -> Any:
    """Raises BadRecordError."""
    tokens = stored_tokens(encoder, record + END, note)
    if not (tokens[1:context] >= 0).any():
        raise BadRecordError(f"the answer begins after {context} tokens")
    if len(tokens) > context:
        note(f"cut at {context} tokens")
    return tokens[:context]


def open_records(encoder: ChatEncoder, context: int, answer_tokens: int, content: bytes, count: int) -> Rows:
    """`count` is an estimate, so each epoch goes on where the last ended. Bad records are skipped."""
    records = content.removesuffix(END).split(END)

    def example(row: int, epoch: int) -> Example:
        for ahead in range(len(records)):
            try:
                record = records[(epoch * count + row + ahead) % len(records)]
                return example_of(usable_tokens(encoder, record, context, lambda _: None), answer_tokens)
            except BadRecordError as error:
                reason = str(error)
        raise ManifestError(f"no record of a shard can be used: {reason}")

    example(0, 0)  # a shard that fails now is replaced
    return example
