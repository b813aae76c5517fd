"""Finds the data files in a hub repository, and downloads those that cannot be read in parts."""

import glob
import hashlib
import json
import re
import time
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache, partial
from pathlib import Path, PurePosixPath
from typing import Any

from msgspec.structs import replace

from p2ptrain.data.loaders import files, images
from p2ptrain.data.loaders.download import StderrProgress
from p2ptrain.data.sources import layout, packed
from p2ptrain.data.sources.reading_report import detail, listed, notify
from p2ptrain.data.storage import hub
from p2ptrain.data.storage.index import SOURCES_MAX, HubFile, HubRange, HubSet
from p2ptrain.display.formatting import human_bytes
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import MIB
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import clean
from p2ptrain.system import durable, full_disk
from p2ptrain.trainer.data.folders import HUB_PREFIX

DOWNLOAD_BYTES_MAX = 5 * 10**9
PIECE_BYTES = 16 * MIB
ATTEMPTS = 6
_RETRY_FIRST_S = 1.0

SPLITS = {"train": "train|training", "validation": "validation|valid|val|dev", "test": "test|testing|eval"}
"""The words by which the hub recognises splits in the names of files and folders."""

NOT_DATA = layout.NOT_DATA

_COPIED = re.compile(r"(?P<subset>[^/]+)/(?:partial-)?(?P<split>[^/]+?)(?:-part\d+)?/\d{4}\.parquet")
_PARTIAL = re.compile(r"/partial-[^/]+/\d{4}\.parquet$")


def patiently[T](request: Callable[[], T]) -> T:
    """Repeat a request as the hub's rate limit asks, and after a fault with growing waits. Raises HubError.

    huggingface_hub's `http_backoff` covers neither all its calls nor a download that breaks off.
    """
    for attempt in range(ATTEMPTS - 1):
        try:
            return request()
        except hub.HubError as error:
            if not (error.wait_s or isinstance(error, hub.PassingError)):
                raise
            wait_s = error.wait_s or _RETRY_FIRST_S * 2**attempt
            notify(f"{error.message}: waiting {wait_s:.0f} s")
            time.sleep(wait_s)
    return request()


@lru_cache(maxsize=SOURCES_MAX)
def listing(address: str) -> hub.Listing:
    return patiently(partial(hub.list_files, address))


def settings_of(address: str) -> Settings:
    """Return the settings that say where a swarm's data comes from."""
    pinned, licence = listing(address)
    return {"source": hub.at_revision(address, pinned), "data_licence": licence}


def suffix_of(file: HubFile) -> str:
    return PurePosixPath(packed.unpacked_name(file.path.lower())).suffix


def split_of(path: str) -> str:
    """Return the split that a path names, or ""."""
    words = re.split(r"[^a-z]+", path.lower())
    return next(
        (split for word in reversed(words) for split in SPLITS if word in SPLITS[split].split("|")), ""
    )


def data_files(address: str, kinds: Sequence[Collection[str]], subset: str = "") -> dict[str, list[HubFile]]:
    """Return each split's files, and print that choice. For the arguments, see `layout.py`.

    Raises:
        ConfigError: there are none, or the user must choose.
    """
    listed_files = listing(address).hub.files
    inner = hub.path_of(address)
    is_one_file = [one.path for one in listed_files] == [inner]
    present = {one.path.removeprefix(f"{inner}/"): one for one in listed_files}
    sizes = {path: one.size_bytes for path, one in present.items()}
    subset = _with_address(subset, address)
    choice = layout.choose(sizes, _card(address), kinds, ":all" if is_one_file else subset)
    choice.check(address, present, kinds)
    detail(str(choice))
    if any(map(_PARTIAL.search, (present[one].path for one in choice.splits["train"]))):
        notify("this is a partial copy: the hub converts only the first 5 GB of a split")
    unused = set(present).difference(*choice.splits.values())
    if others := sorted(one for one in unused if not NOT_DATA.fullmatch(one)):
        notify(f"left out other files: {listed(others)}")
    return {split: [present[one] for one in paths] for split, paths in choice.splits.items()}


def _with_address(subset: str, address: str) -> str:
    """Join the setting `subset` with what the address says. Raises ConfigError if they differ."""
    parts = zip(subset.partition(":")[::2], hub.subset_of(address).partition(":")[::2], strict=True)
    joined = []
    for typed, pasted in parts:
        if typed and pasted and typed.lower() != pasted.lower():
            raise ConfigError(
                f"the address says `{clean(pasted)}`, but `--set subset` says `{clean(typed)}`",
                "leave out one",
            )
        joined.append(typed or pasted)
    return ":".join(joined).rstrip(":")


def _card(address: str) -> dict[str, Any]:
    """An address with a path has none: the user has chosen the files."""
    source = listing(address).hub
    for file in source.files:
        if file.path == layout.CARD and file.size_bytes:
            return _read_card(source.repository, source.revision, file)
    return {} if hub.path_of(address) else _card_of_copy(source)


