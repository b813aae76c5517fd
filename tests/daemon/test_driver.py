"""The driver: ordering of inputs and effects, timeouts, and which peer is blamed."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from p2ptrain.daemon import driver as drivers
from p2ptrain.daemon.driver import Driver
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
from p2ptrain.protocol.signed_envelope import VERSION, MessageCodec, Opener
from p2ptrain.protocol.types import BlobId, PeerId, Ref
from p2ptrain.sim.host import SWARM, SimVerifier
from p2ptrain.swarm.reputation import REFUSE_S
from tests.helpers import Author, Table

SOURCE, LIAR = PeerId(bytes(32)), PeerId(b"x" * 32)
BLOB = BlobId(Ref("a" * 64))
FETCH = Fetch(BLOB, 4, (SOURCE,), 5.0)

Accept = Callable[[BlobId], Awaitable[str]]


class Node:
    """Answers each input with the effects that a test prepared, and remembers it."""

    def __init__(self) -> None:
        self.seen: list[Input] = []
        self.answers: dict[type[Input], list[Effect]] = {}

    def handle(self, now: float, event: Input) -> list[Effect]:
        self.seen.append(event)
        return self.answers.pop(type(event), [])

    def kinds(self) -> list[str]:
        return [type(event).__name__ for event in self.seen]


class Trainer:
    """Takes commands; checks weights as a test says."""

    def __init__(self, accept: Accept) -> None:
        self.commands: list[Any] = []
        self.accept = accept

    def send(self, command: Any) -> None:
        self.commands.append(command)


class Signer:
    """Signs by doing nothing."""

    def seal(self, statement: Any) -> Any:
        return statement


class Transport:
    """Hangs up."""

    def __init__(self) -> None:
        self.hung_up: list[str] = []

    def hangup(self, peer: PeerId, reason: str) -> None:
        self.hung_up.append(reason)


class Journal:
    """Keeps the order."""

    def __init__(self) -> None:
        self.entries: list[str] = []

    def record(self, at: float, event: Input, effects: list[Effect]) -> None:
        self.entries.append(type(event).__name__)


class Scene:
    """A driver, and all that is around it."""

    def __init__(self, blobs: Path, accept: Accept) -> None:
        self.node, self.trainer, self.journal = Node(), Trainer(accept), Journal()
        self.notes: list[str] = []
        self.blobs = blobs
        self.driver = Driver(
            self.node,  # type: ignore[arg-type]
            Signer(),  # type: ignore[arg-type]
            Opener(SimVerifier(), SWARM, MessageCodec()),
            self.journal,
            blobs,
            lambda peer, raw: None,
            lambda note: self.notes.append(note.event),
        )
        self.driver.trainer = self.trainer
        self.transport = Transport()
        self.driver.transport = self.transport  # type: ignore[assignment]

    async def fetch(self, effect: Fetch = FETCH) -> None:
        """Have the node request weights, and wait for the result."""
        self.node.answers[inputs.Resumed] = [effect]
        self.driver.feed(inputs.Resumed())
        async with asyncio.timeout(10):
            while not {"Fetched", "FetchFailed"} & set(self.node.kinds()):
                await asyncio.sleep(0)


@pytest.fixture
def brings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every fetch brings its blob."""

    async def bring(transport: Any, sources: Any, blob: BlobId, size: int, folder: Path, *_: Any) -> PeerId:
        (folder / blob).write_bytes(b"data")
        return SOURCE

    monkeypatch.setattr(drivers, "fetch_from_any", bring)


async def approve(_: BlobId) -> str:
    return ""


async def refuse(_: BlobId) -> str:
    return "not finite"


async def die(_: BlobId) -> str:
    raise P2PTrainError("the trainer died while it checked them")


@pytest.mark.usefixtures("brings")
async def test_weights_reach_the_node_only_after_validation(tmp_path: Path) -> None:
    scene = Scene(tmp_path, approve)
    await scene.fetch()
    assert scene.node.seen[-1] == inputs.Fetched(BLOB, SOURCE)
    assert (tmp_path / BLOB).exists()


@pytest.mark.usefixtures("brings")
async def test_bad_weights_are_deleted_and_blamed_on_their_author(tmp_path: Path) -> None:
    scene = Scene(tmp_path, refuse)
    await scene.fetch()
    assert inputs.Offended(SOURCE, Offence.BAD_WEIGHTS, "not finite") in scene.node.seen
    assert scene.node.seen[-1] == inputs.FetchFailed(BLOB, "not finite", SOURCE)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.usefixtures("brings")
async def test_no_peer_is_blamed_when_the_local_trainer_dies(tmp_path: Path) -> None:
    scene = Scene(tmp_path, die)
    await scene.fetch()
    assert scene.node.kinds() == ["Resumed", "FetchFailed"]
    assert list(tmp_path.iterdir()) == []  # a file there would count as checked after the next start


