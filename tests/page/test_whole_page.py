"""Whole daemons in virtual time: pages agree, and keep the start after everybody who saw it has left."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from lab.whole import computers, seal
from lab.whole.computers import Computer, World, simulated
from p2ptrain.daemon.page import showcase
from p2ptrain.home.config import PageSettings
from p2ptrain.protocol.manifest import Manifest


def start_with_page(computer: Computer) -> None:
    computer._config = replace(computer._config, page=PageSettings(serve=True))
    computer.start()


async def curve_of(computer: Computer) -> list[Any]:
    reader, writer = await asyncio.open_connection(computer.ip, 8080)
    writer.write(b"GET /page.json HTTP/1.0\r\n\r\n")
    body = (await reader.read()).partition(b"\r\n\r\n")[2]
    writer.close()
    return json.loads(body)["account"]["curve"]


async def scenario(world: World) -> None:
    await world.found(Manifest(name="test", task="digits", steps=10**6))
    first, second, third, fourth = world.computers
    await asyncio.sleep(30)
    for one in (second, third, fourth):
        await one.stop()
    assert not list(world.folder.rglob("summaries")), "a swarm without a page publishes nothing"

    start_with_page(second)
    await asyncio.sleep(90)
    early = await first.do(curve_of(second))
    assert len(early) > 10
    await first.stop()
    start_with_page(third)
    await asyncio.sleep(30)
    await second.stop()
    await third.stop()
    third.start()
    start_with_page(fourth)
    await asyncio.sleep(150)
    for page in [await first.do(curve_of(one)) for one in (third, fourth)]:
        assert page[0]["time"] <= early[0]["time"]
        assert page[-1]["time"] > early[-1]["time"] + 120
    await third.stop()
    await fourth.stop()


def test_late_pages_have_the_curve_from_its_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(showcase, "verify", seal._verify)
    monkeypatch.setattr(computers, "STEP_S", (0.25, 0.25))
    with simulated(World(1, 4, tmp_path)) as world:
        world.loop.run_until_complete(scenario(world))
    assert world.loop.failures == []
