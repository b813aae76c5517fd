"""Supervision of the trainer process, using the fake in `actor.py`."""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from p2ptrain.daemon import trainer as trainers
from p2ptrain.daemon.trainer import TrainerProcess
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.inputs import Input, TrainerLost, TrainerReady
from p2ptrain.protocol.types import BlobId, Ref
from p2ptrain.trainer.process import messages

GOOD = BlobId(Ref("0" * 64))
BAD = BlobId(Ref("f" * 64))
SECONDS = 10.0


class Stage:
    """A trainer process with an actor in it, and what came of it."""

    def __init__(self) -> None:
        self.inputs: list[Input] = []
        self.words: list[str] = []
        self.trainer = TrainerProcess(messages.Setup(task="any"), self.inputs.append, self.words.append)
        self.task: asyncio.Task[None] | None = None

    async def begin(self) -> None:
        self.task = asyncio.create_task(self.trainer.run())
        await self.until(lambda: self.count(TrainerReady))

    async def until(self, question: Callable[[], object]) -> None:
        async with asyncio.timeout(SECONDS):
            while not question():
                assert self.task is None or not self.task.done(), self.task
                await asyncio.sleep(0.01)

    def count(self, kind: type[Input]) -> int:
        return sum(isinstance(event, kind) for event in self.inputs)

    @property
    def losses(self) -> list[TrainerLost]:
        return [event for event in self.inputs if isinstance(event, TrainerLost)]


@pytest.fixture
async def stage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Callable[[str], Stage]]:
    """Hire an actor: `stage("dies")`."""
    script = tmp_path / "python"
    script.write_text(f'#!/bin/sh\nexec "{sys.executable}" "{Path(__file__).with_name("actor.py")}"\n')
    script.chmod(0o755)
    monkeypatch.setattr(trainers.sys, "executable", str(script))
    monkeypatch.setattr(trainers, "RETRY_FIRST_S", 0.05)
    hired: list[Stage] = []

    def hire(act: str) -> Stage:
        monkeypatch.setenv("ACT", act)
        hired.append(Stage())
        return hired[-1]

    yield hire
    for one in hired:
        if one.task is not None:
            one.task.cancel()
            await asyncio.gather(one.task, return_exceptions=True)
        assert one.trainer.pid is None


async def test_answers_are_inputs(stage: Callable[[str], Stage]) -> None:
    on = stage("acts")
    await on.begin()
    assert on.inputs == [TrainerReady(step=7, samples=70, parameters=8, blob_bytes=64)]
    assert on.trainer.pid is not None


@pytest.mark.skipif(not Path("/proc/self/oom_score_adj").exists(), reason="this is not Linux")
async def test_the_trainer_is_killed_first_when_memory_runs_out(
    stage: Callable[[str], Stage],
) -> None:
    on = stage("acts")
    await on.begin()
    own, trainer = (int(Path(f"/proc/{pid}/oom_score").read_text()) for pid in ("self", on.trainer.pid))
    assert trainer > own + 100


async def test_chunk_digests_bypass_the_node(stage: Callable[[str], Stage]) -> None:
    on, hashed = stage("hashes"), []
    on.trainer.on_hashed = lambda *args: hashed.append(args)
    await on.begin()
    assert (hashed, len(on.inputs)) == ([(GOOD, 4, b"digests")], 1)


async def test_fetched_weights_are_checked(stage: Callable[[str], Stage]) -> None:
    on = stage("acts")
    await on.begin()
    assert await asyncio.gather(on.trainer.accept(GOOD), on.trainer.accept(BAD)) == ["", "not finite"]


async def test_a_death_during_validation_is_not_a_rejection(stage: Callable[[str], Stage]) -> None:
    """The sender of the weights would be distrusted for minutes, for our own accident."""
    on = stage("dies")
    with pytest.raises(P2PTrainError, match="no trainer"):
        await on.trainer.accept(GOOD)
    await on.begin()
    with pytest.raises(P2PTrainError, match="died"):
        await on.trainer.accept(GOOD)


async def test_a_lost_gpu_is_reported_until_it_returns(stage: Callable[[str], Stage]) -> None:
    on, warnings = stage("loses its GPU"), list[bool]()
    on.trainer.describe_data = lambda _: warnings.append("RTX" in on.trainer.warning)
    await on.begin()
    assert warnings == [False, True, True, False]


async def test_an_error_in_a_strategy_is_reported_and_restarts_the_trainer(
    stage: Callable[[str], Stage],
) -> None:
    """The strategy runs inside the supervisor's read loop, which must survive it."""
    on, told = stage("acts"), list[dict[str, Any]]()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: told.append(context))

    def feed(event: Input) -> None:
        on.inputs.append(event)
        if on.count(TrainerReady) == 1 and isinstance(event, TrainerReady):
            raise KeyError("loss")

    on.trainer = TrainerProcess(messages.Setup(task="any"), feed, on.words.append)
    on.task = asyncio.create_task(on.trainer.run())
    await on.until(lambda: on.count(TrainerReady) == 2)
    assert [loss.reason for loss in on.losses] == ["internal error: KeyError('loss')"]
    assert [str(context["exception"]) for context in told] == ["'loss'"]