@pytest.mark.usefixtures("brings")
async def test_no_peer_is_blamed_for_weights_dropped_meanwhile(tmp_path: Path) -> None:
    """The trainer deletes on `Drop` too: a late one takes away what was fetched again since."""

    async def drop(blob: BlobId) -> str:
        (tmp_path / blob).unlink()
        return "the weights are not here"

    scene = Scene(tmp_path, drop)
    await scene.fetch()
    assert scene.node.seen[-1] == inputs.FetchFailed(BLOB, "the weights are not here")
    assert scene.node.kinds() == ["Resumed", "FetchFailed"]


async def test_a_failed_fetch_blames_no_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: Any) -> PeerId:
        raise UnreachableError("nobody answers")

    monkeypatch.setattr(drivers, "fetch_from_any", fail)
    scene = Scene(tmp_path, approve)
    await scene.fetch()
    assert scene.node.seen[-1] == inputs.FetchFailed(BLOB, "nobody answers")


@pytest.mark.attack
async def test_a_wrong_size_is_blamed_on_the_author_of_the_offer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def prove(*_: Any) -> PeerId:
        raise WeightsError("another size")

    monkeypatch.setattr(drivers, "fetch_from_any", prove)
    scene = Scene(tmp_path, approve)
    await scene.fetch(Fetch(BLOB, 4, (LIAR, SOURCE), 5.0))
    assert inputs.Offended(LIAR, Offence.BAD_WEIGHTS, "another size") in scene.node.seen
    assert scene.node.seen[-1] == inputs.FetchFailed(BLOB, "another size", LIAR)


@pytest.mark.attack
async def test_a_peer_that_sent_wrong_bytes_is_not_asked_for_that_blob_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However many fetches later, and after its ban has ended; other blobs are another matter."""
    asked: list[tuple[BlobId, tuple[PeerId, ...]]] = []

    async def lie(
        transport: Any, sources: Any, blob: BlobId, size: int, folder: Path, timeout_s: float, lied: Any
    ) -> PeerId:
        asked.append((blob, sources))
        if LIAR in sources:
            lied(LIAR, RemoteProtocolError(Offence.WRONG_BYTES, "chunk 2 does not match"))
        raise UnreachableError("nobody answers")

    monkeypatch.setattr(drivers, "fetch_from_any", lie)
    scene = Scene(tmp_path, approve)
    other = BlobId(Ref("b" * 64))
    for blob in (BLOB, BLOB, other, BLOB, other):
        scene.node.seen.clear()
        await scene.fetch(Fetch(blob, 4, (LIAR, SOURCE), 5.0))
    assert asked == [
        (BLOB, (LIAR, SOURCE)),
        (BLOB, (SOURCE,)),
        (other, (LIAR, SOURCE)),
        (BLOB, (SOURCE,)),
        (other, (SOURCE,)),
    ]


async def test_a_hung_trainer_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is asked for checkpoints all the time, and answers in between other work."""
    scene, clock = Scene(tmp_path, approve), [0.0]
    monkeypatch.setattr(drivers, "now", lambda: clock[0])
    scene.node.answers[inputs.Resumed] = [Checkpoint(b"")]
    scene.driver.feed(inputs.Resumed())
    assert not scene.driver.hang_warning
    clock[0] = 720.0
    assert "12 m" in scene.driver.hang_warning
    scene.driver.feed(inputs.Saved(1, 0.1))
    assert not scene.driver.hang_warning


async def test_shutdown_waits_until_the_checkpoint_succeeds_or_fails(tmp_path: Path) -> None:
    scene = Scene(tmp_path, approve)
    ends = inputs.Saved(1, 0.1), inputs.TrainerLost("died", 1.0), inputs.LearnFailed("checkpoint", "full")
    for end in ends:
        scene.node.answers[inputs.Leaving] = [Checkpoint(b"")]
        scene.driver.feed(inputs.Leaving())
        scene.driver.feed(inputs.LearnFailed("mix", "weights are gone"))
        assert not await scene.driver.saved(0.001)
        asyncio.get_running_loop().call_soon(scene.driver.feed, end)
        assert await scene.driver.saved(60.0) == isinstance(end, inputs.Saved)
        assert await scene.driver.saved(60.0), "nothing is being written"


async def test_an_input_from_within_an_effect_waits_for_its_turn(tmp_path: Path) -> None:
    scene = Scene(tmp_path, approve)
    statements: list[Any] = ["first", "second"]
    scene.node.answers[inputs.Resumed] = [*map(Sign, statements), Note("said")]
    scene.driver.feed(inputs.Resumed())
    assert scene.notes == ["said"]
    assert scene.journal.entries == ["Resumed", "Signed", "Signed"]
    assert scene.node.seen[1:] == [*map(inputs.Signed, statements)]


async def test_a_timer_set_again_fires_once(tmp_path: Path) -> None:
    scene = Scene(tmp_path, approve)
    for _ in range(3):
        scene.node.answers[inputs.Resumed] = [SetTimer("tick", 0.01)]
        scene.driver.feed(inputs.Resumed())
    async with asyncio.timeout(10):
        while "TimerFired" not in scene.node.kinds():
            await asyncio.sleep(0.01)
    await asyncio.sleep(0.05)
    assert scene.node.kinds().count("TimerFired") == 1


