"""Supervision of the trainer process, using the fake in `actor.py`."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from p2ptrain.daemon.training import trainer as trainers
from p2ptrain.daemon.training.trainer import TrainerProcess
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.inputs import Input, TrainerLost, TrainerReady
from p2ptrain.protocol.types import BlobId, Ref
from p2ptrain.trainer.process import messages
from tests.systems import IS_WINDOWS, only_linux_has

GOOD = BlobId(Ref("0" * 64))
BAD = BlobId(Ref("f" * 64))
SECONDS = 10.0


class Harness:
    """A supervisor of a fake trainer, with the inputs and log lines that it produced."""

    def __init__(self) -> None:
        self.inputs: list[Input] = []
        self.logged: list[str] = []
        self.trainer = TrainerProcess(messages.Setup(task="any"), self.inputs.append, self.logged.append)
        self.task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        self.task = asyncio.create_task(self.trainer.run())
        await self.until(lambda: self.count(TrainerReady))

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(SECONDS):
            while not condition():
                assert self.task is None or not self.task.done(), self.task
                await asyncio.sleep(0.01)

    def count(self, kind: type[Input]) -> int:
        return sum(isinstance(event, kind) for event in self.inputs)

    @property
    def losses(self) -> list[TrainerLost]:
        return [event for event in self.inputs if isinstance(event, TrainerLost)]


@pytest.fixture
async def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Callable[[str], Harness]]:
    """Build a harness whose trainer has the given behaviour: `harness("dies")`."""
    monkeypatch.setattr(trainers, "_ARGUMENTS", (str(Path(__file__).with_name("actor.py")),))
    monkeypatch.setattr(trainers, "RETRY_FIRST_S", 0.05)
    made: list[Harness] = []

    def make(act: str) -> Harness:
        monkeypatch.setenv("ACT", act)
        made.append(Harness())
        return made[-1]

    yield make
    for one in made:
        if one.task is not None:
            one.task.cancel()
            await asyncio.gather(one.task, return_exceptions=True)
        assert one.trainer.pid is None


async def test_replies_become_inputs(harness: Callable[[str], Harness]) -> None:
    fake = harness("works")
    await fake.start()
    assert fake.inputs == [TrainerReady(step=7, samples=70, parameters=8, blob_bytes=64)]
    assert fake.trainer.pid is not None


@only_linux_has("an out-of-memory killer")
async def test_the_trainer_is_killed_first_when_memory_runs_out(
    harness: Callable[[str], Harness],
) -> None:
    fake = harness("works")
    await fake.start()
    own, trainer = (int(Path(f"/proc/{pid}/oom_score").read_text()) for pid in ("self", fake.trainer.pid))
    assert trainer > own + 100


async def test_chunk_digests_bypass_the_node(harness: Callable[[str], Harness]) -> None:
    fake, hashed = harness("hashes"), []
    fake.trainer.on_hashed = lambda *args: hashed.append(args)
    await fake.start()
    assert (hashed, len(fake.inputs)) == ([(GOOD, 4, b"digests")], 1)


async def test_fetched_weights_are_checked(harness: Callable[[str], Harness]) -> None:
    fake = harness("works")
    await fake.start()
    assert await asyncio.gather(fake.trainer.accept(GOOD), fake.trainer.accept(BAD)) == ["", "not finite"]


async def test_two_checks_of_the_same_weights_are_both_answered(harness: Callable[[str], Harness]) -> None:
    fake = harness("works")
    await fake.start()
    async with asyncio.timeout(SECONDS):
        assert await asyncio.gather(fake.trainer.accept(GOOD), fake.trainer.accept(GOOD)) == ["", ""]


async def test_a_death_during_validation_is_not_a_rejection(harness: Callable[[str], Harness]) -> None:
    """Otherwise a local crash would make the node distrust the sender for minutes."""
    fake = harness("dies")
    with pytest.raises(P2PTrainError, match="no trainer"):
        await fake.trainer.accept(GOOD)
    await fake.start()
    with pytest.raises(P2PTrainError, match="died"):
        await fake.trainer.accept(GOOD)


async def test_a_lost_gpu_is_reported_until_it_returns(harness: Callable[[str], Harness]) -> None:
    fake, warnings = harness("loses its GPU"), list[bool]()
    fake.trainer.describe_data = lambda _: warnings.append("RTX" in fake.trainer.warning)
    await fake.start()
    assert warnings == [False, True, True, False]


async def test_an_error_in_a_strategy_is_reported_and_restarts_the_trainer(
    harness: Callable[[str], Harness],
) -> None:
    """The strategy runs inside the supervisor's read loop, which must survive it."""
    fake, contexts = harness("works"), list[dict[str, Any]]()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: contexts.append(context))

    def feed(event: Input) -> None:
        fake.inputs.append(event)
        if fake.count(TrainerReady) == 1 and isinstance(event, TrainerReady):
            raise KeyError("loss")

    fake.trainer = TrainerProcess(messages.Setup(task="any"), feed, fake.logged.append)
    fake.task = asyncio.create_task(fake.trainer.run())
    await fake.until(lambda: fake.count(TrainerReady) == 2)
    assert [loss.reason for loss in fake.losses] == ["internal error: KeyError('loss')"]
    assert [str(context["exception"]) for context in contexts] == ["'loss'"]