async def test_it_is_started_again_and_the_reason_is_reported(stage: Callable[[str], Stage]) -> None:
    on = stage("dies")
    await on.begin()
    on.trainer.send(messages.CheckBlob(GOOD))
    await on.until(lambda: on.count(TrainerReady) == 2)
    assert [loss.reason for loss in on.losses] == ["the trainer was killed by signal 9"]


async def test_surviving_children_do_not_block_a_restart(stage: Callable[[str], Stage]) -> None:
    """A task may have processes of its own, which hold the same pipes and outlive it."""
    on = stage("leaves a helper")
    await on.begin()
    on.trainer.send(messages.CheckBlob(GOOD))
    await on.until(lambda: on.count(TrainerReady) == 2)
    assert [loss.reason for loss in on.losses] == ["the trainer was killed by signal 9"]
    await on.trainer.quit()


@pytest.mark.parametrize(
    ("act", "reason"),
    [
        ("explains", "out of memory; use smaller batches"),
        ("explains and hangs", "out of memory; use smaller batches"),
        ("cries", "the trainer exited with code 3: ValueError: the last line"),
    ],
)
async def test_its_last_words_are_the_reason(
    stage: Callable[[str], Stage], monkeypatch: pytest.MonkeyPatch, act: str, reason: str
) -> None:
    monkeypatch.setattr(trainers, "QUIT_S", 0.1)
    on = stage(act)
    on.task = asyncio.create_task(on.trainer.run())
    await on.until(lambda: on.losses)
    assert on.losses[0].reason == reason


async def test_restarts_back_off(stage: Callable[[str], Stage]) -> None:
    on = stage("explains")
    on.task = asyncio.create_task(on.trainer.run())
    await on.until(lambda: len(on.losses) >= 3)
    assert [round(loss.retry_s, 3) for loss in on.losses[:3]] == [0.05, 0.1, 0.2]


async def test_a_progress_bar_is_logged_once(stage: Callable[[str], Stage]) -> None:
    """A task may use tqdm: megabytes without the end of a line."""
    on = stage("draws")
    await on.begin()
    await on.until(lambda: "trainer: done" in on.words)
    assert "trainer: 2999 of 3000" in on.words[-2]
    assert len(on.words) < 10


async def test_one_that_cannot_be_started_is_tried_again(
    stage: Callable[[str], Stage], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on, python = stage("acts"), trainers.sys.executable
    monkeypatch.setattr(trainers.sys, "executable", str(tmp_path / "updated"))
    on.task = asyncio.create_task(on.trainer.run())
    await on.until(lambda: on.losses)
    assert on.losses[0].reason == "the trainer cannot be started: No such file or directory"
    monkeypatch.setattr(trainers.sys, "executable", python)
    await on.until(lambda: on.count(TrainerReady))


async def test_a_trainer_that_is_just_starting_can_be_unloaded(stage: Callable[[str], Stage]) -> None:
    """The rules are asked every second, and a process takes some time to be there."""
    on = stage("acts")
    on.task = asyncio.create_task(on.trainer.run())
    await asyncio.sleep(0)
    on.trainer.unload()
    await on.until(lambda: on.trainer.pid)
    on.trainer.unload()
    await on.until(lambda: on.trainer.pid is None)
    on.trainer.wake()
    await on.until(lambda: on.count(TrainerReady))


async def test_one_that_hangs_does_not_keep_its_memory_from_a_game(
    stage: Callable[[str], Stage], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trainers, "HANGS_S", 0.1, raising=False)
    on = stage("clings")
    await on.begin()
    on.trainer.unload()
    await on.until(lambda: on.trainer.pid is None and on.losses)
    assert "unloaded" in on.losses[0].reason


async def test_rubbish_in_the_pipe_is_a_lost_trainer(stage: Callable[[str], Stage]) -> None:
    on = stage("raves")
    on.task = asyncio.create_task(on.trainer.run())
    await on.until(lambda: on.losses)
    assert "frame" in on.losses[0].reason


async def test_quit_does_not_wait_for_a_loading_trainer(
    stage: Callable[[str], Stage], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trainers, "QUIT_S", 60.0)
    on = stage("loads")
    on.task = asyncio.create_task(on.trainer.run())
    await on.until(lambda: on.trainer.pid)
    async with asyncio.timeout(SECONDS):
        await on.trainer.quit()


async def test_it_ends_when_asked_and_is_ended_when_it_does_not(
    stage: Callable[[str], Stage], monkeypatch: pytest.MonkeyPatch
) -> None:
    on = stage("acts")
    await on.begin()
    await on.trainer.quit()
    assert on.trainer.pid is None
    monkeypatch.setattr(trainers, "QUIT_S", 0.1)
    stubborn = stage("clings")
    await stubborn.begin()
    await stubborn.trainer.quit()
    assert stubborn.trainer.pid is None
    assert on.losses == stubborn.losses == []
