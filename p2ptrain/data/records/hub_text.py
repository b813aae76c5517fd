"""Reads one shard of a text file on the hub, fetching only its bytes.

A file is read as equal parts, whose number follows from its size. Nobody has to open every file first, so the
size of a data set makes no difference to the time to the first step.
"""

import io
import json
from collections.abc import Callable, Container, Iterator
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any

from p2ptrain.data.loaders.files import UnusableFileError
from p2ptrain.data.records import messengers
from p2ptrain.data.records.cache import encoded
from p2ptrain.data.records.collection import Contents, Reader
from p2ptrain.data.records.formats import HINT
from p2ptrain.data.records.kinds import END, BadRecordError, Found
from p2ptrain.data.records.record_files import without_padding
from p2ptrain.data.sources import limits, splits
from p2ptrain.data.storage.index import SHARD_BYTES_MAX, HubFile, HubRange, HubSet
from p2ptrain.protocol.errors import ConfigError, ManifestError, P2PTrainError
from p2ptrain.protocol.limits import KIB
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.libraries import require

PLAIN = (".txt", ".text")
LINES = (".jsonl", ".ndjson", ".json")
PARQUET = (".parquet",)

TAIL_BYTES = 64 * KIB
"""Read beyond a shard to end its last line, or from the end of a Parquet file to find its footer."""

USED_SHARE_MAX = 0.8
"""If the columns that are read have more of a file's bytes, fetching them apart is not worth the requests."""


