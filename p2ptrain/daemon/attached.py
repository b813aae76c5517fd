"""The daemon of a person's own loop, `python -m p2ptrain.daemon.attached`: `p2ptrain.attach` starts it.

That process is this one's trainer: it speaks `learn/greeting.py` and then `trainer/process/messages.py` over our stdin
and stdout. When it is gone, the daemon ends.
"""

import asyncio
import os
import secrets
import sys
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import BinaryIO

import msgspec

from p2ptrain.daemon.config import Config, for_others, load_config
from p2ptrain.daemon.daemon import AlreadyRunningError, Daemon, Work, only_one
from p2ptrain.daemon.home import Home, find_home, modules_of, unnamed
from p2ptrain.daemon.journal import setup_of
from p2ptrain.daemon.logs import close_log, open_log
from p2ptrain.daemon.swarms import SwarmFolder, Swarms, new_seed, own_identity
from p2ptrain.daemon.trainer import QUIT_S, Trainer
from p2ptrain.net.addresses import is_dialable
from p2ptrain.net.members.invite import decode_invite
from p2ptrain.net.members.join import join
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.manifest import Manifest, decode_manifest
from p2ptrain.protocol.signed_envelope import sender_of
from p2ptrain.protocol.types import clean
from p2ptrain.protocol.validation import explain
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.attach import TASK, Begun, Request, check_drawn, read_request
from p2ptrain.trainer.process.messages import take_pipes

PIECE_BYTES = 65536


class Pipes:
    """The two ends that lead to the loop. Threads read and write: not every system can wait for pipes."""

    def __init__(self, reading: BinaryIO, writing: BinaryIO) -> None:
        self.reading = reading
        self._writing = writing
        self._frames: SimpleQueue[bytes] = SimpleQueue()
        Thread(target=self._write, daemon=True).start()

    def send(self, value: msgspec.Struct) -> None:
        """Send a frame, later: who is stopped in a debugger reads nothing."""
        self._frames.put(messages.frame(value))

    def send_now(self, value: msgspec.Struct) -> None:
        """Send a frame before this process ends."""
        self._write_one(messages.frame(value))

    def listen(self) -> asyncio.StreamReader:
        """Return what comes from now on."""
        loop = asyncio.get_running_loop()
        stream = asyncio.StreamReader()
        Thread(target=self._read, args=(loop, stream), daemon=True).start()
        return stream

    def _read(self, loop: asyncio.AbstractEventLoop, stream: asyncio.StreamReader) -> None:
        try:
            while data := os.read(self.reading.fileno(), PIECE_BYTES):
                loop.call_soon_threadsafe(stream.feed_data, data)
            loop.call_soon_threadsafe(stream.feed_eof)
        except RuntimeError:
            return  # the loop has ended

    def _write(self) -> None:
        while True:
            self._write_one(self._frames.get())

    def _write_one(self, frame: bytes) -> None:
        try:
            self._writing.write(frame)
            self._writing.flush()
        except OSError:
            pass  # nobody reads any more: reading will notice


class LoopTrainer(Trainer):
    """The process that started this one, in place of one that this one starts.

    Args:
        setup, feed, say: see `Trainer`.
        pipes: lead to it.
        begun: told to it first, when the daemon listens.
        gone: called when it has ended.
    """

    def __init__(
        self,
        setup: messages.Setup,
        feed: Callable[[Input], None],
        say: Callable[[str], None],
        *,
        pipes: Pipes,
        begun: Callable[[messages.Setup], Begun],
        gone: Callable[[], None],
    ) -> None:
        super().__init__(setup, feed, say)
        self._pipes, self._gone, self._begun = pipes, gone, begun
        self._here, self._has_shared = True, False
        self._ended = asyncio.Event()

    @property
    def pid(self) -> int | None:
        """The process, as long as it listens."""
        return os.getppid() if self._here else None

    def send(self, command: messages.Command) -> None:
        """Hand a command over; what an owner allows a trainer means nothing to a loop."""
        if self._here and not isinstance(command, messages.Limits):
            self._pipes.send(command)

    def on_missed(self, blob: str) -> None:
        """Have the frozen weights written when a member first lacks them: mostly none does."""
        if not self._has_shared and blob in str(self._setup.task_config.get("frozen")):
            self._has_shared = True
            self.send(messages.Share())

    async def run(self) -> None:
        """Say that all is there, and take what it answers, until it is gone."""
        self._pipes.send(self._begun(self._setup))
        reason = await self._read(self._pipes.listen())
        self._here = False
        self._give_up("the loop ended while it did that")
        self._ended.set()
        self._say(reason or "the loop has ended")
        self._gone()

    async def quit(self) -> None:
        """Let it finish what it writes."""
        self.send(messages.Quit())
        try:
            async with asyncio.timeout(QUIT_S):
                await self._ended.wait()
        except TimeoutError:
            self._say("the loop did not answer in time")

    def kill(self) -> None:
        """It is not ours to end."""

    def rest(self) -> None:
        """Nor to send to sleep."""


