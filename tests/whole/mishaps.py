"""A swarm as in the README, for stories of mishaps: a paired server with a name, and homes behind NAT."""

import asyncio
import inspect
import shutil
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from lab.whole.computers import Computer
from lab.whole.public_swarm import PublicSwarm, play
from p2ptrain.daemon.public.unpaired import ServerOptions, save_unpaired, wait_for_founder
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.addresses import ip_version
from p2ptrain.net.admission.invite import Invite
from p2ptrain.net.admission.server_pairing import PairingCode
from p2ptrain.operations import backup
from p2ptrain.operations.swarms.pairing import name_server, save_server
from p2ptrain.protocol.types import Seconds

NAME = "swarm.example.org"


class NamedSwarm:
    """names: what the name servers answer."""

    def __init__(self, swarm: PublicSwarm) -> None:
        self.swarm = swarm
        self.swarm.step_s = 5.0
        self.founder = swarm.founder
        self.founder.step_s = 5.0
        self.names: dict[str, str] = {}
        self.server: Computer
        self.invite: Invite

    async def found(self, strategy: str, **fields: Any) -> None:
        self.founder.behind_nat = True
        await self.swarm.found({}, period_s=30.0, strategy=strategy, **{"task": "text"} | fields)
        await self.pair(self.swarm.computer(trains=False))
        self.invite = await self.swarm.invite(self.founder)

    async def member(self) -> Computer:
        return await self.swarm.enter(self.invite, nat=True)

    async def pair(self, server: Computer, name: str = NAME) -> None:
        """Run `bootstrap --pair` there, and `publish --server` at home."""
        code = await self.command(server, lambda: PairingCode.create())
        self.server, self.names[name] = server, server.ip
        save_unpaired(server.home, ServerOptions(code.identity.peer, code, {"listen": server.ip}, {}))
        waiting = server.do(wait_for_founder(server.home, "program"))
        line = f"{code.encode()}@{name}"
        await self.decide(lambda folder: save_server(folder, name_server(folder, line, with_page=False)))
        await waiting
        save_unpaired(server.home, None)
        server.start()
        await until(lambda: any(one.peer == server.peer for one in server.folder.swarm_state().servers))

    async def decide[T](self, work: Callable[[SwarmFolder], T]) -> T:
        """Run a command on the founder's computer, whether or not its daemon runs."""
        if self.founder.up:
            return await self.swarm.command(self.founder, work)
        return await self.command(self.founder, lambda: work(self.founder.folder))

    async def change(self, **fields: Any) -> None:
        await self.decide(lambda folder: folder.decide(lambda state: replace(state, **fields)))

    async def command[T](self, computer: Computer, work: Callable[[], T]) -> T:
        async def run() -> T:
            return work()

        return await computer.do(run())

    def back_up(self) -> Path:
        file = self.swarm.world.folder / "backup"
        backup.back_up(self.founder.home, file)
        return file

    def restore(self, file: Path) -> None:
        """Give the founder an empty disk, and restore a backup onto it."""
        shutil.rmtree(self.founder.home.path)
        backup.restore(self.founder.home, file)

    def copy(self, original: Computer) -> Computer:
        made = self.swarm.computer(nat=True)
        shutil.rmtree(made.home.path)
        shutil.copytree(original.home.path, made.home.path)
        made.identity = original.identity
        return made

    def look_up(self, host: str, port: int, *_: Any) -> list[tuple[Any, ...]]:
        if not ip_version(ip := self.names.get(host, host)):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port))]


def meets(one: Computer, other: Computer) -> bool:
    """Return whether both ends hold a connection."""
    pairs = (one, other), (other, one)
    return all(a.up and a.node and b.peer in a.daemon._network.transport.connected for a, b in pairs)


async def warnings(computer: Computer) -> str:
    """Return the warnings of `status`, as seen by the computer's own clock."""

    async def read() -> str:
        return "\n".join(computer.daemon._reporter.status().warnings)

    return await computer.process.run(read())


async def until(holds: Callable[[], object], within_s: Seconds = 90.0) -> None:
    for _ in range(round(within_s)):
        await asyncio.sleep(1)
        if holds():
            return
    raise AssertionError(f"not within {within_s:.0f} s: {inspect.getsource(holds).strip()}")


def tell(
    story: Callable[[NamedSwarm], Awaitable[None]],
    seed: int = 1,
    expected: str = "\0",
    strategy: str = "gossip",
    **fields: Any,
) -> None:
    """Found the swarm and run a story. No daemon may log an error, except one that contains `expected`.

    `fields` are those of the manifest.
    """

    async def run(swarm: PublicSwarm) -> None:
        named = NamedSwarm(swarm)
        with patch.object(socket, "getaddrinfo", named.look_up):
            await named.found(strategy, **fields)
            await story(named)
            await asyncio.gather(*(one.stop() for one in swarm.world.up))

    print(f"seed {seed}")  # noqa: T201 - pytest shows it if the story fails
    errors = [error for error in play(run, seed)[1] if expected not in error]
    assert not errors, errors
