"""Saving works while another program reads. Only on Windows does that block a rename."""

from contextlib import ExitStack
from threading import Timer

import pytest
import torch

from p2ptrain.system import durable
from p2ptrain.trainer.weights import checkpoint
from p2ptrain.trainer.weights.blobs import FolderBlobs
from p2ptrain.trainer.weights.checkpoint import CheckpointInfo, CheckpointState, FolderCheckpoints, peek


def save(folder, step):
    state = CheckpointState(CheckpointInfo("f", step, 1.0, b"", {}), {"weights": torch.full((4,), step)})
    FolderCheckpoints(folder).save(state)


def steps(folder):
    return peek(folder, "f").facts.step, FolderCheckpoints(folder).load("f")[0].facts.step


@pytest.mark.parametrize("is_large", [False, True])
def test_checkpoints_are_saved_while_all_earlier_ones_are_open(tmp_path, monkeypatch, is_large):
    monkeypatch.setattr("p2ptrain.system.portable.WAITS_S", ())
    monkeypatch.setattr(checkpoint, "LARGE_BYTES", 0 if is_large else 1000)
    with ExitStack() as readers:
        for step in range(1, 13):
            save(tmp_path, step)
            assert steps(tmp_path) == (step, step)
            for file in tmp_path.iterdir():
                readers.enter_context(file.open("rb"))
    save(tmp_path, 13)
    assert steps(tmp_path) == (13, 13)
    kept = {checkpoint.LATEST} if is_large else {checkpoint.LATEST, checkpoint.PREVIOUS}
    assert {file.name for file in tmp_path.iterdir()} == kept


def test_a_save_that_was_cut_before_its_last_rename_counts(tmp_path):
    save(tmp_path / "other", 2)
    save(tmp_path, 1)
    (tmp_path / "other" / checkpoint.LATEST).rename(tmp_path / "checkpoint.newer.1.safetensors")
    assert steps(tmp_path) == (2, 2)
    save(tmp_path, 3)
    assert steps(tmp_path) == (3, 3)


def test_a_state_file_waits_for_a_brief_reader(tmp_path):
    durable.write(file := tmp_path / "state", b"old")
    with file.open("rb") as reader:
        Timer(0.05, reader.close).start()
        durable.write(file, b"new")
    assert file.read_bytes() == b"new"


def test_weights_are_stored_again_while_they_are_being_sent(tmp_path):
    blobs = FolderBlobs(tmp_path)
    blob, _ = blobs.put([b"weights"])
    with blobs.open(blob):
        assert blobs.put([b"weights"]) == (blob, 7)
    assert [file.name for file in tmp_path.iterdir()] == [blob]
