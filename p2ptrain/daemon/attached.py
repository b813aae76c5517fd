"""The daemon that `p2ptrain.attach` starts for a user's own training loop.

The parent process acts as the trainer. It speaks `trainer/process/attach.py` and then
`trainer/process/messages.py` over this process's stdin and stdout. The daemon stops when the parent exits.
"""

import asyncio
import os
import secrets
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import BinaryIO

import msgspec

from p2ptrain.daemon.daemon import Daemon, StartMode
from p2ptrain.daemon.reporting.logs import logging_to
from p2ptrain.daemon.training.script_news import ScriptNews
from p2ptrain.daemon.training.trainer import QUIT_S, TrainerProcess
from p2ptrain.home.config import Config, load_config, without_training_rules
from p2ptrain.home.home import (
    AlreadyRunningError,
    Home,
    find_home,
    lock_home,
    modules_of,
    untrusted_module_error,
)
from p2ptrain.home.swarms import SwarmFolder, Swarms, new_seed, own_identity
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.net.addresses import is_dialable
from p2ptrain.net.admission.invite_link import read_invitation
from p2ptrain.net.admission.join import join
from p2ptrain.net.admission.web import resolve
from p2ptrain.net.event_loop import wait_for_event
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.node.strategies import node_setup
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import clean
from p2ptrain.protocol.validation import explain
from p2ptrain.trainer.file_tasks import with_traits
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.attach import (
    RULES,
    TASK,
    AttachReply,
    AttachRequest,
    check_resettable,
    read_request,
)
from p2ptrain.trainer.process.messages import take_pipes
from p2ptrain.trainer.process.statements import Statement
from p2ptrain.trainer.swarm_files import SwarmFileStore

READ_BYTES = 65536


class LoopPipes:
    """The pipes to the training loop. They use threads, because not every system can poll a pipe."""

    def __init__(self, reading: BinaryIO, writing: BinaryIO) -> None:
        self.reading = reading
        self._writing = writing
        self._frames: SimpleQueue[bytes] = SimpleQueue()
        Thread(target=self._write, daemon=True).start()

    def send(self, value: msgspec.Struct) -> None:
        """Queue a frame without blocking: the loop may be stopped in a debugger."""
        self._frames.put(messages.frame(value))

    def send_now(self, value: msgspec.Struct) -> None:
        """Send a frame synchronously, for use just before exiting."""
        self._write_one(messages.frame(value))

    def listen(self) -> asyncio.StreamReader:
        loop = asyncio.get_running_loop()
        stream = asyncio.StreamReader()
        Thread(target=self._read, args=(loop, stream), daemon=True).start()
        return stream

    def _read(self, loop: asyncio.AbstractEventLoop, stream: asyncio.StreamReader) -> None:
        with suppress(RuntimeError):  # the event loop has closed
            while data := os.read(self.reading.fileno(), READ_BYTES):
                loop.call_soon_threadsafe(stream.feed_data, data)
            loop.call_soon_threadsafe(stream.feed_eof)

    def _write(self) -> None:
        while True:
            self._write_one(self._frames.get())

    def _write_one(self, frame: bytes) -> None:
        with suppress(OSError):  # the other end has closed; the reading thread will notice
            self._writing.write(frame)
            self._writing.flush()


class LoopTrainer(TrainerProcess):
    """Uses the parent process as the trainer instead of starting a child.

    Args:
        first_reply: builds the first message, which is sent once the daemon is listening.
        on_exit: called when the parent has exited.
    """

    def __init__(
        self,
        setup: messages.Setup,
        feed: Callable[[Input], None],
        log: Callable[[str], None],
        *,
        pipes: LoopPipes,
        first_reply: Callable[[messages.Setup], AttachReply],
        on_exit: Callable[[], None],
    ) -> None:
        super().__init__(setup, feed, log)
        self._pipes, self._on_exit, self._first_reply = pipes, on_exit, first_reply
        self._is_alive, self._has_shared = True, False
        self._ended = asyncio.Event()

    @property
    def pid(self) -> int | None:
        return os.getppid() if self._is_alive else None

    def send(self, command: messages.Command) -> None:
        """Send a command, except for resource limits, which do not apply to a user's loop."""
        if self._is_alive and not isinstance(command, messages.SetLimits):
            self._pipes.send(command)

    def on_missed(self, blob: str) -> None:
        """Ask for the frozen weights to be written the first time a member needs them, which is rare."""
        if not self._has_shared and blob in str(self._setup.task_config.get("frozen")):
            self._has_shared = True
            self.send(messages.ShareFrozen())

    async def run(self) -> None:
        """Announce that the daemon is ready, then handle replies until the loop exits."""
        self._pipes.send(self._first_reply(self._setup))
        reason = await self._read(self._pipes.listen())
        self._is_alive = False
        self._fail_pending("the loop exited before replying")
        self._ended.set()
        self._log(reason or "the loop has ended")
        self._on_exit()

    async def quit(self) -> None:
        self.send(messages.Quit())
        if not await wait_for_event(self._ended, QUIT_S):
            self._log("the loop did not answer in time")

    def interrupt(self) -> None:
        """Do nothing: the loop is the user's code."""

    def kill(self) -> None:
        """Do nothing: the process belongs to the user."""

    def unload(self) -> None:
        """Do nothing: the user's process cannot be unloaded."""


