"""Finds the records in JSON and JSON Lines, however they are wrapped or spread over lines."""

import json
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import IO, Any

from p2ptrain.data.loaders import files
from p2ptrain.data.records import messengers
from p2ptrain.data.records.kinds import Found
from p2ptrain.data.sources import limits, packed
from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.sources.encoding import open_text
from p2ptrain.data.sources.limits import unreadable
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.data.sources.rows import Dialect
from p2ptrain.data.sources.splits import WORDS
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import MIB

READ_CHARS = MIB
BETWEEN = re.compile(r"[\s,\ufeff]*")
MESSAGE_LIST = re.compile(r'\[\s*\{\s*"(role|from|content"\s*:\s*"(\\.|[^"\\])*+"\s*,\s*"role)"')
"""A list that begins with a message is one conversation, not many records."""


def read_json(
    file: Path, wanted: Collection[str], how: Dialect, report: ReadingReport, *, has_chats: bool = True
) -> Iterator[Found]:
    with open_text(file, how.encoding_of(file), report) as stream:
        for place, value in _JsonValues(file, stream):
            is_nested = isinstance(value, dict) and any(
                isinstance(one, list | dict) for one in value.values()
            )
            may_be_export = has_chats and (is_nested or isinstance(value, list))
            if may_be_export and (chats := messengers.chats_in(value, wanted)):
                yield from messengers.stretches(chats, place, report)
            elif is_nested:
                yield from _unwrapped(file, place, value, wanted, report)
            else:
                yield place, value, None


def _unwrapped(
    file: Path, place: str, value: dict[str, Any], wanted: Collection[str], report: ReadingReport
) -> Iterator[Found]:
    """Yield the records inside an object, or the object itself if it wraps none."""
    columns = list(value.values())
    if lists := _record_lists(value, wanted):
        # {"data": [...]} or {"train": [...], "test": [...]}
        for name in sorted(value.keys() - lists.keys()):
            report.leave_out("field", f"`{name[:40]}` is beside the records", place)
        for name, records in lists.items():
            for at, record in enumerate(records, 1):
                yield f"`{name}` item {at}", record, WORDS.get(name.lower())
    elif all(map(_is_numbered, columns)):
        # {"text": {"0": ..., "1": ...}}, as pandas writes
        rows = dict.fromkeys(row for one in columns for row in one)
        lacking = len(rows) * len(columns) - sum(map(len, columns))
        limits.check_count(file, lacking, limits.CELLS_MAX, "cells that its rows leave out")
        for row in rows:
            yield f"row {row}", {name: one.get(row) for name, one in value.items()}, None
    elif len(columns) > 1 and all(_is_column(one) and len(one) == len(columns[0]) for one in columns):
        # {"question": [...], "answer": [...]}
        for at, cells in enumerate(zip(*columns, strict=True), 1):
            yield f"row {at}", dict(zip(value, cells, strict=True)), None
    elif not _is_record(value, wanted) and all(_is_record(one, wanted) for one in columns):
        # {"first": {...}, "second": {...}}
        for name, record in value.items():
            yield f"`{name}`", record, None
    else:
        yield place, value, None


def _record_lists(value: dict[str, Any], wanted: Collection[str]) -> dict[str, list[Any]]:
    """Return an object's lists of records by name; none if the object is a record itself."""
    lists = {}
    for name, one in value.items():
        if isinstance(one, list) and one and _is_record(one[0], wanted):
            lists[name] = one
        elif column_key(name) in wanted:
            return {}
    # Under a name such as `conversations`, flat items are the turns of one record.
    is_nested = any(isinstance(inner, list) for one in lists.values() for inner in one[0].values())
    if _is_record(value, wanted) and not is_nested:
        return {}
    return lists


def _is_record(value: Any, wanted: Collection[str]) -> bool:
    if not isinstance(value, dict):
        return False
    is_message = "role" in value or "from" in value
    return not is_message and any(column_key(name) in wanted for name in value)


def _is_numbered(value: Any) -> bool:
    return isinstance(value, dict) and bool(value) and all(map(str.isdigit, value))


def _is_column(value: Any) -> bool:
    return isinstance(value, list) and len(value) > 1 and not isinstance(value[0], dict)


