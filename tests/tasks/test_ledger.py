"""The ledger's file and its copy."""

import msgspec
import numpy as np
import pytest

from p2ptrain.coordination.result import Result
from p2ptrain.data.sources.ledger import ENTRY, NEW, Ledger
from p2ptrain.data.sources.splits import TEST, TRAIN
from p2ptrain.home.result import Stored

KEYS = np.array([1, 2, 3])

RELEASED = {
    "table": np.array([(1, TRAIN, True), (2, TEST, True)], ENTRY).tobytes(),
    "passages": [[b"held out", TEST, 2, True]],
    "origin": "first",
    "latest": "last",
    "name": "0123456789abcdef",
}
"""As 0.5.0 writes it."""


@pytest.fixture
def ledger(tmp_path):
    """Has been written by 0.5.0, and then opened by this version."""
    for name in ("files", "checkpoint"):
        (tmp_path / name).mkdir()
    (tmp_path / "result").touch()
    found = Ledger(tmp_path / "files" / "splits-text")
    found.file.write_bytes(msgspec.msgpack.encode(RELEASED))
    with found.changing():
        return found


def test_a_released_ledger_opens_whole(ledger):
    entries = ledger.read()
    assert entries.splits_of(KEYS).tolist() == [TRAIN, TEST, NEW]
    assert (entries.lost, entries.is_stale, entries.holds_groups) == ("", False, False)
    stored = msgspec.msgpack.decode(ledger.file.read_bytes())
    stored["passages"] = [one[:4] for one in stored["passages"]]
    assert RELEASED.items() <= stored.items()


def test_the_copy_stands_in_whichever_byte_is_damaged(ledger):
    whole, before = ledger.file.read_bytes(), ledger.read()
    for at in range(len(whole)):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 4]) + whole[at + 1 :]):
            ledger.file.write_bytes(damaged)
            assert ledger.read() == before


def test_the_copy_wins_over_an_older_ledger(ledger):
    older = ledger.file.read_bytes()
    with ledger.changing() as entries:
        entries.add(KEYS, np.array([TRAIN, TEST, TRAIN]))
    ledger.file.write_bytes(older)
    assert ledger.read().splits_of(KEYS)[-1] == TRAIN


def test_without_its_copy_a_ledger_may_be_old_and_without_both_nothing_is_known(ledger, tmp_path):
    (tmp_path / "checkpoint" / "ledger-text").unlink()
    assert ledger.read().lacks_trained(KEYS)
    ledger.file.unlink()
    assert ledger.read().lost


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_member_that_has_only_heard_the_swarms_outcome_has_lost_no_ledger(tmp_path, has_trained):
    (tmp_path / "checkpoint").mkdir()
    stored = msgspec.to_builtins(Stored(Result(is_final=has_trained))) | {"outcome": {"stage": 1}}
    (tmp_path / "result").write_bytes(msgspec.msgpack.encode(stored))
    assert bool(Ledger(tmp_path / "files" / "splits-rows").read().lost) == has_trained


def test_a_swarm_from_before_the_ledger_is_divided_as_it_was(tmp_path):
    (tmp_path / "checkpoint").mkdir()
    (tmp_path / "checkpoint" / "checkpoint.safetensors").touch()
    entries = Ledger(tmp_path / "files" / "splits-rows").read()
    assert (entries.lost, entries.holds_groups) == ("", False)
