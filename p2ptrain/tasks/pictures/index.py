"""Finds each picture's class and split from its folders, and accounts for every file."""

import hashlib
import os
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from p2ptrain.data.loaders import files, images, phones
from p2ptrain.data.sources import splits
from p2ptrain.data.sources.dividing import Division, Reading, divide, trained_among
from p2ptrain.data.sources.groups import Groups, described
from p2ptrain.data.sources.ledger import Ledger
from p2ptrain.data.sources.reading_report import ReadingReport, listed, notify
from p2ptrain.data.sources.splits import TRAIN, split_named
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.types import clean
from p2ptrain.tasks.pictures import bursts, cohorts
from p2ptrain.tasks.pictures.bursts import Shot
from p2ptrain.tasks.pictures.config import SCORED_MAX, Config, side_of
from p2ptrain.tasks.pictures.cutting import cut_of
from p2ptrain.tasks.pictures.headers import Header, Headers
from p2ptrain.tasks.pictures.likeness import Thumbnails
from p2ptrain.tasks.pictures.squares import Square
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.data import folders

LAYOUT_HINT = "use one folder of images per class, such as photos/cats and photos/dogs"
FIRST_EDITION = "this swarm reads no HEIC, AVIF or over 67 megapixels; convert them, or create a new swarm"
IMAGES_MIN = 8

ImageIndex = list[tuple[Path, str, str]]
"""The file, class and split of each image."""

Folders = dict[Path, tuple[str, ...]]


class Album(NamedTuple):
    """A folder's pictures, their groups if they have any, what whoever reads a score must know, and keys."""

    pictures: ImageIndex
    groups: dict[Path, int]
    caveats: tuple[str, ...]
    keys: dict[Path, int]


@dataclass(frozen=True)
class Rules:
    """How a folder is divided; see the settings. With `is_whole`, all of it is about to be scored.

    class_min: 0 if the pictures are not summarised.
    """

    by_name: bool = True
    ledger: Ledger | None = None
    groups: str = "both"
    holds_groups: bool = True
    is_whole: bool = False
    reads_phones: bool = True
    holds_few: bool = True
    class_min: int = 0
    square: Square | None = field(default=None, compare=False)  # it only saves time


def find(root: Path, *, by_name: bool = True) -> ImageIndex:
    """List the images in class folders. With `by_name`, folders such as `train` and `test` are splits.

    Raises:
        ConfigError: there are too few images, or the layout is unclear.
    """
    return _album(root, Rules(by_name)).pictures


def _album(root: Path, rules: Rules) -> Album:
    if not root.is_dir():
        raise ConfigError(f"{root} is a file, not a folder of classes", LAYOUT_HINT)
    return _build_index(root, tuple(files.walk_names(root)), rules)


class Listing(NamedTuple):
    """The usable pictures: each one's class, the split that its folder names, its header, and its folders."""

    names: dict[Path, str]
    given: dict[Path, int]
    headers: dict[Path, Header]
    folders: Folders

    def keys(self) -> splits.Numbers:
        """Return the lasting key of each picture in `names`."""
        return np.array([self.headers[one].key for one in self.names], np.int64)


def list_pictures(root: Path, paths: Sequence[Path], rules: Rules, report: ReadingReport) -> Listing:
    """Raises ConfigError if the layout is unclear."""
    cached, depth = Headers(root), len(root.parts)
    names, headers, spelt = dict[Path, str](), dict[Path, Header](), dict[str, str]()
    pictures = [one for one in paths if one.suffix.lower() in images.SUFFIXES]
    folders = {one: inside for one in pictures if (inside := one.parts[depth:-1])}
    while len({at[0] for at in folders.values()}) == 1 and all(len(at) > 1 for at in folders.values()):
        folders = {one: at[1:] for one, at in folders.items()}  # strip a folder added by unpacking
    given = _take_splits(folders) if rules.by_name else {}
    with doing("checking the pictures", len(paths)) as activity:
        for activity.done, file in enumerate(paths):
            if isinstance(header := _header(file, folders, given, cached, rules), str):
                report.leave_out("file", header, "/".join(file.parts[depth:]))
                continue
            headers[file], name = header, _class_name(folders[file][0])
            names[file] = spelt.setdefault(name.casefold(), name)
            if len(folders[file]) > 1:
                report.note("file", "in a subfolder, which is no class", "/".join(file.parts[depth:]))
    cached.save()
    return Listing(names, given, headers, folders)


@lru_cache
def _class_name(folder: str) -> str:
    return clean(files.portable_name(Path(folder)), 255).strip()


