"""The swarm's shards as the data sets that a task returns."""

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

import torch
from torch.utils.data import Dataset

from p2ptrain.data.batches.mixture import Turns
from p2ptrain.data.batches.selection import StreamSelection
from p2ptrain.data.batches.shard_set import ShardSet, Source
from p2ptrain.data.batches.stream import ShardStream
from p2ptrain.data.own_files import OwnFilesConfig
from p2ptrain.data.shards.dealing import Decode, Rows
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.index import ShardIndex, load_index
from p2ptrain.protocol.caveats import sentences_of
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data.loader import Collate, Selection, Streamed
from p2ptrain.trainer.process.messages import Setup


class HeldOutShard(Dataset[Any]):
    """The swarm's validation or test examples, fetched at their first use."""

    def __init__(self, index: ShardIndex, split: str, decode: Decode) -> None:
        self._blob = index.test if split == "test" else index.validation
        self._decode = decode
        self._what = f"the swarm's {split} data"
        self.caveats = tuple(sentences_of(index.caveats))
        self.groups = index.groups if split == "test" and index.groups else None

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


class HeldOutMixture(Dataset[Any]):
    """Held-out examples of several sources by their weights, as many as the longest has by itself."""

    def __init__(self, parts: Sequence[HeldOutShard], weights: Sequence[int]) -> None:
        self.parts = parts
        self._turns = Turns(weights)

    def __len__(self) -> int:
        return max(map(len, self.parts))

    def __getitem__(self, index: int) -> Any:
        index = range(len(self))[index]
        source = self._turns.source(index)
        part = self.parts[source]
        # The examples come from all over a part. One with too few repeats them, and so keeps its weight.
        return part[self._turns.before(source, index) * len(part) // self._turns.before(source, len(self))]


class ShardedData(ShardSet, Streamed):
    """Training data from which each member takes its own `ShardStream`."""

    def _select(
        self,
        setup: Setup,
        end: float,
        device: torch.device,
        collate: Collate | None,
        notify: Callable[[str], None],
    ) -> Selection:
        stream = ShardStream(self, setup.seed, setup.slot, notify, is_divided=setup.divides_data)
        stream.use_cache(setup.data_cap, end)
        return StreamSelection(stream, device, collate)


def dataset(
    cfg: OwnFilesConfig, split: str, decode: Decode, read: Callable[[int], bytes] | None = None
) -> Dataset[Any]:
    """Return a split of the swarm's data, which has one `Source`."""
    return mixed([Source(load_index(cfg.shards), decode, read)], split)


def mixed(sources: Sequence[Source], split: str) -> Dataset[Any]:
    if split == "train":
        return ShardedData(*sources[0], others=sources[1:])
    parts = [HeldOutShard(index, split, decode) for index, decode, _ in sources]
    return parts[0] if len(parts) == 1 else HeldOutMixture(parts, [one.shards.weight for one in sources])
