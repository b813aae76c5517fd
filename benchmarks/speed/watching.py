"""The rows of watching a swarm: `--help`, `status`, the control API, the page and `top`."""

import asyncio
import json
import os
import pty
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import aiohttp
import msgspec

from benchmarks.speed.crowd import populate
from benchmarks.speed.figures import Cost, Pair
from benchmarks.speed.meter import Meter, Program, ending_descendants
from benchmarks.speed.place import Place
from benchmarks.speed.rows import Bench, Row
from lab.tui.made import fortnight
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import Swarms, free_port

REPEATS = 5
"""A quick command runs so often, as the kernel counts CPU time in hundredths of a second."""

REQUESTS, PAGE_MEMBERS, AT_ONCE = 300, 1000, 50
PAGE = ("/", "/page.js", "/lean-qr.js", "/page.json")
TOP_S = 10.0


def _swarm(bench: Bench, members: int) -> Place:
    """Return the founder of a public swarm, whose other members are away."""
    place = bench.place()
    place.run("swarm", "create", "--task=digits")
    place.run("publish", "--about=A test", "--licence=MIT", "--samples", "--yes")
    populate(Swarms(Home(place.home).swarms).find(None), members)
    return place


def _daemon(place: Place, *words: object) -> Program:
    daemon = place.p2ptrain(*words)
    Meter().until(lambda: daemon.has_ended() or place.node()).until_quiet()
    return daemon


def _repeated(place: Place, *words: str) -> Cost:
    meter = Meter()
    for _ in range(REPEATS):
        meter.until(place.p2ptrain(*words).has_ended)
    return meter.cost.times(1 / REPEATS)


def help_(bench: Bench, members: int) -> Pair:
    return Pair(_repeated(_swarm(bench, members), "--help"))


def status(bench: Bench, members: int) -> Pair:
    _daemon(place := _swarm(bench, members), "start", "--paused")
    return Pair(_repeated(place, "status"))


async def _visit(port: int, paths: tuple[str, ...], visitors: int, token: str) -> dict[str, str]:
    """Each visitor has a connection of its own. Return the last one's replies."""

    async def visit() -> dict[str, str]:
        async with room, aiohttp.ClientSession(f"http://127.0.0.1:{port}", headers=headers) as session:
            return {one: await (await session.get(one, raise_for_status=True)).text() for one in paths}

    room, headers = asyncio.Semaphore(AT_ONCE if len(paths) > 1 else 1), {"Authorization": f"Bearer {token}"}
    return (await asyncio.gather(*(visit() for _ in range(visitors))))[-1]


def _served(port: int, paths: tuple[str, ...], visitors: int, token: str) -> tuple[Cost, dict[str, str]]:
    """The visitors are a thread of this process, which is not measured."""
    with ThreadPoolExecutor(1) as thread:
        meter, replies = Meter(), thread.submit(asyncio.run, _visit(port, paths, visitors, token))
        return meter.until(replies.done).cost, replies.result()


def _served_plainly(place: Place, replies: dict[str, str], visitors: int) -> Cost:
    """The daemon has other jobs, so it goes on beside the script, and counts on both sides."""
    (file := place.folder / "replies.json").write_text(json.dumps(replies), "utf-8")
    Meter().until(place.plain("server", file, port := free_port()).dots)
    return _served(port, tuple(replies), visitors, "")[0]


def control(bench: Bench, members: int) -> Pair:
    place, requests = _swarm(bench, members), max(1, round(REQUESTS * bench.scale))
    _daemon(place, "start", "--paused")
    ours, replies = _served(
        place.client.endpoint.port, ("/v1/status",), requests, place.client.endpoint.token
    )
    return Pair(ours, _served_plainly(place, replies, requests))


def page(bench: Bench, visitors: int) -> Pair:
    place, port = _swarm(bench, max(2, round(PAGE_MEMBERS * bench.scale))), free_port()
    _daemon(place, "bootstrap", "--page", f"--page-port={port}")
    ours, replies = _served(port, PAGE, visitors, "")
    return Pair(ours, _served_plainly(place, replies, visitors))


def _in_terminal(place: Place, seconds: float, *words: object) -> Cost:
    """Return the cost of opening a dashboard in 120 by 36 characters, and of leaving it open."""
    screen, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (36, 120))
    os.set_blocking(screen, False)
    shown = bytearray()

    def read() -> bytearray:
        with suppress(BlockingIOError):
            while True:
                shown.extend(os.read(screen, 65536))
        return shown

    with ending_descendants(), open(screen, "rb"), open(terminal, "wb") as tty:
        variables = place.variables | {"TERM": "xterm-256color", "COLORTERM": "truecolor"}
        meter = Meter()
        subprocess.Popen(
            [sys.executable, "-m", *map(str, words)], stdin=tty, stdout=tty, stderr=tty, env=variables
        )
        meter.until(lambda: b"down from" in read())
        end = time.monotonic() + seconds
        return meter.until(lambda: read() and time.monotonic() > end).cost


def top(bench: Bench, members: int) -> Pair:
    place, seconds = bench.place(), TOP_S * bench.scale
    file: Path = place.folder / "recording.jsonl"
    file.write_bytes(b"".join(msgspec.json.encode(one) + b"\n" for one in fortnight(members, 15)))
    watch = partial(_in_terminal, place, seconds)
    return Pair(watch("p2ptrain", "top", "--recorded", file), watch("benchmarks.speed.plain.dashboard", file))


def rows() -> Iterator[Row]:
    yield Row("help", 20, "members", "", help_)
    yield Row("status", 20, "members", "", status)
    yield Row("control", 20, "members", "aiohttp", control)
    yield Row("page", 100, "visitors", "aiohttp", page)
    yield Row("top", 20, "members", "Textual", top)