def main() -> int:
    """Serve the training loop on stdin and stdout, and return the exit code."""
    pipes = LoopPipes(*take_pipes())
    request = read_request(pipes.reading)
    if request is None:
        return 0
    try:
        home = find_home(request.home or None)
        home.prepare()
        with lock_home(home):
            config = load_config(home.config)
            folder = _choose_swarm(home, request)
            with logging_to(home.log, console=None):
                asyncio.run(_run(home, folder, config, pipes, collects=request.collects))
    except AlreadyRunningError as error:
        hint = f"stop it with `p2ptrain stop --home {home.path}`, or pass another `home` to attach"
        crashed = messages.Crashed(error.message, hint)
    except P2PTrainError as error:
        crashed = messages.Crashed(error.message, error.hint)
    except OSError as error:
        hint = "free up disk space, or pass another `home` to attach"
        crashed = messages.Crashed(f"the daemon cannot use its home: {error}", hint)
    else:
        return 0
    pipes.send_now(crashed)
    return 1


class ScriptDaemon(Daemon):
    collects = False

    def _build(self) -> None:
        super()._build()
        self._news = ScriptNews(self._network, self._driver, self._reporter.status, collects=self.collects)
        self._trainer.on_statement = self._on_first_statement

    def _on_first_statement(self, own: Statement) -> None:
        """Until then the script does not listen."""
        self._trainer.on_statement = self._news.on_statement
        self._news.on_statement(own)
        self._background.start(self._news.run())


async def _run(home: Home, folder: SwarmFolder, config: Config, pipes: LoopPipes, *, collects: bool) -> None:
    def first_reply(setup: messages.Setup) -> AttachReply:
        where = {"control": str(home.control), "home": str(home.path)}
        where |= {"swarm": folder.swarm.hex(), "strategy": folder.manifest().strategy}
        return AttachReply(setup=setup, is_current=_is_current(folder), **where)

    def on_exit() -> None:
        daemon.stop(now=True)

    trainer = partial(LoopTrainer, pipes=pipes, first_reply=first_reply, on_exit=on_exit)
    daemon = ScriptDaemon(home, folder, without_training_rules(config), StartMode.TRAIN, "own loop", trainer)
    daemon.collects = collects
    await daemon.run()


def _is_current(folder: SwarmFolder) -> bool:
    return RULES.items() <= folder.manifest().task_config.items()


def _choose_swarm(home: Home, request: AttachRequest) -> SwarmFolder:
    """Find, join or create the requested swarm, or raise P2PTrainError."""
    identity, swarms = own_identity(home), Swarms(home.swarms)
    if request.invite:
        return _check_options(_join(swarms, identity, request), request)
    if not any(folder.is_called(request.swarm) for folder in swarms.all()):
        return swarms.create(
            _manifest(request, request.swarm, secrets.randbits(32), identity), identity, new_seed()
        )
    folder = swarms.find(request.swarm)
    if request.step is not None and _is_current(folder) and folder.root() and not folder.has_others():
        before = folder.manifest()  # until somebody joins, the swarm is whatever the script says
        if (wanted := _manifest(request, before.name, before.seed, identity)) != before:
            folder.change(wanted)
            for old in set(map(str, before.task_config.values())) - set(wanted.task_config.values()):
                if old.startswith("blob:"):
                    SwarmFileStore(folder.files).path(old).unlink(missing_ok=True)
    return _check_options(folder, request)


def _manifest(request: AttachRequest, name: str, seed: int, identity: Identity) -> Manifest:
    check_resettable(request.undrawn)  # otherwise no peer could take part in the new swarm
    named = {"name": clean(name), "task": TASK + clean(name)}
    given = request.defaults | request.founding
    fields = {**named, "seed": seed, **given, "task_config": request.task_config | RULES}
    try:
        manifest = with_traits(msgspec.convert(fields, Manifest))
    except msgspec.ValidationError as error:
        raise ConfigError(f"invalid swarm options: {explain(error)}") from None
    manifest.check()
    _reject_vertical(manifest)
    node_setup(manifest, identity.peer)
    return manifest


def _check_options(folder: SwarmFolder, request: AttachRequest) -> SwarmFolder:
    """Require the requested options to match the swarm: a loop with ignored `steps` would never finish."""
    _reject_vertical(folder.manifest())
    agreed = msgspec.structs.asdict(folder.manifest())
    for name, value in request.founding.items():
        if name not in agreed:
            raise ConfigError(f"unknown swarm option `{name}`", "see `p2ptrain swarm create --help`")
        if agreed[name] != value:
            raise ConfigError(
                f"the swarm {folder.title} was created with {name} {agreed[name]}, not {value}",
                "omit that option, or pass another `swarm` to create a new one",
            )
    return folder


def _reject_vertical(manifest: Manifest) -> None:
    """Reject vertical training: only a task can split its columns and match rows with other peers."""
    if manifest.by_columns:
        raise ConfigError(
            "your own loop cannot join a swarm whose peers hold different columns",
            "choose another `mode`, or turn your model into a task: `p2ptrain task new`",
        )


def _join(swarms: Swarms, identity: Identity, request: AttachRequest) -> SwarmFolder:
    invitation = read_invitation(request.invite)
    for folder in swarms.all():
        if folder.path.name == invitation.swarm_prefix:
            return folder
    invite, entry_points = resolve(invitation)
    invite = msgspec.structs.replace(invite, entry_points=entry_points)
    invite.check_expiry(wall_clock())
    welcome = asyncio.run(join(invite, identity, partial(is_dialable, loopback=True)))
    for name, module in modules_of(read_manifest(welcome.manifest)).items():
        if request.founding.get(name) != module:
            raise untrusted_module_error(module, f'{name}="{clean(module)}"')
    folder = swarms.add(welcome, new_seed())
    node_setup(folder.manifest(), identity.peer)
    return folder


if __name__ == "__main__":
    sys.exit(main())
