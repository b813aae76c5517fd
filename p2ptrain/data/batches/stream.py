"""Serves a member's examples from shards, which a thread loads a little ahead of need."""

import time
from collections.abc import Callable, Sequence
from threading import Condition, Thread
from typing import Any

from torch import Tensor
from torch.utils.data import default_collate

from p2ptrain.data.batches.ahead import ReadAhead
from p2ptrain.data.batches.repeats import Repeats
from p2ptrain.data.batches.shard_set import ShardSet
from p2ptrain.data.shards.dealing import Rows
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.cache import CAP_BYTES
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer import activity
from p2ptrain.trainer.process import shard_link

AHEAD = 2
"""Shards loaded before they are needed, or one whole group. One lasts a fast card for several seconds."""

PATIENCE_S: Seconds = 20.0
"""A shard is replaced by another if nobody sends it for this long: enough to connect to members (guess)."""

RETRY_S: Seconds = 1.0


class ShardStream:
    """One member's examples by their position in its `ShardOrder`. `notify` gets messages for the user."""

    def __init__(
        self, data: ShardSet, seed: int, slot: int, notify: Callable[[str], None], *, is_divided: bool = False
    ) -> None:
        self.data = data
        self._notify = notify
        self.is_divided = is_divided
        self._order = data.order(seed, slot, is_divided=is_divided)
        self._changed = Condition()
        self._wanted: Sequence[int] = ()
        self._held: dict[int, Rows] = {}
        self._is_loading = self._is_replacing = False
        self._error: BaseException | None = None
        self._repeats = Repeats(supply.cache().store.folder / "repeats.json" if shard_link.daemon else None)
        self._ahead: ReadAhead | None = None
        self._cached_max = 0
        self._absent: set[int] = set()

    def use_cache(self, cap_bytes: int, end: float) -> None:
        """Fetch a daemon's data from the hub well ahead, but not past the position `end`."""
        files = [one for hub in self.data.hubs for one in hub.files]
        if files and shard_link.daemon is not None:
            shard_bytes = sum(one.size_bytes for one in files) / sum(one.shards for one in files)
            self._cached_max = int((cap_bytes or CAP_BYTES) / max(1.0, shard_bytes))
            # While a shard waits for its turn, as many again are used and as many fetched, and all are newer.
            self._ahead = ReadAhead(self._order, self.data.read, self._cached_max // 3, end)
            self._ahead.start()

    def on_skip(self, skip: int) -> None:
        if self._ahead is not None:
            self._ahead.skip = skip

    def __len__(self) -> int:
        """The examples in one epoch. Positions go on beyond it."""
        return self._order.total

    def __getitem__(self, position: int) -> Any:
        shard, row, epoch = self._order.place(position)
        return (self._held.get(shard) or self._load(shard))(row, epoch)

    def batch_at(self, positions: Tensor) -> Any:
        return default_collate([self[position] for position in positions.tolist()])

    def holds(self, first: int, last: int) -> bool:
        """Return whether the examples from `first` to `last` are in memory."""
        return all(shard in self._held for shard in self._order.shards(first, last, 0))

    def move_to(self, first: int, last: int, timeout_s: Seconds | None) -> bool:
        """Load these examples and the next shards, and drop all others. Return whether they came in time.

        Raises:
            P2PTrainError: no shard can be used.
        """
        if self._ahead is not None:
            self._ahead.move_to(first, time.monotonic())
        with self._changed:
            self._wanted = self._order.shards(first, last, max(1, AHEAD // self.data.mix))
            self._held = {shard: self._held[shard] for shard in self._wanted if shard in self._held}
            if len(self._held) < len(self._wanted) and not self._is_loading:
                self._is_loading = True
                self._error = None
                Thread(target=self._load_wanted, name="shards", daemon=True).start()
            self._changed.wait_for(lambda: self._error or self.holds(first, last), timeout_s)
            if self._error is not None and not self.holds(first, last):
                raise self._error
            return self.holds(first, last)

    def _load_wanted(self) -> None:
        while True:
            with self._changed:
                shard = next((one for one in self._wanted if one not in self._held), None)
                if shard is None or self._error is not None:
                    self._is_loading = False
                    return
            try:
                rows = {shard: self._load(shard)}
                error = None
            except Exception as raised:  # noqa: BLE001 - raised again in the thread that trains
                rows = {}
                error = raised
            with self._changed:
                self._held = self._held | rows
                self._error = error
                self._changed.notify_all()

    def _load(self, shard: int) -> Rows:
        """Open a shard, or another in its place. Only a daemon's trainer waits for one to be available."""
        waits = shard_link.daemon is not None
        deadline = time.monotonic() + (PATIENCE_S if waits and not self._is_replacing else 0.0)
        while True:
            try:
                rows = self.data.open(shard)
                self._is_replacing = False
                self._absent.discard(shard)
                activity.warnings.pop(ShardStream, None)
                return rows
            except (supply.UnavailableError, ManifestError) as error:
                is_invalid = isinstance(error, ManifestError)
                if (is_invalid or time.monotonic() >= deadline) and (spare := self._spare(shard, error)):
                    return spare
                if is_invalid or not waits:
                    raise
            time.sleep(RETRY_S)

    def _spare(self, shard: int, cause: ConfigError | ManifestError) -> Rows | None:
        """Open the shard that has been repeated least. Once all are used up, training must wait."""
        is_missing = isinstance(cause, supply.UnavailableError)
        usual = dict.fromkeys(self.data.spares(shard))
        cached = [one for one in self._order.before(shard, self._cached_max) if one not in self._absent]
        for other in self._repeats.allowed([*usual, *cached]) if is_missing else usual:
            before = supply.may_fetch.set(other in usual)
            try:
                rows = self.data.open(other)
            except supply.UnavailableError, ManifestError:
                self._absent.add(other)
                continue
            finally:
                supply.may_fetch.reset(before)
            self._notify(f"training on shard {other} in place of shard {shard}: {cause.message}")
            self._is_replacing = is_missing
            if is_missing:
                self._repeats.add(other)
                activity.warnings[ShardStream] = f"training repeats data, as some is missing: {cause.message}"
            return rows
        activity.warnings[ShardStream] = f"training must wait for data: {cause.message}"
        return None
