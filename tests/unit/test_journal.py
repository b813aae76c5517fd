"""Every input can be written to the journal and read back."""

from pathlib import Path
from typing import get_args

from p2ptrain.home import journal
from p2ptrain.home.journal import Header, Journal, events
from p2ptrain.protocol.inputs import Banned, Input, Received, Signed, Started, TrainerLost
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.types import PeerId, SwarmId

PEER = PeerId(bytes(32))


def test_a_ban_does_not_spoil_the_journal(tmp_path: Path) -> None:
    header = Header(SwarmId(bytes(32)), PEER, b"", 0, Contact(b"", (), "me"))
    written = Journal(tmp_path / "journal", header)
    written.record(1.0, Banned(PEER), [])
    written.close()
    assert list(events(tmp_path / "journal")) == [(1.0, Banned(PEER))]


def test_the_journal_covers_every_input_type() -> None:
    stored = set(get_args(journal.JournalEntry.__annotations__["event"]))
    assert set(Input.__subclasses__()) - stored == {Received, Signed, Started}, "these are stored packed"


def test_a_killed_run_loses_only_its_last_inputs(tmp_path):
    written = Journal(tmp_path / "journal", header=None)
    for now in range(500):
        written.record(float(now), TrainerLost("x" * 100, 0.0), [])
    on_disk = len(list(events(tmp_path / "journal")))
    written.close()
    assert on_disk > 450
