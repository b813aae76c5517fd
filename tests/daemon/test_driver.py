"""The driver: ordering of inputs and effects, timeouts, and which peer is blamed."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from p2ptrain.daemon import driver as drivers
from p2ptrain.daemon.driver import Driver
from p2ptrain.membership.reputation import REFUSE_S
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import Checkpoint, Drop, Effect, Fetch, Hangup, Note, SetTimer, Sign
from p2ptrain.protocol.errors import (
    Offence,
    P2PTrainError,
    RemoteProtocolError,
    UnreachableError,
    WeightsError,
)
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.messages import News
from p2ptrain.protocol.signed_envelope import MessageCodec, Opener
from p2ptrain.protocol.types import BlobId, PeerId, Ref
from p2ptrain.sim.host import SWARM, SimVerifier
from tests.helpers import Author, Table

SOURCE, LIAR = PeerId(bytes(32)), PeerId(b"x" * 32)
BLOB = BlobId(Ref("a" * 64))
FETCH = Fetch(BLOB, 4, (SOURCE,), 5.0)

Accept = Callable[[BlobId], Awaitable[str]]


class Node:
    """Records inputs and returns prepared effects."""

    def __init__(self) -> None:
        self.seen: list[Input] = []
        self.effects: dict[type[Input], list[Effect]] = {}

    def handle(self, now: float, event: Input) -> list[Effect]:
        self.seen.append(event)
        return self.effects.pop(type(event), [])

    def kinds(self) -> list[str]:
        return [type(event).__name__ for event in self.seen]


class Trainer:
    """Records commands, and validates weights with the given function."""

    def __init__(self, accept: Accept) -> None:
        self.commands: list[Any] = []
        self.accept = accept

    def send(self, command: Any) -> None:
        self.commands.append(command)


class Signer:
    """Returns statements unsigned."""

    def seal(self, statement: Any) -> Any:
        return statement


class Transport:
    """Records the reasons for hanging up."""

    def __init__(self) -> None:
        self.hung_up: list[str] = []

    def hangup(self, peer: PeerId, reason: str) -> None:
        self.hung_up.append(reason)


class Journal:
    """Records the order of inputs."""

    def __init__(self) -> None:
        self.entries: list[str] = []

    def record(self, at: float, event: Input, effects: list[Effect]) -> None:
        self.entries.append(type(event).__name__)


class Harness:
    """A driver with fakes for all its collaborators."""

    def __init__(self, blobs: Path, accept: Accept) -> None:
        self.node, self.trainer, self.journal = Node(), Trainer(accept), Journal()
        self.notes: list[str] = []
        self.blobs = blobs
        self.driver = Driver(
            self.node,  # type: ignore[arg-type]
            Signer(),  # type: ignore[arg-type]
            Opener(SimVerifier(), SWARM, MessageCodec()),
            blobs,
            lambda peer, raw: None,
            lambda note: self.notes.append(note.event),
        )
        self.driver.trainer = self.trainer
        self.driver.observers.append(self.journal.record)
        self.transport = Transport()
        self.driver.transport = self.transport  # type: ignore[assignment]

    async def fetch(self, effect: Fetch = FETCH) -> None:
        """Have the node request weights, and wait for the result."""
        self.node.effects[inputs.Resumed] = [effect]
        self.driver.feed(inputs.Resumed())
        async with asyncio.timeout(10):
            while not {"Fetched", "FetchFailed"} & set(self.node.kinds()):
                await asyncio.sleep(0)


@pytest.fixture
def fetch_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:

    async def download(
        transport: Any, sources: Any, blob: BlobId, size: int, folder: Path, *_: Any
    ) -> PeerId:
        (folder / blob).write_bytes(b"data")
        return SOURCE

    monkeypatch.setattr(drivers, "fetch_from_any", download)


async def approve(_: BlobId) -> str:
    return ""


async def refuse(_: BlobId) -> str:
    return "not finite"


async def die(_: BlobId) -> str:
    raise P2PTrainError("the trainer died while it checked them")


@pytest.mark.usefixtures("fetch_succeeds")
async def test_weights_reach_the_node_only_after_validation(tmp_path: Path) -> None:
    harness = Harness(tmp_path, approve)
    await harness.fetch()
    assert harness.node.seen[-1] == inputs.Fetched(BLOB, SOURCE)
    assert (tmp_path / BLOB).exists()


@pytest.mark.usefixtures("fetch_succeeds")
async def test_bad_weights_are_deleted_and_blamed_on_their_author(tmp_path: Path) -> None:
    harness = Harness(tmp_path, refuse)
    await harness.fetch()
    assert inputs.Offended(SOURCE, Offence.BAD_WEIGHTS, "not finite") in harness.node.seen
    assert harness.node.seen[-1] == inputs.FetchFailed(BLOB, "not finite", SOURCE)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.usefixtures("fetch_succeeds")
async def test_no_peer_is_blamed_when_the_local_trainer_dies(tmp_path: Path) -> None:
    harness = Harness(tmp_path, die)
    await harness.fetch()
    assert harness.node.kinds() == ["Resumed", "FetchFailed"]
    assert list(tmp_path.iterdir()) == []  # a file there would count as checked after the next start


@pytest.mark.usefixtures("fetch_succeeds")
async def test_no_peer_is_blamed_for_weights_dropped_meanwhile(tmp_path: Path) -> None:
    """A `Drop` that reaches the trainer late deletes a blob that has been fetched again."""

    async def drop(blob: BlobId) -> str:
        (tmp_path / blob).unlink()
        return "the weights are not here"

    harness = Harness(tmp_path, drop)
    await harness.fetch()
    assert harness.node.seen[-1] == inputs.FetchFailed(BLOB, "the weights are not here")
    assert harness.node.kinds() == ["Resumed", "FetchFailed"]


async def test_a_failed_fetch_blames_no_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: Any) -> PeerId:
        raise UnreachableError("no reply")

    monkeypatch.setattr(drivers, "fetch_from_any", fail)
    harness = Harness(tmp_path, approve)
    await harness.fetch()
    assert harness.node.seen[-1] == inputs.FetchFailed(BLOB, "no reply")


@pytest.mark.attack
async def test_a_wrong_size_is_blamed_on_the_author_of_the_offer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def prove(*_: Any) -> PeerId:
        raise WeightsError("another size")

    monkeypatch.setattr(drivers, "fetch_from_any", prove)
    harness = Harness(tmp_path, approve)
    await harness.fetch(Fetch(BLOB, 4, (LIAR, SOURCE), 5.0))
    assert inputs.Offended(LIAR, Offence.BAD_WEIGHTS, "another size") in harness.node.seen
    assert harness.node.seen[-1] == inputs.FetchFailed(BLOB, "another size", LIAR)


@pytest.mark.attack
async def test_a_peer_that_sent_wrong_bytes_is_not_asked_for_that_blob_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This outlasts the peer's penalty, but does not affect other blobs."""
    asked: list[tuple[BlobId, tuple[PeerId, ...]]] = []

    async def lie(
        transport: Any, sources: Any, blob: BlobId, size: int, folder: Path, timeout_s: float, lied: Any
    ) -> PeerId:
        asked.append((blob, sources))
        if LIAR in sources:
            lied(LIAR, RemoteProtocolError(Offence.WRONG_BYTES, "chunk 2 does not match"))
        raise UnreachableError("no reply")

    monkeypatch.setattr(drivers, "fetch_from_any", lie)
    harness = Harness(tmp_path, approve)
    other = BlobId(Ref("b" * 64))
    for blob in (BLOB, BLOB, other, BLOB, other):
        harness.node.seen.clear()
        await harness.fetch(Fetch(blob, 4, (LIAR, SOURCE), 5.0))
    assert asked == [
        (BLOB, (LIAR, SOURCE)),
        (BLOB, (SOURCE,)),
        (other, (LIAR, SOURCE)),
        (BLOB, (SOURCE,)),
        (other, (SOURCE,)),
    ]


