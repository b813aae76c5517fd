"""The swarm's shards as the data sets that a task returns."""

from collections.abc import Callable, Iterator
from functools import cached_property, lru_cache
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset

from p2ptrain.tasks._data.batches.selection import StreamSelection
from p2ptrain.tasks._data.batches.stream import ShardStream
from p2ptrain.tasks._data.shards import Decode, Rows
from p2ptrain.tasks._data.storage import supply
from p2ptrain.tasks._data.storage.index import Blob, ShardIndex, load_index
from p2ptrain.tasks.own_files import OwnFilesConfig
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data.loader import Collate, Selection, _Streamed
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import permutation

HUB_SPARES = 2
"""Random shards of a hub data set to try as replacements, before those that any member may send."""


class HeldOutShard(Dataset[Any]):
    """The swarm's validation or test examples, fetched at their first use."""

    def __init__(self, blob: Blob, decode: Decode, what: str) -> None:
        self._blob = blob
        self._decode = decode
        self._what = what

    def __len__(self) -> int:
        return self._blob.examples

    def __getitem__(self, index: int) -> Any:
        return self._rows(range(len(self))[index], 0)

    @cached_property
    def _rows(self) -> Rows:
        store = swarm_files.current()
        reference = self._blob.reference
        content = supply.cache().read(reference) or store.get(reference, self._what).read_bytes()
        return self._decode(supply.unpack(content), len(self))


class ShardedData(_Streamed):
    """The swarm's training examples, numbered shard by shard. A trainer reads them with a `ShardStream`.

    `read` returns a shard's unpacked bytes; by default, those that the founder cut.
    """

    def __init__(self, index: ShardIndex, decode: Decode, read: Callable[[int], bytes] | None = None) -> None:
        self._index = index
        self._decode = decode
        self._read = read or (lambda shard: supply.unpack(supply.read(index.shards[shard].reference)))
        self.counts = np.array(index.counts(), np.int64)
        self.mix = index.mix
        self._ends = np.cumsum(self.counts)
        self._opened = lru_cache(maxsize=1)(self.open)

    def __len__(self) -> int:
        return int(self._ends[-1])

    def __getitem__(self, index: int) -> Any:
        index = range(len(self))[index]
        shard = int(self._ends.searchsorted(index, "right"))
        return self._opened(shard)(index - int(self._ends[shard] - self.counts[shard]), 0)

    def open(self, shard: int) -> Rows:
        """Fetch and decode a shard. Any row may be asked for, so that it can replace a larger one.

        Raises:
            UnavailableError: it cannot be fetched now.
            ManifestError: it is invalid.
        """
        count = int(self.counts[shard])
        rows = self._decode(self._read(shard), count)
        return lambda row, epoch: rows(row % count, epoch)

    def spares(self, shard: int) -> Iterator[int]:
        """Yield replacements for a shard."""
        hub = self._index.hub
        shuffled = permutation(len(self.counts), "spares", shard).numpy()
        if hub is not None:
            shuffled = np.concatenate([shuffled[:HUB_SPARES], shuffled[np.isin(shuffled, hub.opening)]])
        return (int(one) for one in shuffled if one != shard and self.counts[one])

    def _select(
        self,
        setup: Setup,
        end: float,
        device: torch.device,
        collate: Collate | None,
        notify: Callable[[str], None],
    ) -> Selection:
        stream = ShardStream(self, setup.seed, setup.slot, notify)
        stream._use_cache(setup.data_cap, end)
        return StreamSelection(stream, device, collate)


def dataset(
    cfg: OwnFilesConfig, split: str, decode: Decode, read: Callable[[int], bytes] | None = None
) -> Dataset[Any]:
    """Return a split of the swarm's data. For `read`, see `ShardedData`."""
    index = load_index(cfg.shards)
    if split == "train":
        return ShardedData(index, decode, read)
    held_out: Blob = index.test if split == "test" else index.validation
    return HeldOutShard(held_out, decode, f"the swarm's {split} data")
