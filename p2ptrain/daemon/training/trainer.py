"""Supervises the trainer process: starts it, talks to it, and restarts it if it dies or hangs."""

import asyncio
import os
import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from p2ptrain.daemon.doctor.gpu import idle_warning
from p2ptrain.daemon.processes import be_nice, kill, start
from p2ptrain.daemon.training.watchdog import TICK_S, Watchdog
from p2ptrain.home.config import Config
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.event_loop import loop_time
from p2ptrain.protocol.effects import Stage
from p2ptrain.protocol.errors import LocalProtocolError, P2PTrainError
from p2ptrain.protocol.inputs import Input, LearnFailed, Staged, Trained, TrainerLost
from p2ptrain.protocol.limits import GIB, MIB
from p2ptrain.protocol.manifest import SHARED, Manifest, read_settings
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import BlobId, Seconds
from p2ptrain.trainer import source_files
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.statements import Statement

RETRY_FIRST_S: Seconds = 1.0
RETRY_MAX_S: Seconds = 60.0

CODE_FAILURES = ("no_task", "other_code", "other_code_data")
CODE_WAIT_S: Seconds = 600.0
"""While the code differs, a trainer is started this rarely, since it reads the data."""
HEALTHY_S: Seconds = 60.0
"""A trainer that ran this long resets the restart backoff."""

QUIT_S: Seconds = 10.0
"""Time to finish writing a file before the trainer is killed."""

HANGS_S: Seconds = 120.0
"""Time for a large model to end an evaluation, save and exit, after which it is killed (guess)."""

LINE_BYTES_MAX = 4096
"""Only the end of a longer line is kept."""

STDERR_LINES = 20

_ARGUMENTS: tuple[str, ...] = ("-m", "p2ptrain.trainer.process.worker")

KILLED = -9
"""The exit code after SIGKILL, which is all that a process sees of the out-of-memory killer."""

StageReply = messages.StreamSend | Staged | LearnFailed

MALLOC_ENVIRONMENT = {
    "MALLOC_MMAP_THRESHOLD_": str(32 * MIB),
    "MALLOC_TRIM_THRESHOLD_": str(16 * GIB),
    "MALLOC_ARENA_MAX": "1",
}
"""Makes glibc keep freed tensor memory. Otherwise it is returned and zeroed again at every step, which costs
ResNet-20 a tenth of its time (measured). Every glibc version accepts 32 MiB. With one arena, the threads
reuse what each other has freed."""


async def start_trainer(*arguments: str) -> asyncio.subprocess.Process:
    """Start Python with these arguments, or raise OSError."""
    environment = MALLOC_ENVIRONMENT | os.environ | {"PYTHONIOENCODING": "utf-8"}  # as the log is
    return await start(sys.executable, *arguments, environment=environment)