async def test_a_hung_trainer_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A healthy trainer replies to periodic checkpoint requests even while it is busy."""
    harness, clock = Harness(tmp_path, approve), [0.0]
    monkeypatch.setattr(drivers, "loop_time", lambda: clock[0])
    harness.node.effects[inputs.Resumed] = [Checkpoint(b"")]
    harness.driver.feed(inputs.Resumed())
    assert not harness.driver.hang_warning
    clock[0] = 720.0
    assert "12 m" in harness.driver.hang_warning
    harness.driver.feed(inputs.Saved(1, 0.1))
    assert not harness.driver.hang_warning


async def test_shutdown_waits_until_the_checkpoint_succeeds_or_fails(tmp_path: Path) -> None:
    harness = Harness(tmp_path, approve)
    ends = inputs.Saved(1, 0.1), inputs.TrainerLost("died", 1.0), inputs.LearnFailed("checkpoint", "full")
    for end in ends:
        harness.node.effects[inputs.Leaving] = [Checkpoint(b"")]
        harness.driver.feed(inputs.Leaving())
        harness.driver.feed(inputs.LearnFailed("mix", "weights are gone"))
        assert not await harness.driver.saved(0.001)
        asyncio.get_running_loop().call_soon(harness.driver.feed, end)
        assert await harness.driver.saved(60.0) == isinstance(end, inputs.Saved)
        assert await harness.driver.saved(60.0), "nothing is being written"


async def test_an_earlier_checkpoint_does_not_stand_for_the_last(tmp_path: Path) -> None:
    harness = Harness(tmp_path, approve)
    harness.node.effects[inputs.Leaving] = [Checkpoint(b""), Checkpoint(b"")]
    harness.driver.feed(inputs.Leaving())
    harness.driver.feed(inputs.Saved(1, 0.1))
    asyncio.get_running_loop().call_soon(harness.driver.feed, inputs.LearnFailed("checkpoint", "full"))
    assert not await harness.driver.saved(60.0)
    assert harness.driver.save_failure == "full"


async def test_an_input_from_within_an_effect_waits_for_its_turn(tmp_path: Path) -> None:
    harness = Harness(tmp_path, approve)
    statements: list[Any] = ["first", "second"]
    harness.node.effects[inputs.Resumed] = [*map(Sign, statements), Note("said")]
    harness.driver.feed(inputs.Resumed())
    assert harness.notes == ["said"]
    assert harness.journal.entries == ["Resumed", "Signed", "Signed"]
    assert harness.node.seen[1:] == [*map(inputs.Signed, statements)]


async def test_a_timer_set_again_fires_once(tmp_path: Path) -> None:
    harness = Harness(tmp_path, approve)
    for _ in range(3):
        harness.node.effects[inputs.Resumed] = [SetTimer("tick", 0.01)]
        harness.driver.feed(inputs.Resumed())
    async with asyncio.timeout(10):
        while "TimerFired" not in harness.node.kinds():
            await asyncio.sleep(0.01)
    await asyncio.sleep(0.05)
    assert harness.node.kinds().count("TimerFired") == 1


async def test_no_effects_run_after_close(tmp_path: Path) -> None:
    harness = Harness(tmp_path, approve)
    harness.node.effects[inputs.Resumed] = [SetTimer("tick", 0.01)]
    harness.driver.feed(inputs.Resumed())
    await harness.driver.close()
    harness.driver.feed(inputs.Resumed())
    await asyncio.sleep(0.05)
    assert harness.node.kinds() == ["Resumed"]


async def test_an_offender_is_refused_until_its_penalty_expires_or_is_lifted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = 100.0
    monkeypatch.setattr(drivers, "loop_time", lambda: clock)
    harness, offence = Harness(tmp_path, approve), inputs.Offended(SOURCE, Offence.FORGED, "")
    harness.driver.node = Table().node
    assert harness.driver.node.admits(SOURCE, clock)
    harness.driver.feed(offence)
    assert harness.transport.hung_up == [Offence.FORGED]
    assert not harness.driver.node.admits(SOURCE, clock)
    clock += REFUSE_S
    assert harness.driver.node.admits(SOURCE, clock)
    harness.driver.feed(offence)
    harness.driver.feed(inputs.Banned(SOURCE, lifted=True))
    assert harness.driver.node.admits(SOURCE, clock)


def test_a_signature_flood_is_an_offence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer can do this while staying within the frame rate limit."""
    clock = 0.0
    monkeypatch.setattr(drivers, "loop_time", lambda: clock)
    harness, mallory = Harness(tmp_path, approve), Author(2)

    def send_news(times: int, count: int = limits.REPORTS_PER_NEWS_MAX) -> None:
        for _ in range(times):
            news = News(tuple(mallory.reports(0.5).raw for _ in range(count)))
            harness.driver.received(mallory.peer, mallory.says(news).raw)

    send_news(200)
    clock += 20.0
    send_news(200)
    assert set(harness.node.kinds()) == {"Received"}
    send_news(200)
    assert harness.node.kinds()[-1] == "Offended"


