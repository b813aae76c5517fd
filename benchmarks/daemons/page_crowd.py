"""Measures the page of a bootstrap on one core.

python -m benchmarks.daemons.page_crowd [MEMBERS [VISITORS [FILES]]]

It needs Linux, `ss` and Chromium. FILES is the bootstrap's hard limit on open files.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import aiohttp
import psutil

from benchmarks.store import store
from p2ptrain.daemon.page.server import room_for_visitors
from p2ptrain.daemon.page.summary import (
    WITNESSES_MAX,
    CurvePoint,
    PublicSample,
    SummaryStore,
    TrainingSummary,
    sign_summary,
)
from p2ptrain.daemon.public.credit import CreditFiles
from p2ptrain.home.swarms import SwarmFolder, free_port
from p2ptrain.membership.credit.records import (
    BOOTSTRAP_BYTES_MAX,
    TOTAL,
    CreditRecord,
    CreditStore,
    ProvenRecord,
    Tally,
)
from p2ptrain.net.reach.client import ask
from p2ptrain.net.trust.certificates import Role, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import MessageCodec, Sealer
from p2ptrain.trainer.process.messages import LabelledImage
from tests.daemon.helpers import Home, until
from tests.net.conftest import Node
from tests.page.helpers import HOSTILE, Browser, chromium, fetch, jpeg

PHASE_S = 15


def populate(folder: SwarmFolder, members: int) -> None:
    """Save a contact and credit for every member, and full summaries. The receipts are filler."""
    issuer, now, codec = folder.admission().issuer, int(wall_clock().timestamp()), MessageCodec()
    contacts, credit = {}, CreditStore(BOOTSTRAP_BYTES_MAX)
    summaries = SummaryStore(folder.path / "summaries", folder.membership(), lambda _: False)
    curve = tuple(CurvePoint(now - 600 * (128 - at), 9 / (at + 3), at / 140) for at in range(128))
    images = tuple(LabelledImage(jpeg(96) + os.urandom(3000), HOSTILE[0], 0.5, "x") for _ in range(8))
    for slot in range(1, members):
        identity, name = Identity.create(), HOSTILE[slot % len(HOSTILE)][:40]
        peer, tally = identity.peer, Tally(*[1000 * slot] * 4)
        chain = issuer.certify(peer, Role.MEMBER, slot, wall_clock()).chain
        contacts[peer] = Sealer(identity, folder.swarm, codec, 1).seal(Contact(chain, name=name)).raw
        record = CreditRecord(peer, chain, now, 1, name=name, card="gpu", trained={TOTAL: 1000 * slot})
        credit.learn(ProvenRecord(bytes(6000), record, peer, {bytes([n]): {TOTAL: tally} for n in range(3)}))
        if slot <= WITNESSES_MAX:
            summary = TrainingSummary(chain, now, curve, sample=PublicSample(now, images=images))
            summaries.merge([sign_summary(identity, folder.swarm, summary)], now)
    folder.save_contacts(contacts)
    CreditFiles(folder, identity, print).save_records(credit.records.values())
    summaries.save()


def first_paint(browser: Browser, port: int) -> dict[str, float]:
    browser.call("/url", url=f"http://page.test:{port}/")
    paint = "performance.getEntriesByName('first-contentful-paint')[0]?.startTime"
    painted = until(partial(browser.value, paint), "nothing was painted")
    timing = browser.value("performance.getEntriesByType('navigation')[0].toJSON()")
    waited = timing["responseEnd"] - timing["requestStart"]
    browser.call("/url", url=f"http://page.test:{port}/nothing")
    return {"first_paint_ms": painted, "reply_ms": waited, "bytes": timing["transferSize"]}


def sent_bytes(port: int) -> int:
    """Return the kernel's count for the open connections of the members' port, which also relays."""
    lines = subprocess.check_output(["ss", "-tin", f"sport = :{port}"], text=True)
    return sum(map(int, re.findall(r"bytes_sent:(\d+)", lines)))


async def crowd(port: int, visitors: int, process: psutil.Process) -> dict[str, float]:
    """Let all visitors load the page at once, and follow its stream for the rest of the phase."""

    async def visit() -> aiohttp.ClientResponse:
        for path in ("/", "/page.js", "/lean-qr.js"):
            await (await session.get(path, raise_for_status=True)).read()
        stream = await session.get("/events")
        await stream.content.readuntil(b'{"invite"')
        return stream

    began, cpu_s = time.monotonic(), sum(process.cpu_times()[:2])
    async with aiohttp.ClientSession(
        f"http://127.0.0.1:{port}", connector=aiohttp.TCPConnector(limit=0)
    ) as session:
        streams = await asyncio.gather(*(visit() for _ in range(visitors)))
        took_s = time.monotonic() - began
        await asyncio.sleep(PHASE_S - took_s)
        cpu_s = sum(process.cpu_times()[:2]) - cpu_s
        files = process.num_fds()
        for stream in streams:
            stream.close()
        return {"visitors": len(streams), "seconds": took_s, "cpu_s": cpu_s, "open_files": files}


async def measure(folder: SwarmFolder, port: int, visitors: int, process: psutil.Process) -> None:
    identity, peer, members_port = Identity.create(), folder.membership().member.peer, folder.record().port
    member = Node(identity, folder.admission().issuer.certify(identity.peer, Role.MEMBER, 1, wall_clock()))
    await member.transport.start("127.0.0.1")
    with chromium() as browser:
        for _ in range(3):
            await asyncio.sleep(11)  # every cache expires
            store(await asyncio.to_thread(first_paint, browser, port))
    assert await member.transport.dial(peer, [f"127.0.0.1:{members_port}"])
    await asyncio.sleep(2)
    for count in (0, visitors):
        before = sent_bytes(members_port)
        store(await crowd(port, count, process) | {"bytes_to_members": sent_bytes(members_port) - before})
    assert peer in member.transport.connected
    # In a thread of its own, so that the member does not wait behind the visitors in this process.
    rush, delays = asyncio.create_task(asyncio.to_thread(asyncio.run, crowd(port, visitors, process))), []
    while not rush.done():
        began = time.monotonic()
        await ask(member.transport, "GET", peer, "/state", bytes_max=1 << 16)
        delays.append(time.monotonic() - began)
        await asyncio.sleep(0.1)
    store(await rush | {"longest_wait_ms": 1000 * max(delays)})
    await member.transport.close()


def main(members: int = 10_000, visitors: int = 1000, files: int = 4096) -> None:
    room_for_visitors()
    with TemporaryDirectory() as folder:
        home, port = Home(Path(folder) / "home"), free_port()
        home.found(task="digits")
        home.command("publish", "--about", "A test", "--licence", "MIT", "--samples", "--yes")
        populate(home.folder, members)
        limited = ["taskset", "-c", str(min(os.sched_getaffinity(0))), "prlimit", f"--nofile=1024:{files}"]
        command = ["-m", "p2ptrain", "--home", home.home, "-q", "bootstrap", "--page", f"--page-port={port}"]
        with psutil.Popen([*limited, sys.executable, *command]) as process:
            try:
                until(home.control.exists, "the bootstrap does not start", 300)
                facts = json.loads(fetch(port, "/page.json")[1])
                store({"online": facts["online"], "credited": facts["credited"]})
                asyncio.run(measure(home.folder, port, visitors, process))
                store({"memory_mb": process.memory_info().rss / 1e6, "load": os.getloadavg()[0]})
            finally:
                process.terminate()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
