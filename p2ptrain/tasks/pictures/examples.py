"""A split's examples, from the member's own folders or from the shards of shared pictures."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from torch.utils.data import Dataset

from p2ptrain.data.batches import datasets
from p2ptrain.data.loaders.images import load_picture
from p2ptrain.data.shards import dealing as shared_data
from p2ptrain.data.shards import tensors
from p2ptrain.data.sources import hub_files
from p2ptrain.data.sources.reading_report import notify
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED, Settings
from p2ptrain.tasks.pictures.classes import compare
from p2ptrain.tasks.pictures.config import SCORED_MAX, Config, side_of
from p2ptrain.tasks.pictures.cutting import cut_of
from p2ptrain.tasks.pictures.index import Album, ImageIndex, album_of
from p2ptrain.tasks.pictures.reading import ImageFolder

GROWTH_MAX = 2
"""Own pictures that are added bring their share of held-out ones. So many times the usual are scored."""


def share(cfg: Config, album: Album) -> Settings:
    """Store the images as the model sees them. Their names and full size stay with the founder."""
    side, cut, unreadable = side_of(cfg), cut_of(cfg), set[Path]()

    def stored(file: Path) -> bytes:
        picture = load_picture(file, side)
        if cut and cut.schema.crop_mode != "center":  # the model sees more than the central square
            picture = cut.square(picture, side)
        return tensors.to_jpeg(picture, side)

    def encode(examples: Sequence[tuple[Path, int]]) -> tuple[bytes, int]:
        pictures = []
        for file, label in examples:
            try:
                pictures.append((stored(file), label))
            except ConfigError as error:
                notify(f"left out: {error.message}")
                unreadable.add(file)
        return msgspec.msgpack.encode(pictures), len(pictures)

    splits = {split: examples_of(cfg, album.pictures, split) for split in ("train", "validation", "test")}
    built = tensors.build_index(splits, tensors.JPEG_BYTES_PER_PIXEL * side * side, encode)
    groups = [album.groups[file] for file, _ in splits["test"] if album.groups and file not in unreadable]
    built = tensors.with_caveats(built, album.caveats, groups)
    return shared_data.settings_of(built) | (hub_files.settings_of(cfg.source) if cfg.source else {})


def data(cfg: Config, split: str) -> Dataset[Any]:
    if split == "train":
        compare(cfg)
    if cfg.data == SHARED:
        return datasets.dataset(cfg, split, partial(tensors.open_pictures, side_of(cfg), len(cfg.names)))
    album = album_of(cfg, is_whole=split == "all")
    examples = examples_of(cfg, album.pictures, split)
    folder = ImageFolder(examples, side_of(cfg), cut_of(cfg))
    folder.caveats = album.caveats
    if album.groups and split in ("test", "all"):
        folder.groups = [album.groups[file] for file, _ in examples]
    return folder


def examples_of(cfg: Config, index: ImageIndex, split: str) -> list[tuple[Path, int]]:
    """Return a split's files with their labels. Held-out ones are thinned if there are too many."""
    numbers = {name.casefold(): number for number, name in enumerate(cfg.names)}
    found = [(file, name.casefold()) for file, name, role in index if split in (role, "all")]
    examples = [(file, numbers[name]) for file, name in found if name in numbers]
    limit = SCORED_MAX.get(split, len(examples))
    fits = len(examples) <= limit * (GROWTH_MAX if cfg.data == "own" else 1)
    return examples if fits else examples[:: 1 + len(examples) // limit]
