"""The trainer process: started, spoken to, and started again when it dies."""

import asyncio
import os
import sys
from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from p2ptrain.daemon.config import Config
from p2ptrain.daemon.pipeline_stage import Answer
from p2ptrain.daemon.runtime import be_nice, kill, start
from p2ptrain.daemon.swarms import SwarmFolder
from p2ptrain.protocol.effects import Stage
from p2ptrain.protocol.errors import LocalProtocolError, P2PTrainError
from p2ptrain.protocol.inputs import Input, LearnFailed, Staged, TrainerLost
from p2ptrain.protocol.limits import GIB, MIB
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import BlobId, Seconds
from p2ptrain.trainer.process import messages

RETRY_FIRST_S: Seconds = 1.0
RETRY_MAX_S: Seconds = 60.0
HEALTHY_S: Seconds = 60.0
"""A trainer that lived that long was no failed start."""

QUIT_S: Seconds = 10.0
"""So long it may take to finish a file; then it is killed."""

HANGS_S: Seconds = 120.0
"""Who was to give its memory back and has not by then is killed: large nets take long to be saved (guess)."""

LINE_BYTES_MAX = 4096
"""Of a longer line its end is kept."""

LAST_WORDS = 20
"""Lines of its error output that are kept."""

MEMORY = {"MALLOC_MMAP_THRESHOLD_": str(32 * MIB), "MALLOC_TRIM_THRESHOLD_": str(16 * GIB)}
"""Have glibc keep what tensors leave behind: else it is given back and fetched again, full of zeros, at every
step, which takes a tenth of the time of ResNet-20 (measured, LOG.md). All versions take 32 MiB."""


