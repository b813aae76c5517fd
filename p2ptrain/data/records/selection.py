"""Decides which files of a folder are read, and for which split. A folder is judged by its bytes."""

import re
from collections.abc import Iterable
from pathlib import Path

from p2ptrain.data.records import record_files
from p2ptrain.data.records.cache import PLAIN
from p2ptrain.data.sources import layout, packed, splits
from p2ptrain.data.sources.encoding import suffix_of, why_not_text
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.protocol.errors import ConfigError

KNOWN = (*PLAIN, *record_files.SUFFIXES)

CODE = (".py", ".sh", ".bat", ".ps1", ".js", ".css", ".html", ".htm")
"""Such files are beside the data while they are its lesser part, and are the data otherwise."""

UNUSED = (".ipynb", ".xml", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".log")
"""They may be the text that was meant, but are read only if the user names them."""

LEFTOVERS = (
    ".svg",
    ".cff",
    ".lock",
    ".url",
    ".md5",
    ".sha1",
    ".sha256",
    ".bak",
    ".tmp",
    ".part",
    ".crdownload",
)
LEFTOVER_NAMES = re.compile(r"readme|licen[cs]e|copying|notice|makefile|(md5|sha\d+)sums|.*~", re.I)

DOCUMENTS = (
    ".pdf",
    ".epub",
    ".mobi",
    ".doc",
    ".docx",
    ".odt",
    ".rtf",
    ".tar",
    ".tgz",
    ".7z",
    ".rar",
    ".arrow",
    ".warc",
)
"""They hold text, but not as plain text."""

LEFT_OUT_MAX = 0.25

USUAL_RATIO = 4
"""Of text to its compressed form."""

_NOT_KNOWN = "not a known kind of text"

Selection = dict[Path, int | None]
"""Each file, and its split if that is given."""


def text_bytes(files: Iterable[Path]) -> int:
    """Estimate what files unpack to."""
    return sum(
        packed.stored_bytes(one) * (USUAL_RATIO if packed.SUFFIX.search(one.name) or not one.exists() else 1)
        for one in files
    )


class Losses:
    """The text that is left out of a folder. Each file is also named in the `account`."""

    def __init__(self, source: Path, report: ReadingReport) -> None:
        self._source = source
        self._account = report
        self._lost: list[tuple[int, ConfigError]] = []

    def name(self, file: Path) -> str:
        return file.name if file == self._source else file.relative_to(self._source).as_posix()

    def add(self, file: Path, error: ConfigError) -> None:
        self._lost.append((text_bytes([file]), error))
        why = error.message.removeprefix(f"{file} cannot be read: ").removeprefix(f"{file} ")
        self._account.leave_out("file", why, self.name(file))

    def check(self, read: Iterable[Path]) -> None:
        """Raise ConfigError if it is too much beside the files that were read. The largest says why."""
        lost, kept = sum(size for size, _ in self._lost), text_bytes(read)
        if lost <= LEFT_OUT_MAX * (lost + kept):
            return
        error = max(self._lost, key=lambda one: one[0])[1]
        if len(self._lost) == 1 and not kept:
            raise error
        self._account.show(f"{lost / (lost + kept):.0%} of the text in {self._source} would be left out")
        otherwise = (
            "move such files out of the folder, or choose those to read, as in `--set files=*.txt,*.md`"
        )
        raise ConfigError(error.message, "; or ".join(filter(None, (error.hint, otherwise))))


def with_suffixes(source: Path, present: list[Path], suffixes: tuple[str, ...]) -> list[Path]:
    return [
        one
        for one in present
        if one == source or Path(one.name.lower().removesuffix(".gz")).suffix in suffixes
    ]


def watched(present: list[Path]) -> list[Path]:
    """Return the files whose changes may change the text."""
    beside = {
        *UNUSED,
        *LEFTOVERS,
        *(() if _has_much_code(present, [one for one in present if suffix_of(one) in KNOWN]) else CODE),
    }
    return [one for one in present if len(present) == 1 or suffix_of(one) not in beside]


def _has_much_code(present: list[Path], texts: list[Path]) -> bool:
    code = text_bytes(one for one in present if suffix_of(one) in CODE)
    return code > 0 and code > LEFT_OUT_MAX * (code + text_bytes(texts))


def by_name(source: Path, files: list[Path]) -> Selection:
    return dict(zip(files, splits.splits_of_files(source, files), strict=True))


def matching(source: Path, present: list[Path], patterns: str, report: ReadingReport) -> list[Path]:
    """Return the files that the user has chosen. A pattern without a folder applies in all."""
    globs = [f"**/{one.strip()}" for one in patterns.replace("\\", "/").split(",") if one.strip()]
    chosen = []
    for file in present:
        path = Path(source.name, file.relative_to(source))
        if file == source or any(path.full_match(one, case_sensitive=False) for one in globs):
            chosen.append(file)
        else:
            report.leave_out("file", "not chosen; see `--set files`", file.name)
    return chosen


def texts(present: list[Path], losses: Losses, report: ReadingReport, *, is_earlier: bool) -> list[Path]:
    """Return the files that may hold text. `present` has the files in archives too."""
    chosen, beside = [], []
    for file in present:
        try:
            if len(present) == 1 or suffix_of(file) in KNOWN or record_files.is_parquet(file):
                chosen.append(file)
            elif suffix_of(file) in (*CODE, *UNUSED, *LEFTOVERS) or LEFTOVER_NAMES.fullmatch(file.name):
                beside.append(file)
            elif not (why := why_not_text(file)):
                report.note("file", "recognised as text by its content", file.name)
                chosen.append(file)
            elif suffix_of(file) in DOCUMENTS and not is_earlier:
                chosen.append(file)  # its reader says why not, and what to do
            else:
                report.leave_out("file", why, losses.name(file))
        except ConfigError as error:
            losses.add(file, error)
    reads_code = not is_earlier and _has_much_code(beside, chosen)
    for file in beside:
        if reads_code and suffix_of(file) in CODE:
            chosen.append(file)
        elif not is_earlier and suffix_of(file) in (*CODE, *UNUSED):
            losses.add(file, ConfigError(f"{file} cannot be read: {_NOT_KNOWN}", "convert it to plain text"))
        else:
            report.leave_out("file", _NOT_KNOWN, losses.name(file))
    return list(filter(set(chosen).__contains__, present))


def of_repository(source: Path, present: list[Path], subset: str, report: ReadingReport) -> Selection:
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
    report.note("file", str(choice), count=len(chosen))
    report.leave_out("file", "not chosen; see `--set subset`", *stored, count=len(stored))
    return chosen