def _card_of_copy(source: HubSet) -> dict[str, Any]:
    """The hub's Parquet copy of a data set has no card, but a folder for each subset and split."""
    found = [_COPIED.fullmatch(one.path) for one in source.files if not NOT_DATA.fullmatch(one.path)]
    subsets: dict[str, list[dict[str, str]]] = {}
    for one in filter(None, found):
        subsets.setdefault(one["subset"], []).append({"split": one["split"], "path": one[0]})
    is_copy = source.branch == hub.PARQUET_REVISION or any(one and one["split"] == "train" for one in found)
    configs = [{"config_name": name, "data_files": some} for name, some in subsets.items()]
    return {"configs": configs} if is_copy and all(found) else {}


@lru_cache(maxsize=1)
def _read_card(repository: str, revision: str, file: HubFile) -> dict[str, Any]:
    part = HubRange(0, 0, min(file.size_bytes, layout.CARD_BYTES_MAX))
    return layout.read_card(patiently(partial(hub.read_range, HubSet(repository, revision, (file,)), part)))


def check_one_set(address: str, training: list[HubFile]) -> None:
    """Raise ConfigError if the top of a repository has several folders of data: variants, as a rule."""
    folders = sorted({one.path.partition("/")[0] for one in training if "/" in one.path})
    if len(folders) > 1 and not _card(address).get("configs"):
        raise ConfigError(
            f"{address} holds several data sets: {listed(folders)}",
            f"choose one, as in {address}/{listed(folders[:1])}",
        )


def download_pictures(address: str, subset: str = "") -> Path:
    """Download a repository of image folders. Raises ConfigError."""
    return download(
        address, [one for found in data_files(address, [images.SUFFIXES], subset).values() for one in found]
    )


def download_table(address: str, subset: str = "") -> Path:
    """Download a repository's table, or a folder with the tables of its splits. Raises ConfigError."""
    splits = data_files(address, [(".csv", ".tsv"), (".parquet",), (".xlsx",)], subset)
    if len(splits["train"]) > 1 and not all(split_of(one.path) for one in splits["train"]):
        raise ConfigError(
            f"{address} holds several tables: {listed(one.path for one in splits['train'])}",
            "add the path of one to the address",
        )
    check_one_set(address, splits["train"])
    folder = download(address, wanted := [one for some in splits.values() for one in some])
    return folder if len(wanted) > 1 else next(files.walk(folder))


def download(address: str, wanted: list[HubFile]) -> Path:
    """Download whole files, check their hashes and return their folder. Raises ConfigError."""
    source = replace(listing(address).hub, files=tuple(wanted))
    total = sum(one.size_bytes for one in wanted)
    if total > DOWNLOAD_BYTES_MAX:
        raise ConfigError(
            f"{address} cannot be read in parts, and its {human_bytes(total)} are too much to download",
            f"name one file, or the hub's Parquet copy of its first 5 GB: "
            f"{HUB_PREFIX}{source.repository}@{hub.PARQUET_BRANCH}",
        )
    key = hashlib.sha256(repr(wanted).encode()).hexdigest()[:16]
    folder = files.cache() / "hub" / key
    done = 0
    with StderrProgress(f"downloading {source.repository}", total) as progress:
        for number, file in enumerate(wanted):
            target = folder / file.path.replace(":", "_")
            if not target.exists() or target.stat().st_size != file.size_bytes:
                with full_disk.filling(target.parent, cleans=True), files.reading(target):
                    _download(source, number, target, lambda count, before=done: progress.at(before + count))  # type: ignore[misc]
            done += file.size_bytes
    return folder


def download_splits(address: str, splits: dict[str, list[HubFile]]) -> Path:
    """Download files, with a card that gives their splits: their names may say otherwise."""
    folder = download(address, [one for some in splits.values() for one in some])
    entries = [
        {"split": name, "path": [glob.escape(one.path.replace(":", "_")) for one in some]}
        for name, some in splits.items()
    ]
    card = f"---\n{json.dumps({'configs': [{'data_files': entries}]}, ensure_ascii=False)}\n---\n".encode()
    file = folder / layout.CARD
    if not file.exists() or file.read_bytes() != card:  # a new time would have the text read again
        durable.write(file, card)
    return folder


def _download(source: HubSet, number: int, target: Path, report: Callable[[int], None]) -> None:
    file = source.files[number]
    git_hash = hashlib.sha1(b"blob %d\0" % file.size_bytes, usedforsecurity=False)
    digest = hashlib.sha256() if len(file.etag) == 64 else git_hash
    target.parent.mkdir(parents=True, exist_ok=True)
    with durable.new_version(target) as new, new.open("wb") as stream:
        for start in range(0, file.size_bytes, PIECE_BYTES):
            part = HubRange(number, start, min(start + PIECE_BYTES, file.size_bytes))
            digest.update(content := patiently(partial(hub.read_range, source, part)))
            stream.write(content)
            report(part.stop)
        if digest.hexdigest() != file.etag:
            raise hub.changed(source, file)
