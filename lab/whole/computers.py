"""Simulated computers whose daemons can be started, stopped, killed or powered off.

The daemon runs unchanged, from `Daemon.run` down, with real files in one folder per computer. Sockets,
randomness, the wall clock and child processes are replaced.
"""

import asyncio
import gc
import hashlib
import logging
import os
import secrets
import socket
import sys
import traceback
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from lab.whole import network, seal
from lab.whole.loop import HERE, NumberedTask, Process, VirtualLoop
from lab.whole.worker import Worker
from p2ptrain.daemon.daemon import Daemon, StartMode
from p2ptrain.daemon.resources import enforcer
from p2ptrain.daemon.resources.readings import Readings
from p2ptrain.daemon.resources.sensors.reader import SensorQuery
from p2ptrain.home.config import Config, NetworkSettings, TrainingSettings
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder, Swarms
from p2ptrain.net.addresses import is_dialable
from p2ptrain.net.admission.invite import EntryPoint, create_invite
from p2ptrain.net.admission.join import join
from p2ptrain.net.blobs import chunks as blob_chunks
from p2ptrain.net.trust import certificates
from p2ptrain.net.trust.identity import Identity
from p2ptrain.node.node import Node
from p2ptrain.protocol.effects import Effect, Note, Send
from p2ptrain.protocol.inputs import Input, Signed
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.types import PeerId, Seconds, short

START_DATE = datetime(2026, 1, 1, tzinfo=UTC)
ORDERLY_S = 20.0
"""Deadline for a clean shutdown."""

STEP_S = (0.1, 0.15)
"""Step time on an old laptop. Members report every 5 to 8 s, which leaves 12 s for a report to spread."""

PID_FIRST = 1 << 30
"""Higher than any real process id."""


class NoSensors:
    """Sensors with no readings, so that a run does not depend on the real computer."""

    def read(self, wanted: SensorQuery, now: Seconds) -> Readings:
        return Readings()


class Computer(network.Host):
    """One member of the swarm.

    node: the node of the current or latest daemon.
    signed: when each report was signed, by (boot, sequence).
    clock_error_s: how far its wall clock is ahead.
    """

    def __init__(self, world: World, number: int) -> None:
        rng = Random(f"{world.seed} computer {number}")
        upload = 10 ** rng.uniform(5.3, 7.0)  # 1.6 to 80 Mbit/s
        super().__init__(world.network, f"pc{number}", f"{20 + number % 64}.{number // 64}.0.2", upload)
        self.world = world
        self.rng = rng
        self.home = Home(world.folder / self.name)
        self.home.prepare()
        self.identity = Identity(_key(rng))
        self.identity.save(self.home.identity)
        self.step_s: Seconds = rng.uniform(*STEP_S)
        self.process: Process | None = None
        self.daemon: Daemon | None = None
        self.node: Node | None = None
        self.signed: dict[tuple[int, int], Seconds] = {}
        self.starts = 0
        self.clock_error_s = 0.0
        self.mode = StartMode.TRAIN
        self._config = Config(
            name=self.name,
            network=NetworkSettings(listen=self.ip, lan=False),
            training=TrainingSettings(device="cpu"),
        )

    @property
    def peer(self) -> PeerId:
        return self.identity.peer

    @property
    def up(self) -> bool:
        """Whether its daemon is running."""
        return self.process is not None and self.process.alive

    @property
    def folder(self) -> SwarmFolder:
        return Swarms(self.home.swarms).find(None)

    # -- life --------------------------------------------------------------------------------------

    def do(self, work: Any) -> asyncio.Task[Any]:
        """Run a coroutine in a new process, like a user's command."""
        return Process(self, self.rng).run(work)

    def start(self) -> None:
        """Switch it on if it is off, and start the daemon."""
        assert not self.up
        if not self.on:
            self.on = True
            self.world.network.path_changed()
        self.starts += 1
        self._date_files()
        self.process = Process(self, Random(f"{self.world.seed} {self.name} start {self.starts}"))
        self.process.run(self._live(self.process))

    async def _live(self, process: Process) -> None:
        self.daemon = Daemon(self.home, self.folder, self._config, self.mode, sensors=NoSensors())
        try:
            await self.daemon.run()
        finally:
            self.world.loop.call_soon(self._ended, process, sys.exc_info()[1], context=self.world.context)

    def _ended(self, process: Process, error: BaseException | None) -> None:
        """Check that a clean shutdown leaked no sockets or tasks."""
        if error is not None:
            words = "".join(traceback.format_exception(error))
            self.world.loop.failures.append(f"{self.name} failed: {words}")
        left = [f"{len(process.sockets)} sockets"] if process.sockets else []
        left += [f"the task {task!r}" for task in process.tasks]
        if left and process.alive:
            self.world.loop.failures.append(f"{self.name} stopped and left {', '.join(left)}")
        network.kill(process, power=False)

    def crash(self, *, power: bool) -> None:
        """Kill the daemon, or with `power` the whole computer."""
        assert self.process is not None
        network.kill(self.process, power=power)
        self.world.dead.append(self.process)
        self.on = not power
        for path in [path for path in blob_chunks._in_use if path.is_relative_to(self.home.path)]:
            blob_chunks._in_use.discard(path)  # reserved by the killed process

    async def stop(self) -> None:
        """Stop the daemon cleanly and wait for it to exit."""
        assert self.daemon is not None
        assert self.process is not None
        process = self.process
        self.daemon.stop(now=False)
        began = self.world.loop.time()
        while process.alive:
            if self.world.loop.time() - began > ORDERLY_S:
                self.world.loop.failures.append(f"{self.name} does not stop: {_left(process)}")
                network.kill(process, power=False)
            await asyncio.sleep(0.1)

    def move(self, ip: str) -> None:
        """Give it another address while its daemon is stopped."""
        assert not self.up
        del self.network.hosts[self.ip]
        self.ip = ip
        self.network.hosts[ip] = self
        self._config = replace(self._config, network=replace(self._config.network, listen=ip))

    def kill_trainer(self) -> None:
        """Kill the trainer, as the out-of-memory killer would."""
        for child in self.process.children if self.process else ():
            child.kill()

    def _date_files(self) -> None:
        """Give blob files virtual modification times, since the real clock barely moves."""
        now = self.world.loop.time()
        for path in sorted(self.folder.blobs.iterdir()):
            if path.stat().st_mtime > now:
                os.utime(path, (now, now))

    # -- what is seen ------------------------------------------------------------------------------

    def saw(self, node: Node, now: Seconds, event: Input, effects: list[Effect]) -> None:
        """Record an input to the node and its effects."""
        self.node = node
        world = self.world
        world.inputs += 1
        entry = f"{self.name} {now:.9f} {type(event).__name__}"
        if type(event) is Signed and type(event.message.message) is Report:
            self.signed[event.message.boot, event.message.sequence] = now
        for effect in effects:
            kind = type(effect)
            entry += " " + kind.__name__
            if kind is Send:
                world.messages += 1
            elif kind is Note:
                world.notes[effect.event] += 1
                if effect.event == "peer_charged":
                    world.loop.failures.append(
                        f"{now:.3f} s: {self.name} charged an honest peer: {effect.fields}"
                    )
        world.trace.update(entry.encode())


