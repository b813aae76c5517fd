"""Pictures and table rows as shards."""

import io
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import torch
from PIL import Image, ImageOps
from torch import Tensor

from p2ptrain.data.loaders.download import StderrProgress
from p2ptrain.data.shards.dealing import Rows, deal
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.index import Blob, ShardIndex
from p2ptrain.protocol.caveats import kinds_of
from p2ptrain.protocol.errors import ManifestError

JPEG_QUALITY = 90

JPEG_BYTES_PER_PIXEL = 0.5
"""A rough figure, used only to size the shards."""

PROGRESS_FROM = 2000
"""Fewer examples are cut in a moment."""


def build_index[T](
    splits: Mapping[str, Sequence[T]], item_bytes: float, encode: Callable[[Sequence[T]], tuple[bytes, int]]
) -> ShardIndex:
    """Store each split's items. `encode` returns the bytes of some items, and how many it has used."""
    validation, test = (supply.pack(*encode(splits[name])) for name in ("validation", "test"))
    shards = list[Blob]()
    done = 0
    with StderrProgress("cutting the data", len(splits["train"]), "examples") as progress:
        for items in deal(splits["train"], item_bytes):
            shards.append(supply.pack(*encode(items)))
            done += len(items)
            if len(splits["train"]) >= PROGRESS_FROM and item_bytes > 1000:
                progress.at(done)
    return ShardIndex(validation, test, tuple(shards))


def with_caveats(index: ShardIndex, caveats: Sequence[str], test_groups: Any) -> ShardIndex:
    """Add what every member's score needs. The founder's sentences may name columns that stay at home."""
    groups = np.unique(test_groups, return_inverse=True)[1]
    return msgspec.structs.replace(index, caveats=kinds_of(caveats), groups=tuple(groups.tolist()))


def to_pixels(image: Image.Image) -> Tensor:
    """Return an RGB image as uint8 of shape (3, height, width)."""
    return torch.from_numpy(np.asarray(image).transpose(2, 0, 1).copy())


def to_jpeg(image: Image.Image, side: int) -> bytes:
    """Encode the central square, at most `side` pixels wide. The camera's metadata is left behind."""
    content = io.BytesIO()
    side = min(side, *image.size)
    ImageOps.fit(image, (side, side)).save(content, "JPEG", quality=JPEG_QUALITY, subsampling=0)
    return content.getvalue()


def open_pictures(side: int, classes: int, content: bytes, count: int) -> Rows:
    """Open a list of JPEG images with labels, as uint8 of shape (3, side, side) and an int64 scalar."""
    try:
        pictures = msgspec.msgpack.decode(content, type=list[tuple[bytes, int]])
    except msgspec.DecodeError as error:
        raise ManifestError(f"a shard of pictures cannot be read: {error}") from None
    if len(pictures) != count or not all(0 <= label < classes for _, label in pictures):
        raise ManifestError("a shard of pictures does not match the swarm's settings")

    def example(row: int, _epoch: int) -> tuple[Tensor, Tensor]:
        jpeg, label = pictures[row]
        with Image.open(io.BytesIO(jpeg), formats=["JPEG"]) as image:
            if max(image.size) > side:
                raise ManifestError("a shard of pictures does not match the swarm's settings")
            return to_pixels(ImageOps.fit(image.convert("RGB"), (side, side))), torch.tensor(label)

    return example


def rows_to_bytes(rows: npt.NDArray[np.float32]) -> bytes:
    """Encode float32 of shape (rows, columns) column by column, which compresses better."""
    return rows.T.astype("<f4").tobytes()


def rows_from_bytes(content: bytes, count: int, columns: int) -> Tensor:
    """Undo `rows_to_bytes`. Raises ManifestError."""
    if len(content) != 4 * count * columns:
        raise ManifestError("a shard of the table does not match the swarm's settings")
    return torch.from_numpy(np.frombuffer(content, "<f4").reshape(columns, count).T.astype(np.float32))