class _JsonValues:
    """Yields a file's values however they are spread over lines, and a list's items one at a time."""

    def __init__(self, file: Path, stream: IO[str]) -> None:
        self._file = file
        self._stream = stream
        self._text = ""
        self._at = 0
        self._line = 1
        self._wrapped = 0
        self._is_measured = False
        self._decode = json.JSONDecoder(strict=False).raw_decode

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        while first := self._next_character():
            if first == "[" and not MESSAGE_LIST.match(self._text, self._at):
                yield from self._items()
            else:
                yield f"line {self._line}", self._value()

    def _items(self, depth: int = 0) -> Iterator[tuple[str, Any]]:
        opened = self._line
        self._at += 1
        item = 0
        while (first := self._next_character()) != "]":
            if not first:
                raise unreadable(self._file, f"the list from line {opened} never ends", files.REPLACE_HINT)
            item += 1
            place = f"line {self._line}"
            if self._line == opened:  # the whole list may be one line
                place += f" item {item}"
            yield place, self._value(depth)
        self._at += 1

    def _next_character(self) -> str:
        while True:
            self._move_to(BETWEEN.match(self._text, self._at).end())  # type: ignore[union-attr]
            if len(self._text) - self._at > READ_CHARS // 8 or not self._read_more():
                return self._text[self._at : self._at + 1]

    def _value(self, depth: int = 0) -> Any:
        while True:
            try:
                value, end = self._decode(self._text, self._at)
            except RecursionError:
                raise self._too_deep() from None
            except ValueError as error:
                at = getattr(error, "pos", self._at)
                why = getattr(error, "msg", "a number is too long")
                # The value may be valid, and merely longer than what has been read so far.
                is_cut = why.startswith("Unterminated") or at > len(self._text) - 16
                if is_cut and self._is_past_a_record():
                    return self._wrapper(depth + 1)
                if not (is_cut and self._read_more()):
                    raise self._not_json(why, at) from None
            else:
                self._wrapped += end - self._at if depth else 0
                if self._wrapped > READ_CHARS and not self._is_measured:
                    self._measure()
                self._move_to(end)
                return value

    def _is_past_a_record(self) -> bool:
        values = 0 if self._text.startswith('"', self._at) else self._text.count(",", self._at)
        return len(self._text) - self._at > limits.RECORD_CHARS_MAX or values > limits.RECORD_VALUES_MAX

    def _wrapper(self, depth: int) -> Any:
        """Read a value that is too large for a record part by part, as it may hold many."""
        if self._text[self._at] not in "[{":
            limits.check_record(self._file, limits.RECORD_CHARS_MAX + 1, f"the value in line {self._line}")
        if depth > limits.NESTING_MAX:
            raise self._too_deep()
        if self._text[self._at] == "[":
            return [one for _, one in self._items(depth)]
        self._at += 1
        found = {}
        while (first := self._next_character()) != "}":
            if first != '"':
                raise self._not_json("expecting a name", self._at)
            name = self._value(depth)
            if self._next_character() != ":":
                raise self._not_json("expecting a colon", self._at)
            self._at += 1
            self._next_character()
            found[name] = self._value(depth)
        self._at += 1
        return found

    def _measure(self) -> None:
        """A wrapper is held in memory, so the file is counted as that begins. A comma stands for a value."""
        size = commas = 0
        for block in packed.blocks(self._file):
            size, commas = size + len(block), commas + block.count(b",")
            if size > limits.WRAPPED_BYTES_MAX or commas > limits.WRAPPED_VALUES_MAX:
                most = f"{limits.amount(limits.WRAPPED_BYTES_MAX)} or {limits.WRAPPED_VALUES_MAX:,} values"
                why = f"line {self._line} is in a value too large for a record, and the file has over {most}"
                raise unreadable(self._file, why, "write one record per line, or a list of them")
        self._is_measured = True

    def _not_json(self, why: str, at: int) -> ConfigError:
        line = self._line + self._text.count("\n", self._at, at)
        why = f"line {self._line} is not JSON ({why.lower()}, line {line})"
        return unreadable(self._file, why, "correct or delete that record")

    def _too_deep(self) -> ConfigError:
        why = f"line {self._line} is nested over {limits.NESTING_MAX} levels deep"
        return unreadable(self._file, why, "correct or delete that record")

    def _move_to(self, end: int) -> None:
        self._line += self._text.count("\n", self._at, end)
        self._at = end

    def _read_more(self) -> bool:
        held = len(self._text) - self._at
        if more := self._stream.read(max(READ_CHARS, min(held, limits.RECORD_CHARS_MAX - held))):
            self._text = self._text[self._at :] + more
            self._at = 0
        return bool(more)
