"""Returns each reply to whoever has asked for it. A reply that nobody here expects is the strategy's."""

from collections.abc import Callable
from typing import Any

from p2ptrain.membership.blob_index import BlobIndex
from p2ptrain.protocol.effects import Effect, Fetch
from p2ptrain.protocol.types import BlobId

Then = Callable[[Any], list[Effect]]
"""Handles a reply, which may be a failure."""


class Requests:
    """The tags, timers and downloads of the node's own parts. Tags never change: journals store them."""

    def __init__(self, blobs: BlobIndex) -> None:
        self._blobs = blobs
        self._by_tag: dict[str, Then] = {}
        self._by_blob: dict[BlobId, list[Then]] = {}

    def expect(self, tag: str, then: Then) -> None:
        """Send every reply with this tag to `then`, and every timer with this key."""
        self._by_tag[tag] = then

    def asker_of(self, tag: str) -> Then | None:
        return self._by_tag.get(tag)

    def download(self, fetch: Fetch, then: Then) -> list[Effect]:
        """Return the download, unless it is under way. It takes none of the strategy's places."""
        is_under_way = self.is_downloading(fetch.blob) or self._blobs.is_fetching(fetch.blob)
        self._by_blob.setdefault(fetch.blob, []).append(then)
        return [] if is_under_way else [fetch]

    def is_downloading(self, blob: BlobId) -> bool:
        return blob in self._by_blob

    def end_download(self, blob: BlobId) -> list[Then]:
        """Return who has asked for a download that has ended."""
        return self._by_blob.pop(blob, [])

    def forget_downloads(self) -> None:
        self._by_blob = {}