def main() -> int:
    """Work for the loop at the other end of stdin and stdout; return the exit code."""
    pipes = Pipes(*take_pipes())
    request = read_request(pipes.reading)
    if request is None:
        return 0
    try:
        home = find_home(request.home or None)
        home.prepare()
        with only_one(home):
            config = load_config(home.config)
            folder = _choose(home, request)
            open_log(home.log, console=None)
            try:
                asyncio.run(_run(home, folder, config, pipes))
            finally:
                close_log()
    except AlreadyRunningError as error:
        hint = f"`p2ptrain stop --home {home.path}` ends it, or give another `home` to attach"
        pipes.send_now(messages.Crashed(error.message, hint))
        return 1
    except P2PTrainError as error:
        pipes.send_now(messages.Crashed(error.message, error.hint))
        return 1
    except OSError as error:
        hint = "make room on the disk, or give another `home` to attach"
        pipes.send_now(messages.Crashed(f"the daemon cannot use its home: {error}", hint))
        return 1
    return 0


async def _run(home: Home, folder: SwarmFolder, config: Config, pipes: Pipes) -> None:
    def begun(setup: messages.Setup) -> Begun:
        where = {"control": str(home.control), "home": str(home.path)}
        return Begun(setup=setup, swarm=folder.swarm.hex(), **where)

    def gone() -> None:
        daemon.stop(now=True)

    trainer = partial(LoopTrainer, pipes=pipes, begun=begun, gone=gone)
    daemon = Daemon(home, folder, for_others(config), Work.TRAIN, "own loop", trainer)
    await daemon.run()


def _choose(home: Home, request: Request) -> SwarmFolder:
    """Return the swarm that is meant: known here already, joined, or made now.

    Raises:
        P2PTrainError: it cannot be joined or made.
    """
    identity, swarms = own_identity(home), Swarms(home.swarms)
    if request.invite:
        return _agreeing(_join(swarms, identity, request), request)
    if any(folder.is_called(request.swarm) for folder in swarms.all()):
        return _agreeing(swarms.find(request.swarm), request)
    check_drawn(request.undrawn)  # or a swarm would be made that nobody can take part in
    named = {"name": clean(request.swarm), "task": TASK + clean(request.swarm)}
    given = request.defaults | request.founding
    fields = {**named, "seed": secrets.randbits(32), **given, "task_config": request.task_config}
    try:
        manifest = msgspec.convert(fields, Manifest)
    except msgspec.ValidationError as error:
        raise ConfigError(f"there can be no such swarm: {explain(error)}") from None
    manifest.check()
    _check(manifest)
    setup_of(manifest, identity.peer, 0, None)
    return swarms.create(manifest, identity, new_seed())


def _agreeing(folder: SwarmFolder, request: Request) -> SwarmFolder:
    """Demand that a swarm is as its member would make it: `steps` that mean nothing would never be over."""
    _check(folder.manifest())
    agreed = msgspec.structs.asdict(folder.manifest())
    for name, value in request.founding.items():
        if name not in agreed:
            raise ConfigError(
                f"swarms have no `{name}`", "`p2ptrain swarm create --help` says what they have"
            )
        if agreed[name] != value:
            raise ConfigError(
                f"the swarm {folder.title} was made with {name} {agreed[name]}, not {value}",
                "leave that out, or give another `swarm` to make a new one",
            )
    return folder


def _check(manifest: Manifest) -> None:
    """Refuse what needs a task: only that can divide its columns, and find a row among those of others."""
    if manifest.by_columns:
        raise ConfigError(
            "a loop of your own cannot take part where peers hold different columns",
            "choose another `mode`, or make a task of your net: `p2ptrain task new`",
        )


def _join(swarms: Swarms, identity: Identity, request: Request) -> SwarmFolder:
    invite = decode_invite(request.invite)
    for folder in swarms.all():
        if folder.path.name == invite.swarm.hex()[:16]:
            return folder
    invite.check_expiry(wall_clock())
    welcome = asyncio.run(join(invite, identity, partial(is_dialable, loopback=True)))
    for name, module in modules_of(decode_manifest(welcome.manifest)).items():
        if request.founding.get(name) != module:
            raise unnamed(module, f'{name}="{clean(module)}"')
    folder = swarms.add(welcome, new_seed())
    folder.save_contacts({sender_of(raw): raw for raw in welcome.contacts})
    setup_of(folder.manifest(), identity.peer, 0, None)
    return folder


if __name__ == "__main__":
    sys.exit(main())
