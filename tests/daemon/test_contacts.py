"""The contact book stays bounded and tolerates a slow or full disk."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from p2ptrain.daemon.peers.contacts import SAVE_EVERY_S, ContactRegistry
from p2ptrain.daemon.peers.network import connect_when_clock_is_set
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.protocol import limits
from p2ptrain.protocol.signed_envelope import MessageCodec, Opener
from p2ptrain.sim.host import SWARM, SimVerifier
from tests.helpers import peer
from tests.net.virtual import run


def book_in(path: Path) -> ContactRegistry:
    return ContactRegistry(SwarmFolder(path), Opener(SimVerifier(), SWARM, MessageCodec()))


def test_a_failed_save_is_retried(tmp_path: Path) -> None:
    path = tmp_path / "swarm"

    async def scenario() -> None:
        book = book_in(path)
        work = asyncio.create_task(book.run())
        book.remember(peer(1), b"one")
        await asyncio.sleep(2.5 * SAVE_EVERY_S)
        book.save()  # must not raise at shutdown either
        path.mkdir()
        await asyncio.sleep(SAVE_EVERY_S)
        assert SwarmFolder(path).contacts() == [b"one"]
        work.cancel()

    run(scenario())


def test_a_slow_disk_does_not_block_the_event_loop(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    others, waited = threading.Event(), list[bool]()
    monkeypatch.setattr("p2ptrain.daemon.peers.contacts.SAVE_EVERY_S", 0.0)
    monkeypatch.setattr("os.fsync", lambda _: waited.append(others.wait(2.0)))

    async def scenario() -> None:
        book = book_in(tmp_path)
        work = asyncio.create_task(book.run())
        book.remember(peer(1), b"one")
        asyncio.get_running_loop().call_later(0.1, others.set)
        while not waited:
            await asyncio.sleep(0.01)
        work.cancel()

    asyncio.run(scenario())
    assert waited[0], "the event loop was blocked"


def test_introductions_prefer_current_members(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(limits, "CONTACTS_PER_MESSAGE_MAX", 3)
    book = book_in(tmp_path)
    for number in range(9):
        book.remember(peer(number), b"%d" % number)
    assert book.introductions(b"own", (peer(4), peer(7))) == [b"own", b"4", b"7"]


def test_text_that_is_not_a_peer_id_has_no_name(tmp_path: Path) -> None:
    """A strategy can put anything in a note's `peer` field."""
    book = book_in(tmp_path)
    book.remember(peer(1), b"one")
    assert [book.name(letters) for letters in ("me", "aaaaaaaa", "all of us")] == ["", "", ""]


def test_the_oldest_contacts_are_evicted(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(limits, "PEERS_MAX", 3)
    book = book_in(tmp_path)
    for number in (0, 1, 2, 0, 3):
        book.remember(peer(number), b"%d" % number)
    assert book.introductions(None, ()) == [b"2", b"0", b"3"]


def test_members_are_dialled_once_the_clock_is_corrected() -> None:
    """With a flat clock battery, the date is 1970 for the first minute."""
    begins, attempts = datetime(2026, 12, 1, tzinfo=UTC), list[float]()

    def clock() -> datetime:
        now = asyncio.get_running_loop().time()
        return (begins if now > 60 else datetime.fromtimestamp(0, UTC)) + timedelta(seconds=now)

    async def connect() -> bool:
        attempts.append(asyncio.get_running_loop().time())
        return len(attempts) == 3

    run(connect_when_clock_is_set(begins, connect, clock))
    assert attempts == [70, 80, 90]
    attempts.clear()
    run(connect_when_clock_is_set(datetime.fromtimestamp(0, UTC), connect, clock))
    assert attempts == []