async def test_a_failed_deletion_is_retried(tmp_path: Path) -> None:
    """Windows cannot delete a file that is being sent. A folder imitates that here."""
    harness = Harness(tmp_path, approve)
    (tmp_path / BLOB).mkdir()
    harness.node.effects[inputs.Resumed] = [Drop(BLOB), Note("after")]
    harness.driver.feed(inputs.Resumed())
    assert harness.notes == ["after"]
    (tmp_path / BLOB).rmdir()
    (tmp_path / BLOB).write_bytes(b"data")
    harness.node.effects[inputs.Resumed] = [Drop(BlobId(Ref("b" * 64)))]
    harness.driver.feed(inputs.Resumed())
    assert list(tmp_path.iterdir()) == []


async def test_bad_weights_are_reported_even_if_deletion_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def download(
        transport: Any, sources: Any, blob: BlobId, size: int, folder: Path, *_: Any
    ) -> PeerId:
        (folder / blob).mkdir()
        return SOURCE

    monkeypatch.setattr(drivers, "fetch_from_any", download)
    harness = Harness(tmp_path, refuse)
    await harness.fetch()
    assert harness.node.seen[-1] == inputs.FetchFailed(BLOB, "not finite", SOURCE)


async def test_an_error_aborts_only_the_effect_that_raised_it(tmp_path: Path) -> None:
    """Otherwise one bad message would also cancel the timer that its strategy needs to continue."""
    harness = Harness(tmp_path, approve)
    drop = Drop(BLOB)
    harness.node.effects = {inputs.TimerFired: [Sign(None), Hangup(SOURCE, ""), drop], inputs.Signed: [drop]}  # type: ignore[arg-type]
    harness.transport.hangup = lambda *_: {}["loss"]
    with pytest.raises(KeyError, match="loss"):
        harness.driver.feed(inputs.TimerFired("strategy:turn"))
    assert harness.trainer.commands == [drop, drop]
    assert harness.node.kinds() == ["TimerFired", "Signed"]
    assert "KeyError('loss')" in harness.driver.error_warning
    harness.driver.feed(inputs.Trained(50, 1600, 0.5, 1.0))
    assert harness.driver.error_warning == "", "training continued despite the error"


async def test_leftover_files_are_deleted(tmp_path: Path) -> None:
    for name in ("x.ring", "own.names", "y"):
        (tmp_path / name).touch()
    Harness(tmp_path, accept=None)
    assert [path.name for path in tmp_path.iterdir()] == ["y"]
