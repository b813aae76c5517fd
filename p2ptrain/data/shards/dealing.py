"""Cuts a founder's text, pictures or table into shards, and opens them on every member.

A shard holds UTF-8 text, JPEG images or float32 numbers, never anything that is run.
"""

from collections.abc import Callable, Sequence
from math import ceil
from typing import Any

from p2ptrain.data.storage.index import ShardIndex
from p2ptrain.protocol.manifest import Settings
from p2ptrain.trainer.seeds import permutation

Rows = Callable[[int, int], Any]
"""An opened shard: returns the example in a row, for an epoch."""

Decode = Callable[[bytes, int], Rows]
"""Opens an unpacked shard that has this many examples. Raises ManifestError if it is invalid."""

SHARDS = 64
"""Data is cut into about this many shards, so that a new member needs a small part of it to start."""

SHARD_BYTES_MIN = 32_000
SHARD_BYTES_MAX = 2_500_000
"""Before compression. The largest takes under a second on a 20 Mbit/s line."""


def shard_count(size_bytes: float) -> int:
    return max(1, ceil(size_bytes / min(max(size_bytes / SHARDS, SHARD_BYTES_MIN), SHARD_BYTES_MAX)))


def deal[T](items: Sequence[T], item_bytes: float) -> list[list[T]]:
    """Deal items into shards at random, so that each shard is a fair sample however the files were sorted."""
    order = permutation(len(items), "deal").tolist()
    count = min(len(items), shard_count(len(items) * item_bytes))
    return [[items[at] for at in sorted(order[shard::count])] for shard in range(count)]


def settings_of(index: ShardIndex) -> Settings:
    """Save an index, and return the settings that pin it."""
    size_bytes = 0
    for source in index.sources:
        stored: Sequence[Any] = source.hub.files if source.hub else source.shards
        size_bytes += sum(one.size_bytes for one in (*stored, source.validation, source.test))
    settings: Settings = {"shards": index.save(), "data_bytes": size_bytes}
    if index.others:
        settings["founders_bytes"] = sum(one.size_bytes for source in index.sources for one in source.shards)
    return settings
