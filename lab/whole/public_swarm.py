"""A swarm of whole daemons that strangers join and leave, driven through the library that commands use."""

import asyncio
import itertools
import math
import shutil
import tempfile
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import Any

from lab.whole.computers import Computer, World, simulated
from lab.whole.scenario import _memory
from lab.whole.worker import _Blobs
from p2ptrain.daemon.daemon import StartMode
from p2ptrain.daemon.peers.invites import Invites
from p2ptrain.daemon.public import owners
from p2ptrain.home.kept import copies as kept_copies
from p2ptrain.home.swarms import SwarmFolder, Swarms
from p2ptrain.net.addresses import is_dialable
from p2ptrain.net.admission.invite import Invite, decode_invite
from p2ptrain.net.admission.join import join
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import Seconds
from p2ptrain.sim.toy import toy_loss

DAY_S = 86_400.0
JOINED_S: Seconds = 60.0


class PublicSwarm:
    """Steps are slow and reports rare, so that CPU time goes into membership."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.step_s: Seconds = 0.5
        self._numbers = itertools.count()
        self.founder = self.computer()

    def computer(self, *, nat: bool = False, trains: bool = True) -> Computer:
        made = Computer(self.world, next(self._numbers))
        made.behind_nat, made.step_s = nat, self.step_s
        made.mode = StartMode.TRAIN if trains else StartMode.SERVE
        self.world.computers.append(made)
        self.world.network.hosts[made.ip] = made
        return made

    async def found(self, rules: dict[str, Any] | None, period_s: Seconds = 10.0, **fields: Any) -> Invite:
        """Start the founder, with succession unless `rules` is None, and return a public invite."""
        fields = {"task": "toy", "steps": 2**40} | fields
        manifest = Manifest(name="public", spread_config={"period_s": period_s}, **fields)

        async def create() -> None:
            folder = Swarms(self.founder.home.swarms).create(manifest, self.founder.identity, 1)
            if rules is not None:
                owners.set_rules(folder, **rules)

        await self.founder.do(create())
        self.founder.start()
        await asyncio.sleep(1)
        return await self.invite(self.founder)

    async def command[T](self, computer: Computer, work: Callable[[SwarmFolder], T]) -> T:
        """Change a computer's files and notify its daemon, as a command does."""

        async def run() -> T:
            result = work(computer.folder)
            computer.daemon._network.manager.reload()
            return result

        return await computer.process.run(run())

    async def invite(self, computer: Computer, uses: int | None = None) -> Invite:
        addresses = computer.daemon._network.addresses
        made = await self.command(
            computer, lambda folder: Invites(folder).make(computer.peer, addresses, (), None, uses)
        )
        return decode_invite(made.encode())

    async def enter(self, invite: Invite, computer: Computer | None = None, **kind: bool) -> Computer:
        """Join, start and connect to a member within a minute, or raise P2PTrainError."""
        computer, loop = computer or self.computer(**kind), self.world.loop
        deadline = loop.time() + JOINED_S

        async def redeem() -> None:
            welcome = await join(invite, computer.identity, partial(is_dialable, loopback=False))
            Swarms(computer.home.swarms).add(welcome, computer.rng.getrandbits(48))

        await computer.do(redeem())
        computer.start()
        while loop.time() < deadline:
            await asyncio.sleep(0.25)
            if computer.node and computer.daemon._network.transport.connected:
                return computer
        raise UnreachableError("admitted, but not connected in time")

    def connected(self, computer: Computer) -> set[str]:
        peers = computer.node.view(self.world.loop.time()).peers if computer.node else ()
        return {one.name for one in peers if one.connected}

    async def skip(self, seconds: Seconds, then_s: Seconds = 15.0) -> None:
        """Advance the calendar, and give the daemons time to notice."""
        self.world.skipped_s += seconds
        await asyncio.sleep(then_s)

    def discard(self, computer: Computer) -> None:
        """Free what a computer that never returns has left behind."""
        computer.on = False
        self.world.computers.remove(computer)
        computer.daemon = computer.node = computer.process = None
        shutil.rmtree(computer.home.path)


def kept_loss(computer: Computer) -> float:
    """Return the true loss of the best weights that a computer keeps, computed from their files."""
    folder = computer.folder
    return min(
        (toy_loss(_Blobs(folder.kept)[one.offer.blob]) for one in kept_copies(folder)), default=math.inf
    )


def offered_loss(computer: Computer) -> float:
    entry = computer.node.reports.of(computer.peer) if computer.node else None
    offer = entry.report.message.offer if entry else None
    return offer.loss if offer else math.inf


def play[T](story: Callable[[PublicSwarm], Awaitable[T]], seed: int = 1) -> tuple[T, list[str]]:
    """Run a story in virtual time. Return its result and the errors of the daemons."""
    with tempfile.TemporaryDirectory(prefix="p2ptrain-whole-", dir=_memory()) as folder:
        world = World(seed, 0, Path(folder))

        async def run() -> T:
            world.context = copy_context()
            result = await story(PublicSwarm(world))
            await asyncio.gather(*(one.stop() for one in world.up))
            return result

        with simulated(world):
            result = world.loop.run_until_complete(run())
    return result, world.loop.failures


def check(story: Callable[[PublicSwarm], Awaitable[None]], expected: str = "\0") -> None:
    assert [error for error in play(story)[1] if expected not in error] == []
