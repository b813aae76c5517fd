"""Counts how often each shard has stood in for a missing one. A restart must not allow as many again."""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from p2ptrain.system import durable

REPEATS_MAX = 3
"""With its own turn that is four, up to which text is nearly as good as new (arXiv 2305.16264)."""


class Repeats:
    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._counts = Counter[int]()
        if file is not None:
            with suppress(OSError, ValueError, msgspec.DecodeError):
                self._counts.update(msgspec.json.decode(file.read_bytes(), type=dict[int, int]))

    def allowed(self, shards: Iterable[int]) -> list[int]:
        """Return those that may be repeated, the least used first."""
        left = [shard for shard in dict.fromkeys(shards) if self._counts[shard] < REPEATS_MAX]
        return sorted(left, key=self._counts.__getitem__)

    def add(self, shard: int) -> None:
        self._counts[shard] += 1
        if self._file is not None:
            with suppress(OSError):
                durable.write(self._file, msgspec.json.encode(dict(self._counts)))
