"""Decides which files of a folder are read, and for which split."""

import re
from pathlib import Path

from p2ptrain.data.records import record_files
from p2ptrain.data.records.cache import PLAIN
from p2ptrain.data.sources import layout, packed, splits
from p2ptrain.data.sources.encoding import suffix_of, why_not_text
from p2ptrain.data.sources.reading_report import ReadingReport

KNOWN = (*PLAIN, *record_files.SUFFIXES)

BESIDE_DATA = (
    *(".py", ".ipynb", ".sh", ".bat", ".ps1", ".js", ".css", ".html", ".htm", ".xml", ".svg"),
    *(".yaml", ".yml", ".toml", ".ini", ".cfg", ".cff", ".lock", ".log", ".url", ".md5", ".sha1", ".sha256"),
    *(".bak", ".tmp", ".part", ".crdownload"),
)
"""Scripts, markup, settings and leftovers are text, but are read only if the user names the file."""

BESIDE_DATA_NAMES = re.compile(r"readme|licen[cs]e|copying|notice|makefile|(md5|sha\d+)sums|.*~", re.I)

Selection = dict[Path, int | None]
"""Each file, and its split if that is given."""


def with_suffixes(source: Path, present: list[Path], suffixes: tuple[str, ...]) -> list[Path]:
    return [
        one
        for one in present
        if one == source or Path(one.name.lower().removesuffix(".gz")).suffix in suffixes
    ]


def by_name(source: Path, files: list[Path]) -> Selection:
    return dict(zip(files, splits.splits_of_files(source, files), strict=True))


def select(source: Path, present: list[Path], subset: str, account: ReadingReport) -> Selection:
    """`present` has the files in archives too. Raises ConfigError."""
    if chosen := _of_repository(source, present, subset, account):
        return chosen
    texts = []
    for file in present:
        if len(present) == 1 or suffix_of(file) in KNOWN or record_files.is_parquet(file):
            texts.append(file)
        elif suffix_of(file) in BESIDE_DATA or BESIDE_DATA_NAMES.fullmatch(file.name):
            account.leave_out("file", "not a known kind of text", file.name)
        elif why := why_not_text(file):
            account.leave_out("file", why, file.name)
        else:
            account.note("file", "recognised as text by its content", file.name)
            texts.append(file)
    return by_name(source, texts)


def _of_repository(source: Path, present: list[Path], subset: str, account: ReadingReport) -> Selection:
    """Choose as on the hub, if the folder is a copy of a repository there."""
    card = {}
    if source / layout.CARD in present:
        with packed.open_bytes(source / layout.CARD) as stream:
            card = layout.read_card(stream.read(layout.CARD_BYTES_MAX))
    stored: dict[str, list[Path]] = {}
    for file in present:  # a card names an archive, not the files in it
        outer = packed.archive_of(file) if source.is_dir() else None
        stored.setdefault((outer or file).relative_to(source).as_posix(), []).append(file)
    if not (card or subset or any(map(layout.SHARD.fullmatch, stored))):
        return {}
    sizes = {path: sum(map(packed.stored_bytes, files)) for path, files in stored.items()}
    choice = layout.choose(sizes, card, layout.TEXT_KINDS, subset)
    if not (choice.splits["train"] or choice.subset):
        return {}
    choice.check(str(source), stored, layout.TEXT_KINDS)
    chosen: Selection = {}
    for split, paths in enumerate(choice.splits.values()):
        chosen |= {file: split for path in paths for file in stored.pop(path, ()) if suffix_of(file) in KNOWN}
    account.note("file", str(choice), count=len(chosen))
    account.leave_out("file", "not chosen; see `--set subset`", *stored, count=len(stored))
    return chosen