class TrainerProcess:
    """Keeps one trainer process running.

    Args:
        setup: the first message to each process.
        feed: receives the replies meant for the node, and `TrainerLost`.
        log: receives messages for the user.

    Attributes:
        devices: the model's devices, once reported.
        warning: why a GPU is not being used.
        activity: what has been keeping the trainer busy for some seconds, if anything.
        slowed: why its GPU takes slower steps than it could.
        writes_text: whether the model can be asked for a whole sentence.
        memory_failures: how often the process ran out of memory since the last training step.
        failure: the `Crashed.code` of the last process that has exited.
        was_unloaded: whether the last process exited because it was asked to.
        describe_data: called with the trainer's description of its data.
        fetch: called with each shared file that the trainer lacks.
        fetch_shard: called with each shard that the trainer lacks; it must send a `ShardReply`.
        on_hashed: called with the id, size and chunk digests of each blob that the trainer writes.
        spare: a process that has drafted this swarm, and may be its first trainer.
        watchdog: knows whether the process has frozen.
    """

    def __init__(
        self, setup: messages.Setup, feed: Callable[[Input], None], log: Callable[[str], None]
    ) -> None:
        self.spare: asyncio.subprocess.Process | None = None
        self.devices: tuple[messages.DeviceInfo, ...] = ()
        self.on_statement: Callable[[Statement], None] = lambda _: None
        self.warning = self.data_warning = self.activity = self._gpu = self._stalled = ""
        self.describe_data: Callable[[str], None] = lambda _: None
        self.fetch: Callable[[messages.FileRequest], object] = lambda _: None
        self.fetch_shard: Callable[[str], object] = lambda _: None
        self.on_hashed: Callable[[BlobId, int, bytes], None] = lambda *_: None
        self.writes_text = self.was_unloaded = False
        self._pid = self.memory_failures = 0
        self.watchdog = Watchdog()
        self.arguments = _ARGUMENTS
        self._setup = setup
        self._feed = feed
        self._log = log
        self._process: asyncio.subprocess.Process | None = None
        self._pending: list[tuple[tuple[type, str], asyncio.Future[Any]]] = []
        self._staging: dict[str, Callable[[StageReply | None], None]] = {}
        self._stderr_tail: deque[str] = deque(maxlen=STDERR_LINES)
        self.slowed: tuple[str, ...] = ()
        self.failure = "crashed"
        self._crash = messages.Crashed("")
        self._quitting = False
        self._is_ready = False
        self._unloading = False
        self._awake = asyncio.Event()
        self._awake.set()

    @property
    def pid(self) -> int | None:
        process = self._process
        return (self._pid or process.pid) if process and process.returncode is None else None

    @property
    def stall(self) -> str:
        """Why the process takes no steps, if it does not."""
        return (self.pid is not None and self.watchdog.stall) or self._stalled

    def send(self, command: messages.Command) -> None:
        """Send a command. Without a process it is dropped, like all work in progress."""
        process = self._process
        if process is not None and process.stdin is not None and not process.stdin.is_closing():
            process.stdin.write(messages.frame(command))

    def on_missed(self, blob: str) -> None:
        """Handle a member's request for a missing file. Only an attached loop can supply one."""

    async def accept(self, blob: BlobId) -> str:
        """Validate fetched weights. Return the reason for rejecting them, or an empty string.

        Raises:
            P2PTrainError: no trainer could check them, so they may still be valid.
        """
        if self.pid is None:
            raise P2PTrainError("there is no trainer to check the weights")
        return await self._ask(messages.CheckBlob(blob), str, blob)

    async def move(
        self, command: messages.ExportValues | messages.ImportValues | messages.ExportRowNames
    ) -> int:
        """Write values or row names to a file, or read values. Return the count, or raise P2PTrainError."""
        if self.pid is None:
            raise P2PTrainError("there is no trainer")
        moved = await self._ask(command, messages.Transferred, command.tag)
        if moved.reason:
            raise P2PTrainError(moved.reason)
        return moved.numbers

    async def sample(self, request: messages.SampleRequest) -> messages.SampleReply:
        """Return the model's output for a prompt, or raise P2PTrainError."""
        if self.pid is None:
            raise P2PTrainError("no trainer is running", "see `p2ptrain status`")
        shown = await self._ask(request, messages.SampleReply)
        if shown.reason:
            raise P2PTrainError(shown.reason, shown.hint)
        return shown

    async def _ask[T](self, command: messages.Command, kind: type[T], name: str = "") -> T:
        """Send a command and wait for a reply of this kind about the blob or tag `name`."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._pending.append(((kind, name), future))
        self.send(command)
        return await future

    def _resolve(self, reply: object, name: str = "") -> None:
        """Pass a reply to the oldest request for it, unless that was cancelled."""
        for at, (key, future) in enumerate(self._pending):
            if key == (type(reply), name):
                del self._pending[at]
                return None if future.done() else future.set_result(reply)

    def start_stage(self, effect: Stage, put: Callable[[StageReply | None], None]) -> bool:
        """Start a pipeline stage if a trainer is running. `put` gets its replies, or None if it dies."""
        if self.pid is None:
            return False
        self._staging[effect.tag] = put
        self.send(effect)
        return True

    async def run(self) -> None:
        """Start the process, and restart it whenever it exits, until `quit`."""
        retries = 0
        while not self._quitting:
            await self._awake.wait()
            started = loop_time()
            reason = await self._run_once()
            if self._quitting:
                return
            self.failure = self._crash.code
            if self._crash.is_final:
                self._feed(TrainerLost(reason, 0.0, is_final=True))
                return
            self.was_unloaded = self._unloading
            if self._unloading:
                self._unloading = False
                self._feed(TrainerLost("unloaded to free its memory", 0.0))
                continue
            if loop_time() - started > HEALTHY_S:
                retries = 0
            retry_s = backoff(retries, RETRY_FIRST_S, RETRY_MAX_S)
            self._feed(TrainerLost(reason, retry_s))
            await self._wait_for_retry(retry_s)
            retries += 1

    async def _wait_for_retry(self, retry_s: Seconds) -> None:
        """Wait this long, or else until the founder's code is here, which takes no trainer to find out."""
        experiment = self._setup.experiment
        if experiment is None or not experiment.code or self.failure not in CODE_FAILURES:
            return await asyncio.sleep(retry_s)
        differing = partial(source_files.differing, experiment)
        if self.failure == "no_task" and not await asyncio.to_thread(differing):  # it lacks a library
            return await asyncio.sleep(retry_s)
        for _ in range(round(CODE_WAIT_S / RETRY_FIRST_S)):
            await asyncio.sleep(RETRY_FIRST_S)
            if not await asyncio.to_thread(differing):
                break
        return None

    @property
    def is_loading(self) -> bool:
        """Whether the trainer is starting up, when it uses the device but reads no commands."""
        return self.pid is not None and not self._is_ready

    def unload(self) -> None:
        """Stop the process gracefully to free its memory, and start none until `wake`."""
        self._awake.clear()
        kill(self._take_spare())
        if self.pid is None or self._unloading:
            return
        self._unloading = True
        self._request_exit()
        asyncio.get_running_loop().call_later(HANGS_S, kill, self._process)

    def wake(self) -> None:
        """Allow the process to start again."""
        self._awake.set()

    def interrupt(self) -> None:
        """Have the process give up compiling or a sample. It must exit soon, as it cannot do them again."""
        self.send(messages.Interrupt())

    async def quit(self) -> None:
        """Stop the process for good, once it has finished writing."""
        self._quitting = True
        kill(self._take_spare())
        process = self._process
        if process is None or process.returncode is not None:
            return
        self._request_exit()
        await self._wait_for_exit(process)

    def _request_exit(self) -> None:
        """Ask the process to exit. One that is still loading cannot respond and has nothing to save."""
        if self.is_loading:
            self.kill()
        else:
            self.send(messages.Quit())
            self.interrupt()

    async def _wait_for_exit(self, process: asyncio.subprocess.Process) -> int:
        """Return the exit code, killing the process if it takes too long."""
        try:
            async with asyncio.timeout(QUIT_S):
                await process.wait()
        except TimeoutError:
            self.kill()
        return await process.wait()

    def kill(self) -> None:
        kill(self._process)

    async def _run_once(self) -> str:
        """Run one process and return why it exited."""
        self._stderr_tail.clear()
        self._crash = messages.Crashed("")
        self._is_ready, self._pid = False, 0
        try:
            self._process = process = self._take_spare() or await start_trainer(*self.arguments)
        except OSError as error:  # no memory for another process, or Python was updated
            return f"the trainer cannot be started: {error.strerror}"
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdin.write(messages.frame(msgspec.structs.replace(self._setup, is_watched=True)))
        stderr = asyncio.create_task(self._log_stderr(process.stderr))
        self.watchdog.on_start()
        watch = asyncio.create_task(self._kill_if_frozen())
        try:
            reason = await self._read(process.stdout) or self.watchdog.verdict
            code = await self._wait_for_exit(process)
            await stderr
        except asyncio.CancelledError:
            self.kill()
            await process.wait()
            # In newer Pythons that returns while the pipes are open, which must close before the loop does.
            await process.stdout.read()
            await stderr
            raise
        finally:
            stderr.cancel()
            watch.cancel()
            self.activity = self.data_warning = self._stalled = ""
            self.slowed = ()
            self._fail_pending("the trainer died before replying")
        self.memory_failures += code == KILLED and not (reason or self._unloading)
        return reason or self._describe_exit(code)

    def _take_spare(self) -> asyncio.subprocess.Process | None:
        """A limit on memory would count the plan's peak, and the plan's threads may still fetch shards."""
        setup, spare, self.spare = self._setup, self.spare, None
        is_apart = setup.memory or setup.split or setup.task_config.get("data") == SHARED
        if spare is not None and spare.returncode is None and self.arguments == _ARGUMENTS and not is_apart:
            return spare
        kill(spare)
        return None

    async def _kill_if_frozen(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            if self.watchdog.tick(is_loading=self.is_loading):
                self.kill()

    async def _read(self, stream: asyncio.StreamReader) -> str:
        """Dispatch replies until the pipe closes, and return the reason for a crash, if any."""
        try:
            while True:
                size = messages.body_bytes(await stream.readexactly(messages.HEAD_BYTES))
                reply = messages.decode_reply(await stream.readexactly(size))
                match reply:
                    case messages.BlobAccepted(blob=blob):
                        self._resolve("", blob)
                    case messages.BlobRefused(blob=blob, reason=reason):
                        self._resolve(reason, blob)
                    case messages.Transferred():
                        self._resolve(reply, reply.tag)
                    case messages.StreamSend(tag=tag) if tag in self._staging:
                        self._staging[tag](reply)
                    case Staged(tag=tag) | LearnFailed(tag=tag) if tag in self._staging:
                        self.memory_failures = 0
                        self._staging.pop(tag)(reply)
                    case messages.StreamSend():
                        pass  # its stage has finished
                    case messages.SampleReply():
                        self._resolve(reply)
                    case messages.TrainerInfo():
                        await self._on_devices(reply)
                    case messages.FileRequest():
                        self.fetch(reply)
                    case messages.ShardRequest():
                        self.fetch_shard(reply.reference)
                    case messages.Hashed():
                        self.on_hashed(reply.blob, reply.size_bytes, reply.digests)
                    case Statement():
                        self.on_statement(reply)
                    case messages.TrainerNotice(text=text):
                        self._log(text)
                    case messages.TrainerActivity():
                        self.activity, self.data_warning = reply.text, reply.warning
                        self._stalled = reply.stalled
                        self.slowed = reply.slowed
                        self.watchdog.on_report(reply)
                    case messages.Crashed():
                        self.memory_failures += reply.lacks_memory
                        self._crash = reply
                        return f"{reply.reason}; {reply.hint}" if reply.hint else reply.reason
                    case _:
                        self._is_ready = True  # the first input is `TrainerReady`
                        if isinstance(reply, Trained):
                            self.memory_failures = 0
                        self._feed(reply)
        except asyncio.IncompleteReadError:
            return ""
        except (LocalProtocolError, msgspec.DecodeError) as error:
            self.kill()
            return str(error)
        except Exception as error:  # noqa: BLE001 - may come from a user's strategy, which restarts too
            context = {"message": "a reply from the trainer could not be handled", "exception": error}
            asyncio.get_running_loop().call_exception_handler(context)
            self.kill()
            return f"internal error: {error!r}"

    async def _on_devices(self, report: messages.TrainerInfo) -> None:
        self.devices, self._pid, self.warning = report.devices, report.pid, report.warning
        self.writes_text = report.writes_text
        if report.pid and self._process is not None and report.pid != self._process.pid:
            be_nice(report.pid)
        gpu = next((one.name for one in report.devices if one.place != "cpu"), "")
        if self._gpu and not gpu:
            self.warning = (
                f"training on the CPU: the GPU ({self._gpu}) is gone, as can happen after sleep; "
                "restarting the computer brings it back"
            )
            self._log(self.warning)
        elif report.devices and not (gpu or self.warning) and self._setup.device == "auto":
            self.warning = await asyncio.to_thread(idle_warning, self._setup.device)
            if self.warning:
                self._log(self.warning)
        self._gpu = gpu or self._gpu
        self.describe_data(report.data)

    def _fail_pending(self, reason: str) -> None:
        for _, future in self._pending:
            if not future.done():
                future.set_exception(P2PTrainError(reason))
        for put in self._staging.values():
            put(None)
        self._pending.clear()
        self._staging.clear()

    async def _log_stderr(self, stream: asyncio.StreamReader) -> None:
        """Log the process's output line by line, keeping only the final state of a progress bar."""
        rest = b""
        while data := await stream.read(LINE_BYTES_MAX):
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                text = line.rstrip().rpartition(b"\r")[2].decode(errors="replace")
                self._stderr_tail.append(text)
                self._log(f"trainer: {text}")
            rest = rest[-LINE_BYTES_MAX:]

    def _describe_exit(self, code: int) -> str:
        how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
        last = next((line for line in reversed(self._stderr_tail) if line.strip()), "")
        return f"the trainer {how}" + (f": {last}" if last else "")


class NoTrainer(TrainerProcess):
    """Never starts a process, for a node that does not train."""

    async def run(self) -> None:
        pass

    async def sample(self, request: messages.SampleRequest) -> messages.SampleReply:
        raise P2PTrainError("this computer does not train")


def local_settings(config: Config) -> dict[str, Any]:
    """Return the fields of `Setup` that come from the user's settings."""
    return {
        "device": config.training.device,
        "precision": config.training.precision,
        "compile": config.training.compile,
        "threads": config.limits.threads,
        "memory": int(config.limits.memory),
        "gpu_memory": int(config.limits.gpu_memory),
        "duty": float(config.limits.duty),
    }


def _split(manifest: Manifest) -> int:
    if manifest.strategy != "pipeline":
        return 0
    from p2ptrain.strategies import pipeline

    settings = read_settings(pipeline.Config, manifest.strategy_config, "the strategy `pipeline`")
    return settings.micro if settings.split else 0


def trainer_setup(manifest: Manifest, config: Config, folder: SwarmFolder) -> messages.Setup:
    own = "" if manifest.shares_data else folder.own_data().path
    return messages.Setup.of(
        manifest,
        peer_seed=folder.record().seed,
        slot=folder.membership().member.slot,
        **local_settings(config),
        data=os.pathsep.join(filter(None, (own, config.training.data))),
        own_data=own,
        data_cap=int(config.limits.data),
        split=_split(manifest),
        file_folder=str(folder.files),
        blob_folder=str(folder.blobs),
        checkpoint_folder=str(folder.checkpoint),
    )