def _left(process: Process) -> str:
    return "; ".join(f"{task.get_coro()}" for task in list(process.tasks)[:8])


class World:
    """The computers, network and event loop of one run. `real` selects real TLS and signatures.

    trace: a hash of every node's inputs and effects.
    notes: event counts by name.
    skipped_s, speed: the calendar shows the loop's time, multiplied by `speed`, plus `skipped_s`.
    """

    def __init__(self, seed: int, peers: int, folder: Path, *, real: bool = False) -> None:
        self.seed = seed
        self.folder = folder
        self.real = real
        self.skipped_s, self.speed = 0.0, 1.0
        self.loop = VirtualLoop()
        self.network = network.Network(self.loop, Random(f"{seed} network"), (0.004, 0.12))
        self.trace = hashlib.blake2b(digest_size=8)
        self.notes: Counter[str] = Counter()
        self.inputs = self.messages = 0
        self.dead: list[Process] = []
        self.computers: list[Computer] = []
        self.context: Any = None
        self._peers = peers
        self._pid = PID_FIRST

    @property
    def up(self) -> list[Computer]:
        """The computers whose daemon runs."""
        return [one for one in self.computers if one.up]

    async def found(self, manifest: Manifest) -> None:
        """Found a swarm on the first computer; the others join it by invite, over the network."""
        for number in range(self._peers):
            computer = Computer(self, number)
            self.computers.append(computer)
            self.network.hosts[computer.ip] = computer
        first = self.computers[0]

        async def create() -> None:
            Swarms(first.home.swarms).create(manifest, first.identity, self._peer_seed(0))

        await first.do(create())
        first.start()
        await asyncio.sleep(1)
        for number, computer in enumerate(self.computers[1:], start=1):
            await computer.do(self._join(computer, number))
            computer.start()

    async def _join(self, computer: Computer, number: int) -> None:
        first = self.computers[0]
        folder = first.folder
        root = folder.root()
        assert root is not None
        entry_point = EntryPoint(first.ip, folder.record().port, first.peer)
        expires = certificates.wall_clock() + timedelta(days=1)
        invite = create_invite(root, computer.rng.randbytes(16), expires, 1, entry_points=(entry_point,))
        welcome = await join(invite, computer.identity, partial(is_dialable, loopback=False))
        Swarms(computer.home.swarms).add(welcome, self._peer_seed(number))

    def _peer_seed(self, number: int) -> int:
        return Random(f"{self.seed} peer {number}").getrandbits(48)

    # -- health ------------------------------------------------------------------------------------

    def stale(self, since: Seconds) -> list[str]:
        """Describe each pair in which one node lacks a report that the other signed after `since`."""
        missing = []
        for reader in self.up:
            if reader.node is None:
                return [f"{reader.name} has not begun"]
            for author in self.up:
                entry = reader.node.reports.of(author.peer)
                report = entry.report if entry else None
                signed = author.signed.get((report.boot, report.sequence), -1.0) if report else -1.0
                if signed < since:
                    missing.append(f"{reader.name} of {author.name} ({short(author.peer)})")
        return missing

    def _spawn(self, protocol: Any, _: Any) -> Worker:
        process = HERE.get()
        assert process is not None
        self._pid += 1
        return Worker(protocol, process.host.step_s, self._pid)


