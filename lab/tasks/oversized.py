"""Writes small files that unpack to any size, and lists one for each reader and limit."""

import bz2
import gzip
import lzma
import struct
import tarfile
import zlib
from collections.abc import Callable
from compression import zstd
from functools import cache, partial
from itertools import repeat
from math import isqrt
from pathlib import Path
from typing import NamedTuple
from zipfile import ZIP_DEFLATED, ZipFile

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

PACKERS = {"gz": gzip.compress, "bz2": bz2.compress, "xz": lzma.compress, "zst": zstd.compress}
BLOCK_BYTES = 4 << 20
WORDS = b"so it is "


def repeated(unit, count):
    at_once = max(1, BLOCK_BYTES // len(unit))
    yield from repeat(unit * min(at_once, count), count // at_once)
    yield unit * (count % at_once)


def packed(file, *blocks):
    """Every format lets compressed streams follow each other, so equal blocks are compressed once."""
    with file.open("wb") as out:
        out.writelines(map(cache(PACKERS.get(file.suffix[1:], bytes)), blocks))


class _Deflater:
    """Does the same within one stream of a zip archive."""

    @staticmethod
    @cache
    def compress(block):
        packer = zlib.compressobj(wbits=-15)
        return packer.compress(block) + packer.flush(zlib.Z_FULL_FLUSH)

    def flush(self):
        return zlib.compressobj(wbits=-15).flush()


def zipped(file, parts):
    with ZipFile(file, "w", ZIP_DEFLATED) as archive:
        for name, blocks in parts.items():
            with archive.open(name, "w", force_zip64=True) as out:
                out._compressor = _Deflater()
                out.writelines(blocks)
    return file


def xlsx(file, sheets, strings=()):
    """`sheets` has the blocks of each sheet's rows, as XML."""
    tags = "".join(f'<sheet name="{name}" r:id="r{at}"/>' for at, name in enumerate(sheets))
    kind = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
    link = '<Relationship Id="r{0}" Type="' + kind + '/{1}" Target="{2}"/>'
    links = "".join(link.format(at, "worksheet", f"worksheets/{at}.xml") for at in range(len(sheets)))
    main = link.format(0, "officeDocument", "xl/workbook.xml")
    texts = {
        "[Content_Types].xml": "<Types/>",
        "_rels/.rels": f"<Relationships>{main}</Relationships>",
        "xl/workbook.xml": f'<workbook xmlns:r="{kind}"><sheets>{tags}</sheets></workbook>',
        "xl/_rels/workbook.xml.rels": f"<Relationships>{links}</Relationships>",
        "xl/sharedStrings.xml": f"<sst>{''.join(f'<si><t>{one}</t></si>' for one in strings)}</sst>",
    }
    parts = {name: [text.encode()] for name, text in texts.items()}
    for at, rows in enumerate(sheets.values()):
        parts[f"xl/worksheets/{at}.xml"] = [b"<worksheet><sheetData>", *rows, b"</sheetData></worksheet>"]
    return zipped(file, parts)


def ods_row(*cells, times=1):
    """A cell is a text and how often it is repeated."""
    value = ' office:value-type="string"><text:p>{}</text:p></table:table-cell>'
    tags = (
        f'<table:table-cell table:number-columns-repeated="{count}"{value.format(text) if text else "/>"}'
        for text, count in cells
    )
    return f'<table:table-row table:number-rows-repeated="{times}">{"".join(tags)}</table:table-row>'


def ods(file, sheets):
    tables = "".join(
        f'<table:table table:name="{name}">{rows}</table:table>' for name, rows in sheets.items()
    )
    texts = {
        "mimetype": "application/vnd.oasis.opendocument.spreadsheet",
        "META-INF/manifest.xml": "<manifest:manifest/>",
        "content.xml": f"<office:body><office:spreadsheet>{tables}</office:spreadsheet></office:body>",
    }
    return zipped(file, {name: [text.encode()] for name, text in texts.items()})


def _record(kind, body=b""):
    return struct.pack("<HH", kind, len(body)) + body


def xls(file, sheets, strings):
    """A cell is a row, a column and the index of a string. This follows [MS-XLS] and [MS-CFB]."""
    shared = _record(0xFC, struct.pack("<II", 0, len(strings)))
    for text in map(str.encode, strings):
        shared += _record(0x3C, struct.pack("<HB", len(text), 0) + text[:8000])
        shared += b"".join(_record(0x3C, b"\0" + text[at : at + 8000]) for at in range(8000, len(text), 8000))
    begin, end = (lambda kind: _record(0x809, struct.pack("<HH12x", 0x600, kind))), _record(0x0A)
    stream, body = begin(5), b""
    start = len(stream + shared + end) + sum(12 + len(name) for name in sheets)
    for name, cells in sheets.items():
        stream += _record(0x85, struct.pack("<IHBB", start + len(body), 0, len(name), 0) + name.encode())
        body += begin(16) + b"".join(_record(0xFD, struct.pack("<HH2xI", *one)) for one in cells) + end
    stream += shared + end + body
    count = len(stream) // 4096 + 1
    tables, last = count // 1000 + 1, 0xFFFFFFFE
    chain = [*range(1, count), last, last, *[last - 1] * tables]
    head = b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" + struct.pack(
        "<16x5H6x9I", 62, 4, 0xFFFE, 12, 6, 1, tables, count, 0, 4096, last, 0, last, 0
    )
    head += struct.pack(f"<{tables}I", *range(count + 1, count + 1 + tables))
    entries = b"".join(
        struct.pack("<64sH2B3i36xIQ", name.encode("utf-16-le"), 2 * len(name) + 2, kind, 1, -1, -1, *rest)
        for name, kind, *rest in (("Root Entry", 5, 1, last, 0), ("Workbook", 2, -1, 0, count * 4096))
    )
    file.write_bytes(
        head.ljust(512, b"\xff").ljust(4096, b"\0")
        + stream.ljust(count * 4096, b"\0")
        + entries.ljust(4096, b"\0")
        + struct.pack(f"<{len(chain)}I", *chain).ljust(tables * 4096, b"\xff")
    )
    return file


def parquet(file, columns, groups=1, **options):
    table = pa.table(columns)
    with pq.ParquetWriter(file, table.schema, compression="zstd", **{"store_schema": False} | options) as out:
        for _ in range(groups):
            out.write_table(table, row_group_size=len(table))


def _text_length(size):
    return min(30_000, size // 100)


def _copies(text, count):
    return pa.DictionaryArray.from_arrays(np.zeros(count, np.int32), [text])


def lines(file, size):
    line = WORDS * 100 + b",1\n"
    packed(file, b"text,sold\n", *repeated(line, size // len(line)))


def hollow_lines(file, size):
    """Only the size of a file past the limit is looked at, so that takes no room on the disk."""
    lines(file, min(size, 1 << 30))
    if size > 1 << 30:
        with file.open("ab") as out:
            out.truncate(size)


def lines_in_zip(file, size):
    zipped(file, {"a.txt": repeated(WORDS, size // len(WORDS))})


def many_packed_in_zip(file, size):
    """Each is within the limit by itself."""
    lines(inner := file.with_suffix(".zst"), size // 20)
    zipped(file, {f"{at}.txt.zst": [inner.read_bytes()] for at in range(20)})


def dictionary(file, size, wrap=lambda cells: cells, **options):
    cells = wrap(_copies("a" * _text_length(size), size // (_text_length(size) + 10)))
    parquet(file, {"text": cells, "sold": np.zeros(len(cells), np.int8)}, **options)


def in_lists(cells):
    return pa.ListArray.from_arrays(np.arange(0, len(cells) + 1, 2, np.int32), cells)


def prefixes(file, size):
    groups = 1 + size // 10**8
    cells = ["a" * _text_length(size)] * (size // groups // (_text_length(size) + 10))
    options = {"use_dictionary": False, "column_encoding": {"text": "DELTA_BYTE_ARRAY"}}
    parquet(file, {"text": cells, "sold": [0] * len(cells)}, groups, **options)


def runs(file, cells):
    parquet(file, dict.fromkeys(("sold", *"abcdefghi"), np.zeros(cells // 1000, bool)), 100)


def wide_parquet(file, count):
    parquet(file, dict.fromkeys(("text", *map(str, range(count - 1))), pa.array(["a"])))


def long_cell(file, size):
    parquet(file, {"text": pa.array(["a" * size, *"abcdefghijklmnopqrst"])})


def deep_parquet(file, levels):
    cells = pa.array([1])
    for _ in range(levels - 1):
        cells = pa.StructArray.from_arrays([cells], ["a"])
    parquet(file, {"text": ["a"], "deep": cells})


def short_cells(file, cells):
    """Most are empty, so that the bytes stay within their own limit."""
    header = ",".join(("sold", *(f"a{at}" for at in range(99))))
    packed(file, header.encode() + b"\n", *repeated(b"1,1" + b"," * 98 + b"\n", cells // 100))


def wide(file, count):
    header = ",".join(("sold", "text", *(f"w{at}" for at in range(count - 2))))
    packed(file, header.encode() + b"\n", *repeated(b"0," * (count - 1) + b"0\n", 30))


def long_row(file, size):
    packed(file, b"text,a,b,c,d\n", *(one for end in b",,,,\n" for one in (*_long(size // 5), bytes([end]))))


def _long(size):
    return repeated(WORDS, size // len(WORDS))


def long_record(file, size):
    packed(file, b'{"text": "', *_long(size), b'"}\n')


def long_article(file, size):
    packed(file, b'<doc id="1">\n', *repeated(WORDS * 10 + b"\n", size // 91), b"</doc>\n")


def records(file, size, before=b"", after=b""):
    unit = b'{"text": "' + WORDS * 100 + b'"},\n'
    packed(file, before, *repeated(unit, size // len(unit)), after)


def wrapped(file, size):
    records(file, size, b'{"data": [', b'{"text": "a"}]}')


def wrapped_values(file, count):
    packed(file, b'{"text": "a", "more": [', *repeated(b"0,", count), b"0]}")


def deep_call(file, levels):
    call = b'{"name": "f", "arguments": ' + b'{"a": ' * (levels - 5) + b"1" + b"}" * (levels - 4)
    packed(file, b'{"messages": [{"role": "assistant", "tool_calls": [' + call + b"]}]}")


def shared_xlsx(file, size):
    row, length = b'<row><c t="s"><v>%d</v></c></row>', _text_length(size)
    xlsx(file, {"a": [row % 0, *repeated(row % 1, size // length)]}, ["sold", "a" * length])


def long_xlsx(file, size):
    row = b'<row><c t="inlineStr"><is><t>%b</t></is></c></row>'
    rows = repeated(filled := row % (WORDS * 100), (size - 2000) // len(filled))
    xlsx(file, {"a": [row % b"sold", *rows]})


def repeated_ods(file, size):
    length = _text_length(size)
    ods(file, {"a": ods_row(("sold", 1)) + ods_row(("a" * length, 1), times=size // length)})


def ods_cells(file, cells):
    names = [("sold", 1), *((f"a{at}", 1) for at in range(999))]
    ods(file, {"a": ods_row(*names) + ods_row(("1", 1000), times=cells // 1000 - 1)})


def ods_rows(file, count):
    ods(file, {"a": ods_row(("sold", 1)) + ods_row(("1", 1), times=count - 1)})


def shared_xls(file, size):
    length = _text_length(size)
    cells = [(at // 10 + 1, at % 10, 1) for at in range(size // length)]
    xls(file, {"a": [(0, 0, 0), *cells]}, ["sold", "a" * length])


def corners_xls(file, cells):
    sheets = 1 + cells // 2**24
    corner = (cells // sheets // 256 - 2, 255, 1)
    xls(file, {f"s{at}": [(0, 0, min(at, 1)), corner] for at in range(sheets)}, ["sold", " "])


def diagonal_xlsx(file, cells):
    from openpyxl.utils import get_column_letter

    cell = '<row r="{1}"><c r="{0}{1}" t="s"><v>{2}</v></c></row>'
    rows = (cell.format(get_column_letter(at), at, int(at > 1)) for at in range(1, isqrt(cells) + 1))
    xlsx(file, {"a": ["".join(rows).encode()]}, ["sold", " "])


def many_files(file, count):
    """Only a directory: `ZipFile` would take minutes to write as many files."""
    entry = b"PK\1\2" + struct.pack("<HH20xH16x", 20, 20, 8)
    with file.open("wb") as out:
        out.write(b"PK\3\4")
        out.writelines(entry + b"%08d" % at for at in range(count))
        size = out.tell() - 4
        out.write(b"PK\6\6" + struct.pack("<QHH8x4Q", 44, 45, 45, count, count, size, 4))
        out.write(
            b"PK\6\7" + struct.pack("<IQI", 0, size + 4, 1) + b"PK\5\6" + bytes(4) + b"\xff" * 12 + bytes(2)
        )


def tar(file, size):
    member = tarfile.TarInfo("a")
    member.size = size // 512 * 512
    packed(file, member.tobuf(), *repeated(bytes(512), size // 512 + 2))


def png(file, pixels):
    from PIL import Image

    Image.new("1", (isqrt(pixels),) * 2).save(file)


def read_table(file):
    from p2ptrain.data.sources.rows import Dialect
    from p2ptrain.tasks.table import reading

    return reading.read_table(file, ("sold",), Dialect())


def read_text(file):
    """As `collect` does, but store nothing."""
    from p2ptrain.data.records import record_files, wrappings
    from p2ptrain.data.records.collection import Reader
    from p2ptrain.data.sources.encoding import open_text
    from p2ptrain.data.sources.packed import with_archives_open
    from p2ptrain.data.sources.reading_report import ReadingReport

    reader, account = Reader(), ReadingReport()
    with with_archives_open([file]) as files:
        for one in files:
            if record_files.holds_records(one, head := record_files.head_of(one)):
                for place, raw, _ in record_files.read(one, reader.format.wanted, reader.dialect, account):
                    reader.stored(reader.record(raw, place, account))
            elif unwrap := wrappings.reader_of(one, head):
                all(reader.stored(text) for _, text in unwrap(one, "", account))
            else:
                with open_text(one, "", account) as stream:
                    all(map(reader.stored, iter(partial(stream.read, BLOCK_BYTES), "")))


def list_archive(file):
    from p2ptrain.data.sources.packed import with_archives_open

    with with_archives_open([file]) as files:
        return files


def unpack(file):
    from p2ptrain.data.loaders import archives

    archives.unpack(file.with_name("unpacked"), file)


def read_picture(file):
    from p2ptrain.data.loaders import images

    images.decode(file.read_bytes())


class Case(NamedTuple):
    """`write` takes a file and an amount in the unit of `limit`. The refusal matches `cause`."""

    name: str
    limit: str
    write: Callable[[Path, int], object]
    read: Callable[[Path], object]
    cause: str


def _cases(limit, read, cause, writers):
    return [Case(name, limit, write, read, cause) for name, write in writers.items()]


TEXTS = {f"text.txt.{one}": lines for one in PACKERS} | {
    "text.jsonl.gz": records,
    "text.csv.gz": lines,
    "text.zip": lines_in_zip,
    "twice.zip": many_packed_in_zip,
    "text.parquet": dictionary,
    "lists.parquet": partial(dictionary, wrap=in_lists),
}
TABLES = {f"table.csv.{one}": lines for one in PACKERS} | {
    "table.csv": hollow_lines,
    "dictionary.parquet": dictionary,
    "categories.parquet": partial(dictionary, store_schema=True),
    "prefixes.parquet": prefixes,
    "shared.xlsx": shared_xlsx,
    "repeated.ods": repeated_ods,
    "shared.xls": shared_xls,
}
RECORDS = {
    "record.jsonl.gz": long_record,
    "record.jsonl.bz2": long_record,
    "row.csv.xz": long_row,
    "row.csv.gz": long_row,
    "article.gz": long_article,
    "cell.parquet": long_cell,
}
CELLS = {"cells.csv": short_cells, "runs.parquet": runs, "cells.ods": ods_cells}
CASES = [
    *_cases("UNPACKED_BYTES", read_text, "unpacks to over", TEXTS),
    *_cases("TABLE_BYTES_MAX", read_table, "unpacks to over", TABLES),
    Case("long.xlsx", "WORKBOOK_BYTES_MAX", long_xlsx, read_table, "unpacks to over"),
    *_cases("CELLS_MAX", read_table, "cells", CELLS),
    *_cases("SPARSE_CELLS_MAX", read_table, "sheet `", {"far.xls": corners_xls, "far.xlsx": diagonal_xlsx}),
    Case("rows.ods", "SHEET_ROWS_MAX", ods_rows, read_table, "rows"),
    Case("named.csv", "TABLE_COLUMNS_MAX", wide, read_table, "columns"),
    *_cases("COLUMNS_MAX", read_text, "columns", {"wide.csv": wide, "wide.parquet": wide_parquet}),
    *_cases("RECORD_CHARS_MAX", read_text, "is over", RECORDS),
    Case(
        "wrapped.json.gz", "WRAPPED_BYTES_MAX", wrapped, read_text, "too large for a record|unpacks to over"
    ),
    Case("values.json.gz", "WRAPPED_VALUES_MAX", wrapped_values, read_text, "too large for a record"),
    *_cases("NESTING_MAX", read_text, "nested", {"deep.jsonl": deep_call, "deep.parquet": deep_parquet}),
    Case("files.zip", "FILES_MAX", many_files, list_archive, "files"),
    Case("set.tar.gz", "DATA_SET_BYTES_MAX", tar, unpack, "unpacks to over"),
    Case("set.zip", "DATA_SET_BYTES_MAX", lines_in_zip, unpack, "unpacks to over"),
    Case("picture.png", "PIXELS_MAX", png, read_picture, "pixels"),
]