async def test_a_dead_trainer_is_reported_and_restarted(harness: Callable[[str], Harness]) -> None:
    fake = harness("dies")
    await fake.start()
    fake.trainer.send(messages.CheckBlob(GOOD))
    await fake.until(lambda: fake.count(TrainerReady) == 2)
    assert [("code 9" if IS_WINDOWS else "signal 9") in loss.reason for loss in fake.losses] == [True]


async def test_surviving_children_do_not_block_a_restart(harness: Callable[[str], Harness]) -> None:
    """A task may have processes of its own, which hold the same pipes and outlive it."""
    fake = harness("leaves a helper")
    await fake.start()
    fake.trainer.send(messages.CheckBlob(GOOD))
    await fake.until(lambda: fake.count(TrainerReady) == 2)
    assert [("code 9" if IS_WINDOWS else "signal 9") in loss.reason for loss in fake.losses] == [True]
    await fake.trainer.quit()


@pytest.mark.parametrize(
    ("act", "reason"),
    [
        ("crashes", "out of memory; use smaller batches"),
        ("crashes and hangs", "out of memory; use smaller batches"),
        ("prints an error", "code 3: ValueError: the last line"),
    ],
)
async def test_the_last_error_output_is_the_reason(
    harness: Callable[[str], Harness], monkeypatch: pytest.MonkeyPatch, act: str, reason: str
) -> None:
    monkeypatch.setattr(trainers, "QUIT_S", 0.1)
    fake = harness(act)
    fake.task = asyncio.create_task(fake.trainer.run())
    await fake.until(lambda: fake.losses)
    assert fake.losses[0].reason.endswith(reason)


async def test_a_trainer_whose_gpu_is_faulty_is_not_restarted(harness: Callable[[str], Harness]) -> None:
    fake = harness("has a faulty GPU")
    async with asyncio.timeout(SECONDS):
        await fake.trainer.run()
    assert fake.losses == [TrainerLost("wrong results; undo any overclocking", 0.0, is_final=True)]


async def test_what_slows_the_gpu_is_kept_for_status(harness: Callable[[str], Harness]) -> None:
    fake = harness("runs uncompiled")
    await fake.start()
    assert fake.trainer.slowed == ("uncompiled",)


async def test_restarts_back_off(harness: Callable[[str], Harness]) -> None:
    fake = harness("crashes")
    fake.task = asyncio.create_task(fake.trainer.run())
    await fake.until(lambda: len(fake.losses) >= 3)
    assert [round(loss.retry_s, 3) for loss in fake.losses[:3]] == [0.05, 0.1, 0.2]


async def test_a_progress_bar_is_logged_once(harness: Callable[[str], Harness]) -> None:
    """A task that uses tqdm can print megabytes without a newline."""
    fake = harness("shows progress")
    await fake.start()
    await fake.until(lambda: "trainer: done" in fake.logged)
    assert "trainer: 2999 of 3000" in fake.logged[-2]
    assert len(fake.logged) < 10


async def test_a_failed_start_is_retried(
    harness: Callable[[str], Harness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake, python = harness("works"), trainers.sys.executable
    monkeypatch.setattr(trainers.sys, "executable", str(tmp_path / "updated"))
    fake.task = asyncio.create_task(fake.trainer.run())
    await fake.until(lambda: fake.losses)
    assert ("not f" if IS_WINDOWS else "No such file") in fake.losses[0].reason
    monkeypatch.setattr(trainers.sys, "executable", python)
    await fake.until(lambda: fake.count(TrainerReady))


async def test_a_trainer_that_is_just_starting_can_be_unloaded(harness: Callable[[str], Harness]) -> None:
    """The policy runs every second, so it can unload a process that is still being spawned."""
    fake = harness("works")
    fake.task = asyncio.create_task(fake.trainer.run())
    await asyncio.sleep(0)
    fake.trainer.unload()
    await fake.until(lambda: fake.trainer.pid)
    fake.trainer.unload()
    await fake.until(lambda: fake.trainer.pid is None)
    fake.trainer.wake()
    await fake.until(lambda: fake.count(TrainerReady))


async def test_unloading_kills_a_hung_trainer(
    harness: Callable[[str], Harness], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trainers, "HANGS_S", 0.1)
    fake = harness("ignores quit")
    await fake.start()
    fake.trainer.unload()
    await fake.until(lambda: fake.trainer.pid is None and fake.losses)
    assert "unloaded" in fake.losses[0].reason


async def test_rubbish_in_the_pipe_is_a_lost_trainer(harness: Callable[[str], Harness]) -> None:
    fake = harness("sends garbage")
    fake.task = asyncio.create_task(fake.trainer.run())
    await fake.until(lambda: fake.losses)
    assert "frame" in fake.losses[0].reason


async def test_quit_does_not_wait_for_a_loading_trainer(
    harness: Callable[[str], Harness], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trainers, "QUIT_S", 60.0)
    fake = harness("loads")
    fake.task = asyncio.create_task(fake.trainer.run())
    await fake.until(lambda: fake.trainer.pid)
    async with asyncio.timeout(SECONDS):
        await fake.trainer.quit()


async def test_quit_kills_the_trainer_only_if_it_does_not_exit(
    harness: Callable[[str], Harness], monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = harness("works")
    await fake.start()
    await fake.trainer.quit()
    assert fake.trainer.pid is None
    monkeypatch.setattr(trainers, "QUIT_S", 0.1)
    stubborn = harness("ignores quit")
    await stubborn.start()
    await stubborn.trainer.quit()
    assert stubborn.trainer.pid is None
    assert fake.losses == stubborn.losses == []