@lru_cache(maxsize=2)
def _build_index(root: Path, walked: tuple[str, ...], rules: Rules) -> Album:
    paths = list(map(Path, walked))
    names, given, headers, folders = listing = list_pictures(root, paths, rules, report := ReadingReport())

    def leave_out(file: Path, reason: str) -> None:
        report.leave_out("file", reason, file.relative_to(root).as_posix())

    trained = {name for file, name in names.items() if given.get(file, TRAIN) == TRAIN}
    for file in [file for file, name in names.items() if name not in trained]:
        leave_out(file, f"the training folder has no class `{names.pop(file)}`")
    used, index = list(names), ImageIndex()
    lasting = listing.keys()
    keys = _keys(used, lasting)
    classes = np.unique(list(names.values()), return_inverse=True)[1]
    named = [given.get(one, TRAIN) for one in used]
    singly, repeated = splits.assign(keys, named, classes=classes)
    division = Division(singly, None, ())
    if used:
        shots = [Shot(one, names[one], headers[one].time, len(folders[one]) > 1) for one in used]
        division = _divided(root, shots, lasting, singly, named, rules)
    found = division.splits
    for at in repeated:
        report.note("file", splits.REPEATED, used[at].relative_to(root).as_posix())
    for file, split, before in zip(used, found.tolist(), singly.tolist(), strict=True):
        if split == splits.LEFT_OUT:
            leave_out(file, splits.LEAKED if before == splits.LEFT_OUT else splits.DOUBTFUL)
        else:
            index.append((file, names[file], splits.SPLITS[split]))
    if len(index) < IMAGES_MIN or len({split for *_, split in index}) < len(splits.SPLITS):
        raise ConfigError(
            f"{root} has {len(index)} images in class folders, but needs {IMAGES_MIN}, with 3 in one class",
            "; ".join([*report.lines()[:2], LAYOUT_HINT]),
        )
    report.show(f"read {len(paths):,} files: {splits.summary(found)}")
    if division.groups and not rules.is_whole:
        notify(f"  {described(division.groups)}")
    groups = dict(zip(used, division.groups.numbers.tolist(), strict=True)) if division.groups else {}
    return Album(index, groups, division.caveats, dict(zip(used, lasting.tolist(), strict=True)))


def _divided(
    root: Path,
    shots: list[Shot],
    lasting: splits.Numbers,
    found: splits.Numbers,
    given: list[int],
    rules: Rules,
) -> Division:
    """Return the splits that count: by bursts, and as the ledger has them."""
    thumbnails = Thumbnails(root, [one.file for one in shots], lasting, rules.square)
    of_class = {name: splits.key_of(os.fsencode(name.casefold())) for name in {one.name for one in shots}}
    classes = np.array([of_class[one.name] for one in shots])

    def groups(known: splits.Numbers) -> Groups | None:
        if rules.groups == "none":
            return None
        grouped = (
            bursts.by_folder(shots) if rules.groups == "folders" else bursts.find(shots, thumbnails, known)
        )
        if rules.groups == "both":
            grouped = bursts.with_objects(shots, grouped)
        return grouped and grouped.joined_by(lasting)

    if rules.is_whole:
        division = Division(found, groups(np.zeros_like(found)), trained_among(lasting, rules.ledger))
    else:
        if rules.ledger and rules.class_min:
            cohorts.begin(rules.ledger, lasting.tolist(), classes.tolist(), rules.class_min)
        held_max = {splits.SPLITS.index(name): one for name, one in SCORED_MAX.items() if rules.holds_few}
        reading = Reading(lasting, found, given, thumbnails.likeness, classes, groups, held_max=held_max)
        division = divide(reading, rules.ledger, holds_groups=rules.holds_groups)
    thumbnails.save()
    tested = set(classes[division.splits == splits.TEST].tolist())
    untested = listed(sorted(name for name, key in of_class.items() if key not in tested))
    if division.groups and untested and not (rules.is_whole or splits.TEST in given):
        few = f"the score leaves out {untested}: a class needs three {division.groups.plural} to be tested"
        return division._replace(caveats=(*division.caveats, few))
    return division


def _header(
    file: Path, folders: Folders, given: dict[Path, int], cached: Headers, rules: Rules
) -> Header | str:
    """Return a file's header, or else why it is left out."""
    if file.suffix.lower() not in images.SUFFIXES:
        return "not a picture"
    if given and file not in given:
        return "not in a train, validation or test folder"
    if not folders.get(file):
        return "not in a class folder"
    try:
        header = cached.of(file)
        if not rules.reads_phones and _is_beyond_first_edition(file):
            return FIRST_EDITION
    except OSError as error:
        return str(error.strerror)
    except ValueError as error:
        return f"{error}; {getattr(error, 'hint', files.REPLACE_HINT)}"
    return header