# -- patching --------------------------------------------------------------------------------------


@contextmanager
def simulated(world: World) -> Iterator[World]:
    """Replace the operating system's services with the world's."""
    with ExitStack() as stack:
        stack.callback(_dispose, world)
        loop = world.loop
        loop.spawn = world._spawn
        base = datetime.now(UTC) if world.real else START_DATE
        for module, name, value in (
            (socket, "socket", network.MemorySocket),
            (socket, "socketpair", network.socketpair),
            (asyncio, "Task", NumberedTask),  # from Python 3.12 on, aiohttp bypasses the loop's factory
            (os, "urandom", lambda size: _rng(world).randbytes(size)),
            (secrets, "token_bytes", lambda size=32: _rng(world).randbytes(size)),
            (secrets, "token_hex", lambda size=32: _rng(world).randbytes(size).hex()),
            (secrets, "token_urlsafe", lambda size=32: _rng(world).randbytes(size).hex()),
            (secrets, "randbits", lambda bits: _rng(world).getrandbits(bits)),
            (x509, "random_serial_number", lambda: _rng(world).getrandbits(150) | 1 << 150),
            (Ed25519PrivateKey, "generate", lambda: _key(_rng(world))),
            (certificates, "datetime", _clock(world, base)),
            (certificates, "verify", lru_cache(4096)(certificates.verify)),  # many check the same signature
            (enforcer, "POLL_EVERY_S", 60.0),  # there is nothing to see
            (Node, "handle", _observed(Node.handle)),
        ):
            stack.enter_context(patch.object(module, name, value))
        assert certificates.wall_clock() == _clock(world, base).now(), "the calendar is not the world's"
        if not world.real:
            stack.enter_context(seal.cheap(loop))
        stack.enter_context(_listening(world))
        yield world


def _rng(world: World) -> Random:
    process = HERE.get()
    return process.rng if process is not None else world.computers[0].rng


def _key(rng: Random) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(rng.randbytes(32))


def _clock(world: World, base: datetime) -> type[datetime]:
    class Clock(datetime):
        @classmethod
        def now(cls, tz: Any = None) -> datetime:
            process = HERE.get()
            error_s = getattr(process.host, "clock_error_s", 0.0) if process else 0.0
            return base + timedelta(seconds=error_s + world.skipped_s + world.speed * world.loop.time())

    return Clock


def _observed(handle: Any) -> Any:
    def observed(node: Node, now: Seconds, event: Input) -> list[Effect]:
        effects: list[Effect] = handle(node, now, event)
        process = HERE.get()
        assert process is not None
        process.host.saw(node, now, event, effects)
        return effects

    return observed


class _Errors(logging.Handler):
    """Turns every logged error into a failure."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.ERROR)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        process = HERE.get()
        who = process.host.name if process is not None else "?"
        self._world.loop.failures.append(
            f"{self._world.loop.time():.3f} s, {who} logged: {record.getMessage()}"
        )


@contextmanager
def _listening(world: World) -> Iterator[None]:
    handler = _Errors(world)
    loggers = [logging.getLogger(name) for name in ("p2ptrain", "asyncio", "aiohttp")]
    for one in loggers:
        one.addHandler(handler)
    try:
        yield
    finally:
        for one in loggers:
            one.removeHandler(handler)


def _dispose(world: World) -> None:
    """Destroy a world, silencing the warnings of its unfinished tasks."""
    loop = world.loop
    for computer in world.up:
        assert computer.process is not None
        network.kill(computer.process, power=True)
    loop.set_exception_handler(lambda *_: None)
    failures, loop.failures = loop.failures, []
    hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            world.dead.clear()
            world.computers.clear()
            world.network.open.clear()
            loop._timers.clear()
            loop._ready.clear()  # type: ignore[attr-defined]
            loop.close()
            gc.collect()
    finally:
        sys.unraisablehook = hook
        loop.failures = failures
