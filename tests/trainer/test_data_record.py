"""The record of what a run has read, which a home from 0.5.0 lacks."""

import pytest

from p2ptrain.trainer import data_record
from p2ptrain.trainer.data_record import DataRecord


def test_a_record_is_read_back(tmp_path):
    data_record.write(tmp_path, DataRecord("a.csv", ("too few patients",)))
    assert data_record.read(tmp_path) == DataRecord("a.csv", ("too few patients",))


@pytest.mark.parametrize("content", [None, b"", b"[1", b'{"path": 3}', b"\xff"])
def test_a_missing_or_damaged_record_is_empty(tmp_path, content):
    if content is not None:
        (tmp_path / data_record.FILE).write_bytes(content)
    assert data_record.read(tmp_path) == DataRecord()