def _is_beyond_first_edition(file: Path) -> bool:
    """Return whether a picture is new to the first edition, whose examples must not change."""
    try:
        images.size_of(file)
    except files.UnusableFileError:
        return True
    with file.open("rb") as stream:
        return phones.is_container(stream.read(8))


def _take_splits(folders: Folders) -> dict[Path, int]:
    """Remove the folders that name splits, and return each file's split. `train` may also be a vehicle."""
    layouts = set(folders.values())
    level = next((at for at in range(max(map(len, layouts), default=0)) if _has_splits(layouts, at)), None)
    if level is None:
        return {}
    given = {}
    for file, at in folders.items():
        if len(at) > level and (split := split_named(at[level])) is not None:
            inner = at[level + 1 :]
            is_wrapped = len(inner) > 1 and inner[0] == at[level]
            given[file], folders[file] = split, inner[is_wrapped:] or at[:level][-1:]
    return given


def _has_splits(layouts: set[tuple[str, ...]], level: int) -> bool:
    deep = [at[level:] for at in layouts if len(at) > level]
    found = {at[0]: split_named(at[0]) for at in deep}
    classes = {at[1] for at in deep if len(at) > 1 and found[at[0]] == TRAIN}
    if TRAIN not in found.values():
        return False
    if any(found.values()) and (classes or None not in found.values() or len(found) <= len(splits.SPLITS)):
        return True
    if len(classes) > 1 and not level:
        raise ConfigError(
            f"the folders {listed(sorted(found))} may be classes, or one may hold the training data",
            "give that folder to --data, or `--set splits=false` if they are classes",
        )
    return False


def _keys(pictures: list[Path], lasting: splits.Numbers) -> splits.Numbers:
    """Only files with the same lasting key can be copies, so few are read whole."""
    counts, keys = Counter(lasting.tolist()), np.arange(len(pictures))
    with doing("looking for duplicates", len(pictures)) as activity:
        for at in (at for at, key in enumerate(lasting.tolist()) if counts[key] > 1):
            with files.reading(pictures[at]), pictures[at].open("rb") as stream:
                activity.done, keys[at] = at, splits.key_of(hashlib.file_digest(stream, "sha256").digest())
    return keys


def find_pictures(cfg: Config, root: Path | None = None) -> ImageIndex:
    """Return the pictures in `root`, or this member's own, as the swarm's settings divide them."""
    return album_of(cfg, root).pictures


def rules_of(cfg: Config, *, is_whole: bool = False) -> Rules:
    groups = "none" if cfg.has_no_groups else str(cfg.groups or "both")
    reads_phones = is_whole or cfg.has_second_edition
    usual = cfg.splits, cfg.ledger("pictures"), groups, cfg.holds_groups, is_whole, reads_phones
    holds_few = cfg.data != "same" or cfg.holds_few or not cfg.schema
    return Rules(*usual, holds_few, cfg.class_min if cfg.head != "trained" else 0)


def album_of(
    cfg: Config, root: Path | None = None, *, is_whole: bool = False, read_as: Config | None = None
) -> Album:
    """`read_as` has the complete settings, if `cfg` has only the founder's."""
    rules = replace(rules_of(cfg, is_whole=is_whole), square=_square_of(read_as or cfg))
    return _album(root or folders.user_data(), rules)


def _square_of(cfg: Config) -> Square | None:
    """Whoever joins lacks the schema. Members with the same files need the founder's very thumbnails."""
    with suppress(ManifestError):
        if cfg.data == "own" and swarm_files.current().has(cfg.schema):
            return Square(side_of(cfg), cut_of(cfg))
    return None


def has_classes(root: Path) -> bool:
    """Return whether a folder looks usable by its names alone."""
    parents = Counter[str]()
    for name in files.walk_names(root):
        parents[os.path.dirname(name)] += name.lower().endswith(images.SUFFIXES)
        if len(+parents) > 1 and parents.total() >= IMAGES_MIN:
            return True
    return False


def digest(index: ImageIndex) -> str:
    """Hash the classes, splits and contents of the images."""
    whole = hashlib.sha256()
    for file, name, split in index:
        with files.reading(file), file.open("rb") as stream:
            whole.update(
                f"{name.casefold()}/{split}/".encode() + hashlib.file_digest(stream, "sha256").digest()
            )
    return whole.hexdigest()[:32]