async def test_no_effects_run_after_close(tmp_path: Path) -> None:
    scene = Scene(tmp_path, approve)
    scene.node.answers[inputs.Resumed] = [SetTimer("tick", 0.01)]
    scene.driver.feed(inputs.Resumed())
    await scene.driver.close()
    scene.driver.feed(inputs.Resumed())
    await asyncio.sleep(0.05)
    assert scene.node.kinds() == ["Resumed"]


async def test_an_offender_is_refused_until_its_penalty_expires_or_is_lifted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = 100.0
    monkeypatch.setattr(drivers, "now", lambda: clock)
    scene, rude = Scene(tmp_path, approve), inputs.Offended(SOURCE, Offence.FORGED, "")
    scene.driver.node = Table().node
    assert scene.driver.node.admits(SOURCE, clock)
    scene.driver.feed(rude)
    assert scene.transport.hung_up == [Offence.FORGED]
    assert not scene.driver.node.admits(SOURCE, clock)
    clock += REFUSE_S
    assert scene.driver.node.admits(SOURCE, clock)
    scene.driver.feed(rude)
    scene.driver.feed(inputs.Banned(SOURCE, lifted=True))
    assert scene.driver.node.admits(SOURCE, clock)


async def test_another_protocol_version_is_reported_and_not_blamed(tmp_path: Path) -> None:
    scene = Scene(tmp_path, approve)
    frame = bytearray(Author(2).reports(0.5).raw)
    for version, words in ((VERSION + 1, "newer"), (VERSION - 1, "older")):
        frame[2] = version
        scene.driver.received(SOURCE, bytes(frame))
        scene.driver.received(SOURCE, bytes(frame))
        assert words in scene.driver.version_warning
        scene.driver.peer_down(SOURCE, "left")
    assert scene.notes == ["other_version"] * 2
    assert scene.node.kinds() == ["PeerDown"] * 2


def test_a_signature_flood_is_an_offence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It needs no more frames for that than it may send."""
    clock = 0.0
    monkeypatch.setattr(drivers, "now", lambda: clock)
    scene, mallory = Scene(tmp_path, approve), Author(2)

    def tell(times: int, count: int = limits.REPORTS_PER_NEWS_MAX) -> None:
        for _ in range(times):
            news = News(tuple(mallory.reports(0.5).raw for _ in range(count)))
            scene.driver.received(mallory.peer, mallory.says(news).raw)

    tell(200)
    clock += 20.0
    tell(200)
    assert set(scene.node.kinds()) == {"Received"}
    tell(200)
    assert scene.node.kinds()[-1] == "Offended"


async def test_a_file_that_cannot_be_deleted_yet_stops_nothing_and_goes_later(tmp_path: Path) -> None:
    """Windows keeps what is being sent; here a folder of that name stands for it."""
    scene = Scene(tmp_path, approve)
    (tmp_path / BLOB).mkdir()
    scene.node.answers[inputs.Resumed] = [Drop(BLOB), Note("after")]
    scene.driver.feed(inputs.Resumed())
    assert scene.notes == ["after"]
    (tmp_path / BLOB).rmdir()
    (tmp_path / BLOB).write_bytes(b"data")
    scene.node.answers[inputs.Resumed] = [Drop(BlobId(Ref("b" * 64)))]
    scene.driver.feed(inputs.Resumed())
    assert list(tmp_path.iterdir()) == []


async def test_the_node_hears_of_bad_weights_that_cannot_be_deleted_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def bring(transport: Any, sources: Any, blob: BlobId, size: int, folder: Path, *_: Any) -> PeerId:
        (folder / blob).mkdir()
        return SOURCE

    monkeypatch.setattr(drivers, "fetch_from_any", bring)
    scene = Scene(tmp_path, refuse)
    await scene.fetch()
    assert scene.node.seen[-1] == inputs.FetchFailed(BLOB, "not finite", SOURCE)


async def test_an_error_aborts_only_the_effect_that_raised_it(tmp_path: Path) -> None:
    """Otherwise one bad message would also cancel the timer that its strategy needs to continue."""
    scene = Scene(tmp_path, approve)
    drop = Drop(BLOB)
    scene.node.answers = {inputs.TimerFired: [Sign(None), Hangup(SOURCE, ""), drop], inputs.Signed: [drop]}  # type: ignore[arg-type]
    scene.transport.hangup = lambda *_: {}["loss"]
    with pytest.raises(KeyError, match="loss"):
        scene.driver.feed(inputs.TimerFired("strategy:turn"))
    assert scene.trainer.commands == [drop, drop]
    assert scene.node.kinds() == ["TimerFired", "Signed"]
    assert "KeyError('loss')" in scene.driver.error_warning
    scene.driver.feed(inputs.Trained(50, 1600, 0.5, 1.0))
    assert scene.driver.error_warning == "", "it went on all the same"