class HubRecords:
    """The shards of a data set, with `END` after each record. `contents` has the account.

    `read` fetches a reference. `withheld` has the held-out records, which are left out.
    """

    def __init__(
        self, hub: HubSet, read: Callable[[str], bytes], reader: Reader, withheld: Container[bytes] = ()
    ) -> None:
        self._hub = hub
        self._read = read
        self._reader = reader
        self._withheld = withheld
        self.contents = Contents()

    def text(self, shard: int) -> bytes:
        """Return a shard's text.

        Raises:
            ManifestError: it is invalid or empty.
            ConfigError: it cannot be fetched.
        """
        ends = enumerate(accumulate(one.shards for one in self._hub.files))
        number, end = next((number, end) for number, end in ends if shard < end)
        file = self._hub.files[number]
        part = shard - (end - file.shards)
        try:
            if text := b"".join(self._pieces(number, file, part)):
                return text
            raise UnusableFileError("a part of it holds no text", "")
        except P2PTrainError:
            raise
        except UnusableFileError as error:
            raise ManifestError(f"{clean(file.path, 200)} cannot be read: {error}", error.hint) from None
        except (
            ValueError,
            OSError,
            NotImplementedError,
            RecursionError,
        ) as error:  # pyarrow raises the first 3
            raise ManifestError(f"{clean(file.path, 200)} cannot be read: {clean(str(error), 200)}") from None

    def group_bytes(self, number: int) -> float:
        """Return the smallest useful shard of a file: the size of a row group, or 0 if it has none."""
        file = self._hub.files[number]
        if not file.path.lower().endswith(PARQUET):
            return 0.0
        try:
            return file.size_bytes / max(1, int(self._footer(number, file).num_row_groups))
        except (ValueError, OSError) as error:
            raise ManifestError(f"{clean(file.path, 200)} cannot be read: {clean(str(error), 200)}") from None

    def used_columns(self, number: int) -> tuple[tuple[str, ...], float]:
        """Return the columns of a file that its format reads, and their share of its bytes; or none and 1."""
        file = self._hub.files[number]
        if (
            not file.path.lower().endswith(PARQUET)
            or not (footer := self._footer(number, file)).num_row_groups
        ):
            return (), 1.0
        from p2ptrain.data.sources.parquet import chunks_of

        group = footer.row_group(0)
        names = dict.fromkeys(one.path_in_schema.partition(".")[0] for one in chunks_of(group, ()).values())
        used = self._reader.format.used(names)
        if self._reader.has_rows and (of_messages := messengers.row_fields(names)):
            used = tuple(one for one in names if one in used or one in of_messages)
        sizes = [
            sum(one.total_compressed_size for one in chunks_of(group, some).values()) for some in (used, ())
        ]
        return (used, sizes[0] / sizes[1]) if sizes[0] < USED_SHARE_MAX * sizes[1] else ((), 1.0)

    def _range(self, number: int, start: int, stop: int) -> bytes:
        return self._read(self._hub.reference_of(HubRange(number, start, stop)))

    def _pieces(self, number: int, file: HubFile, part: int) -> Iterator[bytes]:
        if file.path.lower().endswith(PARQUET):
            return self._stored(
                (place, without_padding(row)) for place, row in self._rows(number, file, part)
            )
        start, stop = (file.size_bytes * at // file.shards for at in (part, part + 1))
        text = self._lines(number, file, start, stop).decode("utf-8-sig")
        if file.path.lower().endswith(PLAIN):
            return iter([encoded(text.replace("\r\n", "\n").replace("\0", ""))])
        lines = (line for line in text.split("\n") if line.strip())
        records = ((f"a line after byte {start:,}", json.loads(line, strict=False)) for line in lines)
        return self._stored(records)

    def _stored(self, records: Iterator[tuple[str, Any]]) -> Iterator[bytes]:
        report = self.contents.account
        reason = ""
        used = 0
        seen = set[int]()
        found: Iterator[Found] = ((place, raw, None) for place, raw in records)
        for _, raw, _ in messengers.in_rows(found, report) if self._reader.has_rows else found:
            try:
                record = self._reader.record(raw, "", report)
                if (stored := self._reader.stored(record)) in self._withheld:
                    raise BadRecordError("the held-out data has the same")
                if self._reader.drops_duplicates and isinstance(record, str):
                    if (key := splits.key_of(stored)) in seen:
                        raise BadRecordError(splits.DUPLICATE)
                    seen.add(key)
            except BadRecordError as error:
                report.leave_out("record", reason := str(error))
                continue
            self.contents.count(type(record))
            used += 1
            yield stored + END
        if reason and not used:
            raise UnusableFileError(f"no record of a part can be used: {reason}", HINT)

    def _lines(self, number: int, file: HubFile, start: int, stop: int) -> bytes:
        """Return the lines that follow a line break in this range. Each line is thus in exactly one shard."""
        end = min(stop + TAIL_BYTES, file.size_bytes)
        content = self._range(number, start, end)
        while (last := content.find(b"\n", stop - start)) < 0 and end < file.size_bytes:
            if end - stop > limits.RECORD_CHARS_MAX:
                raise UnusableFileError(f"a line is over {limits.amount(limits.RECORD_CHARS_MAX)}", "")
            content += self._range(number, end, end := min(end + 2 * (end - stop), file.size_bytes))
        content = content[: last + 1] if last >= 0 else content
        return content.partition(b"\n")[2] if start else content

    def _footer(self, number: int, file: HubFile) -> Any:
        """A Parquet file ends with its metadata, their length as a u32, and `PAR1`."""
        size = file.size_bytes
        tail = self._range(number, max(0, size - TAIL_BYTES), size)
        length = int.from_bytes(tail[-8:-4], "little") + 8
        if not tail.endswith(b"PAR1") or length > min(size, SHARD_BYTES_MAX):
            raise UnusableFileError("it is not a Parquet file", "")
        if length > len(tail):
            tail = self._range(number, size - length, size - len(tail)) + tail
        return require("pyarrow.parquet").read_metadata(_Excerpt(size, {size - len(tail): tail}))

    def _rows(self, number: int, file: HubFile, part: int) -> Iterator[tuple[str, Any]]:
        """Yield the rows of whole row groups, or a share of one group's if there are fewer than shards."""
        from p2ptrain.data.sources import parquet

        footer = self._footer(number, file)
        count = footer.num_row_groups
        shards = file.shards
        first = part * count // shards
        numbers = range(first, min(count, max(first + 1, (part + 1) * count // shards)))
        groups = [footer.row_group(one) for one in numbers]
        columns = [one for group in groups for one in parquet.chunks_of(group, self._hub.columns).values()]
        if not columns or sum(one.total_uncompressed_size for one in columns) > SHARD_BYTES_MAX:
            raise UnusableFileError("its row groups are empty or too large", "")
        stretches: dict[int, int] = {}
        for start, size in sorted((_start_of(one), one.total_compressed_size) for one in columns):
            last = next(reversed(stretches), start)
            is_near = not self._hub.columns or start - stretches.get(last, start) < TAIL_BYTES
            stretches[last if is_near else start] = start + size
        excerpt = _Excerpt(
            file.size_bytes, {at: self._range(number, at, stop) for at, stop in stretches.items()}
        )
        sharing = (
            range(-(-first * shards // count), -(-(first + 1) * shards // count))
            if count < shards
            else [part]
        )
        rows = sum(group.num_rows for group in groups)
        low, high = (rows * at // len(sharing) for at in (sharing.index(part), sharing.index(part) + 1))
        for batch in _batches(Path(clean(file.path, 200)), excerpt, footer, numbers, self._hub.columns):
            yield from ((f"a row of row group {first}", row) for row in batch[max(0, low) : high].to_pylist())
            low, high = low - len(batch), high - len(batch)
            if high <= 0:
                return


def _start_of(chunk: Any) -> int:
    return int(min(chunk.dictionary_page_offset or chunk.data_page_offset, chunk.data_page_offset))


def _batches(
    file: Path, excerpt: _Excerpt, footer: Any, groups: range, columns: tuple[str, ...]
) -> Iterator[Any]:
    """The swarm has named the file, so its faults are the manifest's."""
    from p2ptrain.data.sources import parquet

    most = limits.UNPACKED_BYTES
    try:
        with parquet.opened(file, excerpt, footer, columns) as stored:
            yield from stored.batches(256, most, partial(limits.check_size, file, most=most), groups)
    except ConfigError as error:
        raise ManifestError(clean(error.message, 400)) from None


class _Excerpt(io.RawIOBase):
    """A file of `size` bytes with some `known` stretches, by their starts. The rest reads as zeros."""

    def __init__(self, size: int, known: dict[int, bytes]) -> None:
        self._size = size
        self._known = known
        self._at = 0

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._at = offset + (0, self._at, self._size)[whence]
        return self._at

    def read(self, size: int = -1) -> bytes:
        size = max(0, min(self._size - self._at, size if size >= 0 else self._size, SHARD_BYTES_MAX))
        content = bytearray(size)
        for start, known in self._known.items():
            offset = self._at - start
            part = memoryview(known)[max(0, offset) : max(0, offset + size)]
            content[max(0, -offset) : max(0, -offset) + len(part)] = part
        self._at += size
        return bytes(content)
