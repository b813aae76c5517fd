"""Pictures in one folder a class. Each is decoded and scaled when it is first needed, and then cached."""

import hashlib
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor
from torch.utils.data import Dataset

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean
from p2ptrain.tasks.classification import FILE_BYTES_MAX
from p2ptrain.tasks.loaders import files, images
from p2ptrain.tasks.own_files.reading import walk
from p2ptrain.tasks.own_files.settings import role_of, tell

SPLITS = {
    "train": "train",
    "val": "validation",
    "valid": "validation",
    "validation": "validation",
    "test": "test",
}
LAYOUT = "put the pictures of each class into a folder with its name: photos/cats, photos/dogs"
PICTURES_MIN = 8

Album = list[tuple[Path, str, str]]
"""File, class and split of each picture."""


def find(root: Path) -> Album:
    """List a folder of classes, or folders `train`, `val` and `test` of classes.

    Raises:
        ConfigError: there are too few pictures.
    """
    if not root.is_dir():
        raise ConfigError(f"{root} is a file, not a folder of classes", LAYOUT)
    pictures = [one for one in walk(root) if one.suffix.lower() in images.ENDINGS]
    return _sorted_into(root, tuple(pictures))


@lru_cache(maxsize=2)
def _sorted_into(root: Path, pictures: tuple[Path, ...]) -> Album:
    places = {one: one.relative_to(root).parts[:-1] for one in pictures if one.parent != root}
    while (
        places and all(len(at) > 1 for at in places.values()) and len({at[0] for at in places.values()}) == 1
    ):
        places = {one: at[1:] for one, at in places.items()}  # unpacking made a second folder
    tops = {at[0].lower() for at in places.values()}
    has_splits = "train" in tops and tops <= SPLITS.keys()
    places = {one: at for one, at in places.items() if len(at) > has_splits}
    given = {SPLITS[at[0].lower()] for at in places.values()} if has_splits else set()
    if len(places) < len(pictures):
        tell(f"left out {len(pictures) - len(places):,} pictures that lie in no class's folder")
    album, unreadable, counts, spelt = Album(), list[str](), dict[str, int](), dict[str, str]()
    for file, at in places.items():
        try:
            with files.reading(file):
                images.size_of(file)
        except ConfigError as error:
            unreadable.append(f"{error.message}; {error.hint}")
            continue
        name = clean(images.name_of(Path(at[has_splits])), 255).strip()
        name, split = (
            spelt.setdefault(name.casefold(), name),
            SPLITS[at[0].lower()] if has_splits else "train",
        )
        if split == "train":
            counts[name] = counts.get(name, -1) + 1
            split = "train" if role_of(counts[name]) in given else role_of(counts[name])
        album.append((file, name, split))
    if unreadable:
        tell(f"left out {len(unreadable):,} pictures; the first: {unreadable[0]}")
    if len(album) < PICTURES_MIN or len({split for *_, split in album}) < 3:
        raise ConfigError(
            f"{root} has {len(album)} pictures in class folders; it takes {PICTURES_MIN}, 3 of one class",
            unreadable[0] if unreadable else LAYOUT,
        )
    return album


def digest(album: Album) -> str:
    """Return what equal albums have equal."""
    whole = hashlib.sha256()
    for file, name, split in album:
        with files.reading(file), file.open("rb") as stream:
            whole.update(
                f"{name.casefold()}/{split}/".encode() + hashlib.file_digest(stream, "sha256").digest()
            )
    return whole.hexdigest()[:32]


def square(file: Path, side: int) -> Tensor:
    """Return the square in a picture's middle, scaled: uint8, shape (3, side, side). Raises ConfigError."""
    content = files.read(file, most=FILE_BYTES_MAX)
    with files.reading(file):
        picture = Image.fromarray(images.decode(content, 3, side))
    return torch.from_numpy(np.array(ImageOps.fit(picture, (side, side)))).permute(2, 0, 1).contiguous()


class Pictures(Dataset[tuple[Tensor, Tensor]]):
    """Squares of `side` pixels, and their classes."""

    def __init__(self, examples: list[tuple[Path, int]], side: int) -> None:
        self._files, self._side = [file for file, _ in examples], side
        self.labels = torch.tensor([label for _, label in examples])
        self._cache = files.cache() / "pictures"
        self._damaged: set[int] = set()

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        """The next picture stands in for one that turns out to be damaged."""
        for place in range(range(len(self))[index], index + len(self)):
            at = place % len(self)
            try:
                if at not in self._damaged:
                    return self._pixels(self._files[at]), self.labels[at]
            except ConfigError as error:
                self._damaged.add(at)
                tell(f"left out: {error.message}")
        raise ConfigError(f"none of these pictures can be read, such as {self._files[index]}")

    def _pixels(self, file: Path) -> Tensor:
        with files.reading(file):
            stat, shape = file.stat(), (3, self._side, self._side)
        kept = self._cache / f"{images.key(str(file), stat.st_size, stat.st_mtime_ns, shape)}.npy"
        if (cached := images.mapped(kept, shape)) is not None:
            return torch.from_numpy(np.array(cached))
        pixels = square(file, self._side)
        with suppress(OSError):
            self._cache.mkdir(parents=True, exist_ok=True)
            # A file that is smaller than its pixels is quick to decode.
            if stat.st_size > pixels.numel() and images.room(self._cache, (10**4, *shape)):
                images.write(kept, shape, [pixels.numpy()])
        return pixels
