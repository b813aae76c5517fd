"""Limits count what a file unpacks to. Here they are cut small; `benchmarks.oversized` does not."""

import json
import struct

import numpy as np
import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from lab.tasks import oversized
from lab.tasks.oversized import CASES, ods_row
from p2ptrain.data.records import json_files, record_files
from p2ptrain.data.records.collection import Reader, collect
from p2ptrain.data.sources import limits, parquet, rows, xls
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.data.sources.rows import Dialect
from p2ptrain.home.config import parse, read_config
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.table.reading import read_table

SMALL = {
    "CELLS_MAX": 20_000,
    "SPARSE_CELLS_MAX": 20_000,
    "TABLE_COLUMNS_MAX": 20,
    "COLUMNS_MAX": 20,
    "WRAPPED_VALUES_MAX": 2000,
    "NESTING_MAX": limits.NESTING_MAX,
    "FILES_MAX": 20,
    "SHEET_ROWS_MAX": 20,
}


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_a_file_is_read_within_a_limit_and_refused_beyond(case, tmp_path, monkeypatch):
    most = SMALL.get(case.limit, 200_000)
    monkeypatch.setattr(limits, case.limit, most)
    monkeypatch.setattr(limits, "RATIO_MAX", 1)
    monkeypatch.setattr(limits, "RECORD_VALUES_MAX", 20)
    monkeypatch.setattr(json_files, "READ_CHARS", 256)
    file = tmp_path / case.name
    case.write(file, most * 9 // 10)
    case.read(file)
    case.write(file, 2 * most)
    with pytest.raises((ConfigError, ValueError), match=case.cause) as refusal:
        case.read(file)
    assert "again" not in getattr(refusal.value, "hint", "")


def cells_of(table):
    return {one.name: one.cells.to_pylist() for one in table.columns.values()}, table.lines.tolist()


def sales(book):
    book.active.title = "sales"
    for row in [("price", "sold"), *((str(at), "yes") for at in range(30))]:
        book.active.append(row)
    return book


@pytest.fixture
def little_room(monkeypatch):
    monkeypatch.setattr(limits, "CELLS_MAX", 10_000)


SALES = {"price": list(map(str, range(30))), "sold": ["yes"] * 30}, list(range(2, 32))


@pytest.mark.parametrize("sheet", ["sales", "remarks"])
@pytest.mark.parametrize("place", ["B1048576", "XFD20000", "XFD1048576"])
def test_a_stray_cell_costs_nothing(sheet, place, tmp_path, little_room):
    book = sales(openpyxl.Workbook())
    book.create_sheet("remarks")["A1"] = "checked"
    book[sheet][place] = " "
    book.save(file := tmp_path / "a.xlsx")
    assert cells_of(oversized.read_table(file)) == SALES


def test_cells_beyond_a_gap_keep_their_lines_and_columns(tmp_path, little_room):
    book = openpyxl.Workbook()
    places = {"A1": "sold", "XFD1": "far", "A2": "a", "XFD2": "b", "A900000": "c", "XFD900000": "d"}
    for place, text in places.items():
        book.active[place] = text
    book.active["M5000"].number_format = "0.0"
    book.save(tmp_path / "a.xlsx")
    filled = [ods_row((one, 1), ("", 16_382), (other, 1)) for one, other in (("sold", "far"), "ab", "cd")]
    gaps = ods_row(("", 16_384), times=400_000), ods_row(("", 9)), ods_row(("", 16_384), times=499_996)
    oversized.ods(tmp_path / "a.ods", {"a": "".join((*filled[:2], *gaps, filled[2], gaps[0]))})
    for name in ("a.xlsx", "a.ods"):
        found = cells_of(oversized.read_table(tmp_path / name))
        assert found == ({"sold": ["a", "c"], "far": ["b", "d"]}, [2, 900_000])


def test_only_the_chosen_sheet_counts(tmp_path, little_room):
    book = sales(openpyxl.Workbook())
    notes = book.create_sheet("R&D")
    for at in range(1, 200):
        notes.cell(at, at, "note")
    book.save(file := tmp_path / "a.xlsx")
    assert cells_of(read_table(file, ("sold",), Dialect(sheet="sales"))) == SALES
    with pytest.raises(ConfigError, match="`R&D` reaches to GQ199"):
        oversized.read_table(file)


def test_a_workbook_that_understates_its_size_is_refused(tmp_path):
    oversized.long_xlsx(file := tmp_path / "a.xlsx", 10**6)
    content = bytearray(file.read_bytes())
    struct.pack_into("<I", content, content.rindex(b"PK\1\2") + 24, 1000)
    file.write_bytes(content)
    with pytest.raises(ConfigError):
        oversized.read_table(file)


def test_the_texts_of_an_old_workbook_are_measured_across_its_records(tmp_path):
    lengths = [5, 20_000, 8000, 1]
    cells = [(at, 3, at) for at in range(len(lengths))]
    file = oversized.xls(tmp_path / "a.xls", {"a": cells}, ["a" * one for one in lengths])
    assert list(xls.cells(file.read_bytes())) == [
        ("a", at, range(3, 4), one) for at, one in enumerate(lengths)
    ]


@pytest.mark.parametrize("write", [oversized.dictionary, oversized.prefixes])
def test_repeated_text_comes_in_small_batches(write, tmp_path, monkeypatch):
    monkeypatch.setattr(parquet, "BATCH_BYTES", 100_000)
    write(file := tmp_path / "a.parquet", 10**6)
    with parquet.opened(file, file) as stored:
        batches = list(stored.batches(10**6, 10**9, lambda size: None))
    assert max(one.nbytes for one in batches) < 300_000
    assert pa.Table.from_batches(batches) == pq.read_table(file)


def test_parquet_of_any_type_keeps_its_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(parquet, "BATCH_BYTES", 2000)
    texts = [f"text {at % 7}" if at % 5 else None for at in range(300)]
    table = pa.table(
        {
            "text": texts,
            "a.b": pa.array(texts).dictionary_encode(),
            "view": pa.array(texts, pa.string_view()),
            "nothing": pa.nulls(300),
            "time": np.arange(300).astype("datetime64[ms]"),
            "id": pa.array([bytes(16)] * 300, pa.uuid()),
        }
    )
    nested = table.append_column("chat", [[[{"role": one}] * (at // 280) for at, one in enumerate(texts)]])
    nested = nested.append_column("map", pa.array([[("a", "b")]] * 300, pa.map_(pa.string(), pa.string())))
    for one in (table, nested):
        pq.write_table(one, file := tmp_path / "a.parquet", row_group_size=290)
        with parquet.opened(file, file) as stored:
            assert [
                row for batch in stored.batches(64, 0, int) for row in batch.to_pylist()
            ] == one.to_pylist()


def values_of(file):
    return [raw for _, raw, _ in record_files.read(file, {"text"}, Dialect(), ReadingReport())]


@pytest.mark.parametrize("indent", [None, 1])
def test_an_object_larger_than_a_record_is_read_part_by_part(indent, tmp_path, monkeypatch):
    chats = [
        {"name": str(at), "messages": [{"text": f"a, b {one}"} for one in range(at)]} for at in range(40)
    ]
    whole = {"about": "an export", "chats": {"list": chats, "none": {}, "count": 40}}
    (file := tmp_path / "a.json").write_text(json.dumps(whole, indent=indent))
    monkeypatch.setattr(json_files, "READ_CHARS", 64)
    monkeypatch.setattr(limits, "RECORD_CHARS_MAX", 200)
    assert values_of(file) == [whole]
    file.write_text(file.read_text()[:-1])
    with pytest.raises(ConfigError, match="not JSON"):
        values_of(file)


@pytest.mark.parametrize("as_text", [False, True])
@pytest.mark.parametrize("fine_tunes", [False, True])
def test_a_deep_tool_call_is_left_out_with_its_line(as_text, fine_tunes, tmp_path):
    deep = '{"a": ' * 900 + "1" + "}" * 900
    call = '{"name": "f", "arguments": ' + (json.dumps(deep) if as_text else deep) + "}"
    lines = [json.dumps({"question": f"What follows {at}?", "answer": str(at + 1)}) for at in range(99)]
    lines.append('{"messages": [{"role": "assistant", "tool_calls": [' + call + "]}]}")
    (file := tmp_path / "a.jsonl").write_text("\n".join(lines))
    [line] = collect(file, Reader(fine_tunes=fine_tunes)).contents.account.lines()
    assert "line 100" in line
    assert "nested" in line


def test_json_too_deep_to_decode_is_refused_with_its_line(tmp_path):
    (file := tmp_path / "a.jsonl").write_text('{"text": "a"}\n' + '{"a": ' * 10**6)
    with pytest.raises(ConfigError, match="line 2 is nested"):
        values_of(file)


@pytest.mark.parametrize("value", ["[" * 5000 + "]" * 5000, "{a=" * 5000, "[" + "9" * 5000 + "]"], ids=len)
def test_a_deep_or_long_setting_is_invalid(value):
    with pytest.raises(ConfigError, match=r"config\.toml"):
        read_config(f"name = {value}".encode(), "config.toml")
    with pytest.raises(ConfigError, match="cannot be"):
        parse("when.hours", f"[{value}]", "when.hours")


def test_cells_that_rows_leave_out_count(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "CELLS_MAX", 1000)
    header = "text," + ",".join(map(str, range(99))) + "\n"
    (file := tmp_path / "a.csv").write_text(header + ("a" + "," * 99 + "\n") * 50)
    assert len(values_of(file)) == 50
    file.write_text(header + "a\n" * 50)
    with pytest.raises(ConfigError, match="cells"):
        values_of(file)


def test_cells_that_json_columns_leave_out_count(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "CELLS_MAX", 1000)
    (file := tmp_path / "a.json").write_text(
        json.dumps({at: dict.fromkeys(range(50), "a") for at in range(50)})
    )
    assert len(values_of(file)) == 50
    file.write_text(json.dumps({at: {at: "a"} for at in range(50)}))
    with pytest.raises(ConfigError, match="cells"):
        values_of(file)


def test_commas_in_a_text_are_no_values(tmp_path, monkeypatch):
    monkeypatch.setattr(json_files, "READ_CHARS", 64)
    monkeypatch.setattr(limits, "RECORD_VALUES_MAX", 10)
    (file := tmp_path / "a.json").write_text(json.dumps(record := {"text": "1," * 500}))
    assert values_of(file) == [record]


def test_columns_without_a_name_count(tmp_path, little_room):
    (file := tmp_path / "a.csv").write_text("sold" + "," * 999 + "\n" + "yes\n" * 20)
    with pytest.raises(ConfigError, match="cells"):
        oversized.read_table(file)


def test_open_quotes_are_not_read_again_without_end(tmp_path, monkeypatch):
    monkeypatch.setattr(rows, "REREAD_LINES", 100)
    (file := tmp_path / "a.csv").write_text("text,size\n" + 'a","b\n' * 5)
    assert len(values_of(file)) == 5
    file.write_text("text,size\n" + 'a","b\n' * 200)
    with pytest.raises(ConfigError, match="never closed"):
        values_of(file)


EMPTY = {
    "none.csv": lambda file: file.touch(),
    "blank.csv": lambda file: file.write_text("\ufeff" + ",, \n" * 99, "utf-8"),
    "none.csv.gz": lambda file: oversized.packed(file, b""),
    "none.xlsx": lambda file: file.touch(),
    "blank.xlsx": lambda file: openpyxl.Workbook().save(file),
    "blank.ods": lambda file: oversized.ods(file, {"a": ods_row(("", 9))}),
    "none.parquet": lambda file: file.touch(),
    "blank.parquet": lambda file: pq.write_table(pa.table({}), file),
}


@pytest.mark.parametrize("name", EMPTY)
def test_an_empty_table_is_called_empty(name, tmp_path):
    EMPTY[name](tmp_path / name)
    with pytest.raises(ConfigError, match="is empty"):
        oversized.read_table(tmp_path / name)