class Trainer:
    """Keeps one trainer process alive.

    Args:
        setup: what the process is told.
        feed: takes the answers that are inputs, and the news that it died.
        say: takes what the owner should read.

    devices: on which the net lives, once it has said so.
    warning: why a GPU is not used.
    describe_data: is told what it says of its data.
    fetch: is told which of the swarm's files it lacks.
    """

    def __init__(
        self, setup: messages.Setup, feed: Callable[[Input], None], say: Callable[[str], None]
    ) -> None:
        self.devices: tuple[messages.Device, ...] = ()
        self.warning = self._gpu = ""
        self.describe_data: Callable[[str], None] = lambda _: None
        self.fetch: Callable[[messages.Wanted], object] = lambda _: None
        self._pid = 0
        self._setup = setup
        self._feed = feed
        self._say = say
        self._process: asyncio.subprocess.Process | None = None
        self._accepting: dict[BlobId, asyncio.Future[str]] = {}
        self._moving: dict[str, asyncio.Future[int]] = {}
        self._staging: dict[str, Callable[[Answer | None], None]] = {}
        self._showing: deque[asyncio.Future[messages.Shown]] = deque()
        self._last_words: deque[str] = deque(maxlen=LAST_WORDS)
        self._quitting = False
        self._is_ready = False
        self._resting = False
        self._awake = asyncio.Event()
        self._awake.set()

    @property
    def pid(self) -> int | None:
        """The process, if one runs."""
        return (
            (self._pid or self._process.pid) if self._process and self._process.returncode is None else None
        )

    def send(self, command: messages.Command) -> None:
        """Hand a command over; without a process it is lost, as is everything that it was doing."""
        process = self._process
        if process is not None and process.stdin is not None and not process.stdin.is_closing():
            process.stdin.write(messages.frame(command))

    def on_missed(self, blob: str) -> None:
        """A member asked for a file that is not here; a task's trainer cannot help."""

    async def accept(self, blob: BlobId) -> str:
        """Have fetched weights checked; return why they are refused, empty if they are good.

        Raises:
            P2PTrainError: nobody could check them, which says nothing about them.
        """
        if self.pid is None:
            raise P2PTrainError("there is no trainer to check them")
        future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._accepting[blob] = future
        self.send(messages.Accept(blob))
        return await future

    async def move(self, command: messages.Export | messages.Import | messages.Name) -> int:
        """Have numbers written to a file or read from one; return how many.

        Raises:
            P2PTrainError: it cannot be done.
        """
        if self.pid is None:
            raise P2PTrainError("there is no trainer")
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._moving[command.tag] = future
        self.send(command)
        return await future

    async def sample(self, prompt: str) -> tuple[int, str]:
        """Have the task show what the net makes of a prompt; return the step, and that.

        Raises:
            P2PTrainError: it cannot, or nobody is there.
        """
        if self.pid is None:
            raise P2PTrainError("there is no trainer now", "`p2ptrain status` says why")
        future: asyncio.Future[messages.Shown] = asyncio.get_running_loop().create_future()
        self._showing.append(future)
        self.send(messages.Show(prompt))
        shown = await future
        if shown.reason:
            raise P2PTrainError(shown.reason, shown.hint)
        return shown.step, shown.text

    def begin_stage(self, effect: Stage, put: Callable[[Answer | None], None]) -> bool:
        """Have a part in a line begin; what comes of it is put, None if it died; no: there is none."""
        if self.pid is None:
            return False
        self._staging[effect.tag] = put
        self.send(effect)
        return True

    async def run(self) -> None:
        """Start the process, and again whenever it ends, until `quit`."""
        retry_s = RETRY_FIRST_S
        while not self._quitting:
            await self._awake.wait()
            began = asyncio.get_running_loop().time()
            reason = await self._live()
            if self._quitting:
                return
            if self._resting:
                self._resting = False
                self._feed(TrainerLost("it gave its memory back", 0.0))
                continue
            healthy = asyncio.get_running_loop().time() - began > HEALTHY_S
            retry_s = RETRY_FIRST_S if healthy else retry_s
            self._feed(TrainerLost(reason, retry_s))
            await asyncio.sleep(retry_s)
            retry_s = min(RETRY_MAX_S, 2 * retry_s)

    @property
    def is_loading(self) -> bool:
        """Whether it prepares itself, for which it uses the device, and hears nothing."""
        return self.pid is not None and not self._is_ready

    def rest(self) -> None:
        """Leave the memory to others: let it finish what it writes, and start none until `wake`."""
        self._awake.clear()
        if self.pid is None or self._resting:
            return
        self._resting = True
        self._dismiss()
        asyncio.get_running_loop().call_later(HANGS_S, kill, self._process)

    def wake(self) -> None:
        """Have a process again."""
        self._awake.set()

    async def quit(self) -> None:
        """Let it finish what it writes, and end it."""
        self._quitting = True
        process = self._process
        if process is None or process.returncode is not None:
            return
        self._dismiss()
        await self._end(process)

    def _dismiss(self) -> None:
        """Let it finish what it writes; who still loads writes nothing, and hears nothing."""
        if self.is_loading:
            self.kill()
        else:
            self.send(messages.Quit())

    async def _end(self, process: asyncio.subprocess.Process) -> int:
        """Wait for its end, but not for ever; return the exit code."""
        try:
            async with asyncio.timeout(QUIT_S):
                await process.wait()
        except TimeoutError:
            self.kill()
        return await process.wait()

    def kill(self) -> None:
        """End it at once."""
        kill(self._process)

    async def _live(self) -> str:
        """Run one process to its end; return why it ended."""
        self._last_words.clear()
        self._is_ready, self._pid = False, 0
        command = sys.executable, "-m", "p2ptrain.trainer.process.worker"
        try:
            self._process = process = await start(*command, environment=MEMORY | os.environ)
        except OSError as error:  # no memory for another process, or Python was updated
            return f"the trainer cannot be started: {error.strerror}"
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdin.write(messages.frame(self._setup))
        words = asyncio.create_task(self._listen(process.stderr))
        try:
            reason = await self._read(process.stdout)
            code = await self._end(process)
            await words
        except asyncio.CancelledError:
            self.kill()
            await process.wait()
            raise
        finally:
            words.cancel()
            self._give_up("the trainer died while it did that")
        return reason or self._explain(code)

    async def _read(self, stream: asyncio.StreamReader) -> str:
        """Pass answers on until the pipe ends; return the process's own last word, if any."""
        try:
            while True:
                size = messages.body_bytes(await stream.readexactly(messages.HEAD_BYTES))
                answer = messages.decode_answer(await stream.readexactly(size))
                match answer:
                    case messages.Accepted(blob=blob):
                        self._settle(blob, "")
                    case messages.Refused(blob=blob, reason=reason):
                        self._settle(blob, reason)
                    case messages.Moved():
                        self._end_move(answer)
                    case messages.Goes(tag=tag) if tag in self._staging:
                        self._staging[tag](answer)
                    case Staged(tag=tag) | LearnFailed(tag=tag) if tag in self._staging:
                        self._staging.pop(tag)(answer)
                    case messages.Goes():
                        pass  # its part is over
                    case messages.Shown():
                        self._end_show(answer)
                    case messages.Seated():
                        self._seat(answer)
                    case messages.Wanted():
                        self.fetch(answer)
                    case messages.Notice(text=text):
                        self._say(text)
                    case messages.Crashed():
                        return f"{answer.reason}; {answer.hint}" if answer.hint else answer.reason
                    case _:
                        self._is_ready = True  # its first word is `TrainerReady`
                        self._feed(answer)
        except asyncio.IncompleteReadError:
            return ""
        except (LocalProtocolError, msgspec.DecodeError) as error:
            self.kill()
            return str(error)
        except Exception as error:  # noqa: BLE001 - of a strategy, perhaps somebody's own: it begins anew, too
            told = {"message": "an answer of the trainer could not be handled", "exception": error}
            asyncio.get_running_loop().call_exception_handler(told)
            self.kill()
            return f"a mistake in p2ptrain: {error!r}"

    def _seat(self, seated: messages.Seated) -> None:
        self.devices, self._pid, self.warning = seated.devices, seated.pid, seated.warning
        if seated.pid and self._process is not None and seated.pid != self._process.pid:
            be_nice(seated.pid)
        gpu = next((one.name for one in seated.devices if one.place != "cpu"), "")
        if self._gpu and not gpu:
            self.warning = (
                f"training on the CPU: the GPU ({self._gpu}) is gone, as can happen after sleep; "
                "restarting the computer brings it back"
            )
            self._say(self.warning)
        self._gpu = gpu or self._gpu
        self.describe_data(seated.data)

    def _settle(self, blob: BlobId, reason: str) -> None:
        future = self._accepting.pop(blob, None)
        if future is not None and not future.done():
            future.set_result(reason)

    def _end_move(self, moved: messages.Moved) -> None:
        future = self._moving.pop(moved.tag, None)
        if future is None or future.done():
            return
        if moved.reason:
            future.set_exception(P2PTrainError(moved.reason))
        else:
            future.set_result(moved.numbers)

    def _end_show(self, shown: messages.Shown) -> None:
        future = self._showing.popleft()
        if not future.done():
            future.set_result(shown)

    def _give_up(self, reason: str) -> None:
        """Nobody answers what was asked."""
        waiting: list[asyncio.Future[Any]] = [*self._accepting.values(), *self._moving.values()]
        waiting += self._showing
        for future in waiting:
            if not future.done():
                future.set_exception(P2PTrainError(reason))
        for put in self._staging.values():
            put(None)
        self._showing.clear()
        self._accepting.clear()
        self._moving.clear()
        self._staging.clear()

    async def _listen(self, stream: asyncio.StreamReader) -> None:
        """Pass on what it prints, by lines; of a progress bar only where it stood at the end."""
        rest = b""
        while data := await stream.read(LINE_BYTES_MAX):
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                text = line.rstrip().rpartition(b"\r")[2].decode(errors="replace")
                self._last_words.append(text)
                self._say(f"trainer: {text}")
            rest = rest[-LINE_BYTES_MAX:]

    def _explain(self, code: int) -> str:
        how = f"was killed by signal {-code}" if code < 0 else f"ended with code {code}"
        last = next((line for line in reversed(self._last_words) if line.strip()), "")
        return f"the trainer {how}" + (f": {last}" if last else "")


