"""Bulk reading of a table gives what reading it cell by cell gives, and happens once."""

import math
import os

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lab.own_files import own_cache  # noqa: F401
from p2ptrain.data.sources import splits
from p2ptrain.data.sources.cells import normalise_cell, parse_number
from p2ptrain.data.sources.prices import amount
from p2ptrain.data.sources.rows import Dialect
from p2ptrain.data.table_schema import ColumnSpec
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.table import reading
from p2ptrain.tasks.table.columns import ParsedColumn
from p2ptrain.tasks.table.reading import RawColumn
from p2ptrain.tasks.table.task import task
from p2ptrain.trainer.data import folders

CELLS = [
    "",
    " ",
    "1",
    " 2",
    "x y",
    "Total",
    "sum :",
    "y",
    "a",
    '"q,r"',
    '"s\nt"',
    '"u""v"',
    '5"',
    ' "w,"',
    "é",
]
ROWS = st.lists(st.sampled_from(CELLS), min_size=3, max_size=3) | st.just([])
NUMBERS = st.text("0123456789.,-+eE_x ", max_size=6) | st.sampled_from(
    ["inf", "nan", "1e200", "0x1", "1" * 45]
)


def split(file, is_regular):
    collector = reading._Collector(file, ("y",), Dialect(header=1))
    try:
        reading._read_csv(collector, is_regular=is_regular)
    except ConfigError as error:
        return error.message
    table = collector.finish(())
    return (
        {name: one.cells.to_pylist() for name, one in table.columns.items()},
        list(table.lines),
        table.account,
    )


@settings(max_examples=150, derandomize=True, deadline=None)
@given(
    st.lists(ROWS, max_size=8),
    st.sampled_from(["y,a,b", "a,b,y"]),
    st.lists(ROWS, max_size=3),
    st.sampled_from(["\n", "\r\n", "\r"]),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
)
def test_both_ways_to_split_a_file_agree(tmp_path_factory, rows, header, top, newline, encoding):
    file = tmp_path_factory.getbasetemp() / "split.csv"
    lines = [header, *map(",".join, top), *(f"{at},2,3" for at in range(52)), *map(",".join, rows)]
    file.write_text("\n".join(lines), encoding, newline=newline)
    try:
        fast = split(file, True)
    except reading._IrregularError:
        assert any(cell in (' "w,"', '"s\nt"') for row in rows for cell in row)
    else:
        assert fast == split(file, False)


@settings(max_examples=300, derandomize=True, deadline=None)
@given(NUMBERS, st.sampled_from(".,"))
def test_numbers_in_bulk_are_those_of_single_cells(cell, point):
    column = ParsedColumn(RawColumn.of("x", *(f"{at}{point}5" for at in range(3)), cell), point)
    found = column.read(ColumnSpec("x", "number"), quietly=True)[-1]
    expected = parse_number(amount(normalise_cell(cell)), point)
    assert found == expected or (math.isnan(found) and math.isnan(expected))


def test_rows_are_split_as_they_are_one_by_one():
    for count in (0, 2, 5000):
        for name in splits.SPLITS:
            expected = [at for at in range(count) if splits.split_of(at) == name]
            assert (splits.spread(count) == splits.SPLITS.index(name)).nonzero()[0].tolist() == expected


@pytest.fixture
def long_table(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "BLOCK_BYTES", 1 << 16)
    rows = (
        f"{at / 8},é{at * 7919},2025-01-{1 + at % 28:02} 10:{at % 60:02}:{at % 59:02},{'ab'[at % 2]}"
        for at in range(30_000)
    )
    (file := tmp_path / "long.csv").write_text("\n".join(["x,note,when,y", *rows, "Total,,,"]), "utf-16")
    folders.set_user_data(str(file))
    return file


def test_a_table_of_many_blocks_is_read_whole_and_once(long_table, monkeypatch, capfd):
    reads, read = [], reading.read_table
    monkeypatch.setattr(reading, "read_table", lambda *args: reads.append(args) or read(*args))
    cfg = task.configure({"target": "y"})
    inputs = np.concatenate([task.data(cfg, name).tensors[0] for name in splits.SPLITS])
    assert (cfg.columns, len(reads)) == ("x\nwhen", 1)
    assert "note (free text or identifiers)" in capfd.readouterr().err
    assert [len(np.unique(inputs[:, at])) for at in (0, 2)] == [30_000, 28]


def test_an_edit_is_noticed_even_if_it_keeps_the_size_and_the_date(long_table):
    cfg, before = task.configure({"target": "y"}), long_table.stat()
    first = task.data(cfg, "train").tensors[1][0]
    long_table.write_text(long_table.read_text("utf-16").replace(":00,a", ":00,b", 1), "utf-16")
    os.utime(long_table, ns=(before.st_atime_ns, before.st_mtime_ns + (os.name == "nt") * 10**9))
    assert task.data(cfg, "train").tensors[1][0] != first


def test_a_long_row_far_down_is_refused_with_its_line(long_table):
    long_table.write_text(long_table.read_text("utf-16") + "\n1,2,3,a,extra", "utf-16")
    with pytest.raises(ConfigError, match="line 30003: it has 5 cells"):
        task.configure({"target": "y"})
