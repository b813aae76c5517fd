"""A data set with one folder of images per class. Images are decoded on first use and then cached."""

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
from p2ptrain.tasks.loaders.files import walk
from p2ptrain.tasks.own_files.settings import notify, split_of

SPLITS = {
    "train": "train",
    "val": "validation",
    "valid": "validation",
    "validation": "validation",
    "test": "test",
}
LAYOUT_HINT = "use one folder of images per class, such as photos/cats and photos/dogs"
IMAGES_MIN = 8

ImageIndex = list[tuple[Path, str, str]]
"""The file, class and split of each image."""


def find(root: Path) -> ImageIndex:
    """List the images in class folders, which may be inside `train`, `val` and `test` folders.

    Raises:
        ConfigError: there are too few images.
    """
    if not root.is_dir():
        raise ConfigError(f"{root} is a file, not a folder of classes", LAYOUT_HINT)
    paths = [one for one in walk(root) if one.suffix.lower() in images.SUFFIXES]
    return _build_index(root, tuple(paths))


@lru_cache(maxsize=2)
def _build_index(root: Path, paths: tuple[Path, ...]) -> ImageIndex:
    parents = {one: one.relative_to(root).parts[:-1] for one in paths if one.parent != root}
    while (
        parents
        and all(len(at) > 1 for at in parents.values())
        and len({at[0] for at in parents.values()}) == 1
    ):
        parents = {one: at[1:] for one, at in parents.items()}  # strip a folder added by unpacking
    tops = {at[0].lower() for at in parents.values()}
    has_splits = "train" in tops and tops <= SPLITS.keys()
    parents = {one: at for one, at in parents.items() if len(at) > has_splits}
    given = {SPLITS[at[0].lower()] for at in parents.values()} if has_splits else set()
    if len(parents) < len(paths):
        notify(f"left out {len(paths) - len(parents):,} images that are not in a class folder")
    index, unreadable, counts, spelt = ImageIndex(), list[str](), dict[str, int](), dict[str, str]()
    for file, at in parents.items():
        try:
            with files.reading(file):
                images.size_of(file)
        except ConfigError as error:
            unreadable.append(f"{error.message}; {error.hint}")
            continue
        name = clean(files.portable_name(Path(at[has_splits])), 255).strip()
        name = spelt.setdefault(name.casefold(), name)
        split = SPLITS[at[0].lower()] if has_splits else "train"
        if split == "train":
            counts[name] = counts.get(name, -1) + 1
            split = "train" if split_of(counts[name]) in given else split_of(counts[name])
        index.append((file, name, split))
    if unreadable:
        notify(f"left out {len(unreadable):,} images; the first: {unreadable[0]}")
    if len(index) < IMAGES_MIN or len({split for *_, split in index}) < 3:
        raise ConfigError(
            f"{root} has {len(index)} images in class folders, but needs {IMAGES_MIN}, with 3 in one class",
            unreadable[0] if unreadable else LAYOUT_HINT,
        )
    return index


def digest(index: ImageIndex) -> str:
    """Hash the classes, splits and contents of the images."""
    whole = hashlib.sha256()
    for file, name, split in index:
        with files.reading(file), file.open("rb") as stream:
            whole.update(
                f"{name.casefold()}/{split}/".encode() + hashlib.file_digest(stream, "sha256").digest()
            )
    return whole.hexdigest()[:32]


def load_square(file: Path, side: int) -> Tensor:
    """Centre-crop and resize an image to uint8 of shape (3, side, side). Raises ConfigError."""
    content = files.read(file, bytes_max=FILE_BYTES_MAX)
    with files.reading(file):
        image = Image.fromarray(images.decode(content, 3, side))
    return torch.from_numpy(np.array(ImageOps.fit(image, (side, side)))).permute(2, 0, 1).contiguous()


class ImageFolder(Dataset[tuple[Tensor, Tensor]]):
    """Labelled square images of `side` pixels."""

    def __init__(self, examples: list[tuple[Path, int]], side: int) -> None:
        self._files, self._side = [file for file, _ in examples], side
        self.labels = torch.tensor([label for _, label in examples])
        self._cache = files.cache() / "pictures"
        self._damaged: set[int] = set()

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        """Return an example, substituting the next image for a damaged one."""
        for position in range(range(len(self))[index], index + len(self)):
            at = position % len(self)
            try:
                if at not in self._damaged:
                    return self._pixels(self._files[at]), self.labels[at]
            except ConfigError as error:
                self._damaged.add(at)
                notify(f"left out: {error.message}")
        raise ConfigError(f"none of the images can be read, for example {self._files[index]}")

    def _pixels(self, file: Path) -> Tensor:
        with files.reading(file):
            stat, shape = file.stat(), (3, self._side, self._side)
        cache_file = self._cache / f"{images.cache_key(str(file), stat.st_size, stat.st_mtime_ns, shape)}.npy"
        if (cached := images.load_cached(cache_file, shape)) is not None:
            return torch.from_numpy(np.array(cached))
        pixels = load_square(file, self._side)
        with suppress(OSError):
            self._cache.mkdir(parents=True, exist_ok=True)
            # A file that is smaller than its pixels is quick to decode.
            if stat.st_size > pixels.numel() and images.fits_on_disk(self._cache, (10**4, *shape)):
                images.write_cached(cache_file, shape, [pixels.numpy()])
        return pixels
