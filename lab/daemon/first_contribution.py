"""Times a newcomer behind a symmetric NAT, from a pasted link to its first accepted contribution."""

import asyncio
import json
import os
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path

from lab.daemon.homes import POLL_S, Daemon
from lab.net.nat_lab import Lab

TARGET_S, TIMEOUT_S = 60.0, 150.0
TERMINAL = "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))"


class User(Daemon):
    """Has no home folder yet, and starts every command in a fresh interpreter."""

    def __init__(self, lab: Lab, name: str, kind: str, folder: Path) -> None:
        super().__init__(lab.home(name, kind), folder)
        shutil.rmtree(self.folder)  # with the settings for tests

    async def command(self, *words: str) -> str:
        return await self.home.run(sys.executable, "-m", "p2ptrain", "--home", str(self.folder), *words)


async def paste(user: Daemon, link: str) -> None:
    """Join in a terminal with the link as Slack exports it, answer the question and close the terminal."""
    command = (sys.executable, "-m", "p2ptrain", "--home", str(user.folder), "join", f"<{link}|join us>")
    process = await user.home.start(sys.executable, "-c", TERMINAL, *command)
    assert process.stdout is not None
    await process.stdout.readuntil(b"[Y/n]")
    shown, _ = await process.communicate(b"\n")
    assert process.returncode == 0, shown
    assert b"runs in the background" in shown


async def time_newcomer(user: Daemon, member: str, link: str) -> dict[str, float]:
    """Return the seconds to each stage. `accepted` is the member's word that it took in the user's work."""
    began = time.monotonic()
    await paste(user, link)
    times = {"join returned": time.monotonic() - began}
    while "accepted" not in times and time.monotonic() - began < TIMEOUT_S:
        if status := await user.status():
            path = next((one.path for one in status.traffic if one.peer == member), "")
            stages = {
                "relayed": path.startswith("relay"),
                "trainer ready": status.node.parameters,
                "first steps": status.node.step,
                "accepted": status.credit and status.credit.taken_in,
            }
            for stage in filter(stages.get, stages):
                times.setdefault(stage, time.monotonic() - began)
        await asyncio.sleep(POLL_S)
    return times


async def measure(
    folder: Path, create: list[str], ages_s: list[float], store: Callable[[object], None] = print
) -> bool:
    """Let one newcomer join at each age of the swarm, and return whether all met the target."""
    async with Lab() as lab:
        server, member = User(lab, "server", "open", folder), User(lab, "member", "symmetric", folder)
        await server.command("swarm", "create", *create)
        await server.command("bootstrap", "--page", "-d")
        page = f"http://{server.home.address}:8080"
        link = json.loads(await server.command("publish", "--page", page, "--yes", "--json"))["link"]
        await paste(member, link)
        await member.until(lambda status: status.node.step, "it does not train")
        began, passed = time.monotonic(), True
        for number, age_s in enumerate(ages_s):
            await asyncio.sleep(began + age_s - time.monotonic())
            user = User(lab, f"new{number}", "symmetric", folder)
            there = await member.until(lambda _: True, "it has stopped")
            age = {"age_s": time.monotonic() - began, "step": there.node.step}
            times = await time_newcomer(user, there.peer, link)
            store({**age, "load": os.getloadavg()[0], "seconds": times})
            passed &= "relayed" in times and times.get("accepted", TIMEOUT_S) < TARGET_S
            await user.command("stop")
        return passed
