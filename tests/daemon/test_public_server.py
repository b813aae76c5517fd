"""A founder behind symmetric NAT opens a swarm through a server, with the lines that the commands print."""

import asyncio
import json
import re
from pathlib import Path

import pytest

from lab.daemon.homes import Daemon
from lab.net.nat_lab import Home, Lab, needs_lab
from p2ptrain.control.api import Status
from p2ptrain.home.swarms import Swarms

pytestmark = [needs_lab, pytest.mark.nat, pytest.mark.usefixtures("short_timers")]


def forward_ports(server: Home) -> None:
    """Make it a rented server of the kind that cannot see its public address."""
    assert server.router is not None
    server.router.nft(
        f"add rule inet filter prerouting_miniupnpd tcp dport {{ 7070, 8080 }} dnat ip to {server.address}\n"
        "add rule inet filter miniupnpd tcp dport { 7070, 8080 } accept"
    )


async def printed(daemon: Daemon, pattern: str) -> str:
    async with asyncio.timeout(90):
        while not (found := re.search(pattern, daemon.log)):
            await asyncio.sleep(0.1)
    return found[1]


def connections(status: Status) -> int:
    return sum(one.connected for one in status.node.peers)


async def server_first(founder: Daemon, server: Daemon) -> tuple[list[str], str]:
    """Return the server's command and the link."""
    await server.start("bootstrap", "--pair")
    line = await printed(server, r"p2ptrain (publish --server \S+)\n")
    return ["bootstrap", "--pair"], json.loads(await founder.command(*line.split(), "--yes", "--json"))[
        "link"
    ]


async def home_first(founder: Daemon, server: Daemon) -> tuple[list[str], str]:
    """The link is the one that is printed before the server exists."""
    result = json.loads(await founder.command("publish", "--server", server.home.outside, "--yes", "--json"))
    _, *words, detach = result["server_command"].split()
    assert detach == "-d"
    await server.start(*words)
    await printed(founder, r"(?<!yet )(paired) with the server")
    return words, result["link"]


@pytest.mark.parametrize(
    ("order", "sees_its_address"),
    [(server_first, True), (home_first, False)],
    ids=["server first", "home first"],
)
async def test_strangers_join_and_meet_through_the_server(order, sees_its_address, tmp_path: Path) -> None:
    async with Lab() as lab:
        server = Daemon(lab.home("server", "open" if sees_its_address else "port-preserving"), tmp_path)
        founder, stranger = (
            Daemon(lab.home(name, "symmetric"), tmp_path) for name in ("founder", "stranger")
        )
        if not sees_its_address:
            forward_ports(server.home)
        founder.create_swarm()
        await founder.start("start", "--paused")
        await founder.until(bool, "it does not start")
        command, link = await order(founder, server)
        assert link.startswith(f"http://{server.home.outside}:8080/j/")
        await founder.stop()

        await server.kill()
        await server.start(*command)
        status = await server.until(lambda status: status.swarm.issuer, "it cannot admit after a restart")
        assert status.addresses[0] == f"{server.home.outside}:7070"
        await stranger.command("join", link, "--yes", "--no-start")
        await stranger.start("start", "--paused")
        await stranger.until(connections, "it does not reach the server")

        await founder.start("start", "--paused")
        status = await founder.until(lambda status: connections(status) == 2, "it does not meet the stranger")
        assert sorted(one.path.split()[0] for one in status.traffic) == ["direct", "relay"]

    folder = Swarms(founder.folder / "swarms").find(None)
    secrets = [key._key.private_bytes_raw() for key in (folder.root(), folder.issuer())]
    stored = b"".join(path.read_bytes() for path in server.folder.rglob("*") if path.is_file())
    assert folder.membership().root in stored
    assert not any(secret in stored for secret in secrets)