class NoTrainer:
    """In place of a `Trainer` where nothing is trained."""

    pid = None
    warning = ""
    is_loading = False
    devices: tuple[messages.Device, ...] = ()

    def send(self, command: messages.Command) -> None:
        """Ignore it."""

    async def accept(self, blob: BlobId) -> str:
        """Refuse to judge.

        Raises:
            P2PTrainError: always.
        """
        raise P2PTrainError("this computer does not train")

    async def move(self, command: messages.Export | messages.Import | messages.Name) -> int:
        """Refuse.

        Raises:
            P2PTrainError: always.
        """
        raise P2PTrainError("this computer does not train")

    async def sample(self, prompt: str) -> tuple[int, str]:
        """Refuse.

        Raises:
            P2PTrainError: always.
        """
        raise P2PTrainError("this computer does not train")

    def begin_stage(self, effect: Stage, put: Callable[[Answer | None], None]) -> bool:
        """Refuse."""
        return False

    def rest(self) -> None:
        """There is nothing to give back."""

    def wake(self) -> None:
        """There is nothing to wake."""

    async def run(self) -> None:
        """Do nothing, for ever."""
        await asyncio.Event().wait()

    async def quit(self) -> None:
        """There is nothing to finish."""

    def kill(self) -> None:
        """There is nothing to end."""


def trainer_setup(manifest: Manifest, config: Config, folder: SwarmFolder) -> messages.Setup:
    """Gather what a trainer of that swarm is told."""
    return messages.Setup(
        task=manifest.task,
        format=manifest.format,
        task_config=manifest.task_config,
        seed=manifest.seed,
        peer_seed=folder.record().seed,
        slot=folder.membership().member.slot,
        parts=manifest.parts,
        pool=manifest.pool,
        skew=manifest.skew,
        balance=manifest.balance,
        classes=manifest.classes,
        uneven=manifest.uneven,
        formation=manifest.formation,
        keep=manifest.keep,
        disjoint=manifest.disjoint,
        columns=manifest.by_columns,
        answers=manifest.answers,
        steps=manifest.steps,
        codec=manifest.codec,
        device=config.training.device,
        precision=config.training.precision,
        compile=config.training.compile,
        data=os.pathsep.join(filter(None, (folder.own_data().path, config.training.data))),
        own_data=folder.own_data().path,
        file_folder=str(folder.files),
        threads=config.limits.threads,
        memory=int(config.limits.memory),
        gpu_memory=int(config.limits.gpu_memory),
        duty=float(config.limits.duty),
        blob_folder=str(folder.blobs),
        checkpoint_folder=str(folder.checkpoint),
    )
