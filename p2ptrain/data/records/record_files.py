"""Reads the records of JSON, JSON Lines, Parquet, CSV and Excel files one at a time, each with its place.

To add a kind of file, write a function like `_read_csv` and enter it in `READERS`. It yields plain values,
and `formats.py` finds out what their fields mean. Whatever it skips must go into the account.
"""

import io
import re
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from p2ptrain.data.loaders import files
from p2ptrain.data.records.json_files import read_json
from p2ptrain.data.records.kinds import Found
from p2ptrain.data.sources import limits, packed
from p2ptrain.data.sources import rows as row_readers
from p2ptrain.data.sources.encoding import MIXED, SAMPLE_BYTES, open_text, suffix_of, unicode_of
from p2ptrain.data.sources.limits import unreadable
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.data.sources.rows import CSV, WORKBOOKS, Dialect, Header, Row
from p2ptrain.protocol.errors import reading
from p2ptrain.protocol.limits import MIB

JSON = (".jsonl", ".ndjson", ".json")


def _read_parquet(
    file: Path, wanted: Collection[str], how: Dialect, report: ReadingReport
) -> Iterator[Found]:
    from p2ptrain.data.sources import parquet

    size = packed.stored_bytes(file)
    with _on_disk(file) as path, parquet.opened(file, path) as stored, files.reading(file):
        batches = stored.batches(
            256, limits.text_bytes_max(size), partial(limits.check_text, file, stored=size)
        )
        rows = (row for batch in batches for row in batch.to_pylist())
        for at, row in enumerate(rows, 1):
            yield f"row {at}", without_padding(row), None


def _read_csv(file: Path, wanted: Collection[str], how: Dialect, report: ReadingReport) -> Iterator[Found]:
    with open_text(file, how.encoding_of(file), report) as stream:
        header = row_readers.csv_header(stream.read(MIB), wanted, how)
        stream.seek(0)
        rows = row_readers.csv_rows(file, stream, header, how, report)
        yield from _rows(file, header, rows, report)


def _read_workbook(
    file: Path, wanted: Collection[str], how: Dialect, report: ReadingReport
) -> Iterator[Found]:
    with _on_disk(file) as path:
        header, rows = row_readers.workbook_rows(path, wanted, how, report)
        yield from _rows(file, header, rows, report)


READERS = {
    **dict.fromkeys(JSON, read_json),
    ".parquet": _read_parquet,
    **dict.fromkeys(CSV, _read_csv),
    **dict.fromkeys(WORKBOOKS, _read_workbook),
}
SUFFIXES = tuple(READERS)


def read(
    file: Path, wanted: Collection[str], how: Dialect, report: ReadingReport, *, has_chats: bool = True
) -> Iterator[Found]:
    """`wanted` has the keys of the fields by which a record or a header is known. Raises ConfigError."""
    reader = _read_parquet if is_parquet(file) else READERS.get(suffix_of(file), read_json)
    if reader is read_json:
        reader = partial(read_json, has_chats=has_chats)
    yield from reader(file, wanted, how, report)


def holds_records(file: Path, head: str) -> bool:
    """Return whether `read` is for this file, by its name or by its start, as for `data.jsonl.txt`."""
    is_json = re.match(r'\s*(\[\s*)?\{\s*"[^"\n]+"\s*:', head[:1000])
    return suffix_of(file) in SUFFIXES or is_parquet(file) or bool(is_json)


def head_of(file: Path) -> str:
    """Return how a text begins; "" for records that are no text. `open_text` would unpack the whole file."""
    if suffix_of(file) in (".parquet", *WORKBOOKS) or is_parquet(file):
        return ""
    with reading(file), packed.open_bytes(file) as stream:
        head = stream.read(SAMPLE_BYTES)
    if head.startswith(b"WARC/"):  # its pages may be anything
        return head.decode(errors="replace")
    found = unicode_of(file, io.BytesIO(head))
    return head.decode("utf-8-sig" if found in ("", MIXED) else found, "replace")


def is_parquet(file: Path) -> bool:
    with reading(file), packed.open_bytes(file) as stream:
        return stream.read(5) == b"PAR1\x15"


@contextmanager
def _on_disk(file: Path) -> Iterator[Path]:
    """Unpack a file that cannot be read as a stream."""
    if file.exists() and not packed.SUFFIX.search(file.name):
        yield file
        return
    with TemporaryDirectory(dir=files.cache()) as folder, packed.open_bytes(file) as stream:
        with (copy := Path(folder, f"unpacked{suffix_of(file)}")).open("wb") as out:
            shutil.copyfileobj(stream, out)
        yield copy


def without_padding(value: Any, depth: int = 0) -> Any:
    """Parquet gives every inner object the fields of all others, as nulls."""
    if isinstance(value, dict):
        return {name: without_padding(one, 1) for name, one in value.items() if one is not None or not depth}
    return [without_padding(one, 1) for one in value] if isinstance(value, list) else value


def _rows(file: Path, header: Header, rows: Iterator[Row], report: ReadingReport) -> Iterator[Found]:
    firsts = {one: at for at, one in reversed(list(enumerate(header.names)))}
    names = [one if one and firsts[one] == at else f"column {at + 1}" for at, one in enumerate(header.names)]
    lacking = 0
    for line, row in rows:
        if line == header.line:
            if not header.matches and len(names) == 1:
                hint = "give `--set field=NAME` if that is its header, or else `--set header=0`"
                raise unreadable(file, f"its only column begins with `{names[0][:40]}`", hint)
        elif line < header.line or row == header.names:
            report.leave_out("row", "a title, or the header again", f"{file.name} line {line}")
        elif "".join(row[len(names) :]).strip():
            why = f"line {line} has {len(row)} cells, but the header has {len(names)}"
            raise unreadable(file, why, "put quotes around cells that contain the separator")
        elif "".join(row).strip():
            lacking += max(0, len(names) - len(row))
            limits.check_count(file, lacking, limits.CELLS_MAX, "cells that its rows leave out")
            yield f"line {line}", dict.fromkeys(names, "") | dict(zip(names, row, strict=False)), None
