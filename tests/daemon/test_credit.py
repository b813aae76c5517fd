"""Credit among whole daemons in virtual time, as `p2ptrain credit` shows it."""

import asyncio
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from lab.daemon.helpers import Outcome, p2ptrain
from lab.whole import computers
from lab.whole.computers import Computer, World, simulated
from p2ptrain.control.api import DeviceView
from p2ptrain.daemon.daemon import Daemon, StartMode
from p2ptrain.daemon.public.credit import card_class
from p2ptrain.home.config import Config, load_config
from p2ptrain.home.home import Home
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import peer_text

BOOTSTRAPS = ("pc0", "pc1")


def call(computer: Computer, *arguments: object) -> Outcome:
    return p2ptrain("--home", computer.home.path, *arguments)


def rows(computer: Computer) -> dict[str, Any]:
    return {
        row["id"]: row
        for row in call(computer, "credit", "--json").json["rows"]
        if row["total"]["training_s"]
    }


def daemon(home: Home, folder: Any, config: Config, _: StartMode, **options: Any) -> Daemon:
    mode = StartMode.SERVE if config.name in BOOTSTRAPS else StartMode.TRAIN
    return Daemon(home, folder, replace(config, credit=load_config(home.config).credit), mode, **options)


async def life(world: World) -> None:
    world.context = copy_context()
    await world.found(
        Manifest(
            name="credit",
            task="toy",
            steps=10**6,
            strategy_config={"exchange_steps": 50},
            spread_config={"period_s": 10.0},
        )
    )
    first, second, old, new, shy, restored, _ = world.computers
    backup, file = world.folder / "backup", world.folder / "moved"
    await second.stop()
    assert call(restored, "identity", "backup", backup).code == 0
    await asyncio.sleep(40)
    for computer in world.computers[2:]:
        await computer.stop()
    await asyncio.sleep(10)
    before = rows(first)
    assert len(before) == 5
    for row in before.values():
        assert row["confirmed"]
        none = [name for name, figure in row["total"].items() if figure <= 0]
        assert none == ["checked", "checked_tokens", "in_model", "in_model_tokens"]  # only `diloco` has them

    assert call(shy, "config", "set", "credit", "false").code == 0
    assert call(old, "credit", "transfer", peer_text(new.peer), file).code == 0
    assert "another computer" in call(shy, "credit", "accept", file).err
    assert call(new, "credit", "accept", file, "--yes").code == 0
    assert call(restored, "identity", "restore", backup).code == 0
    (restored.folder.path / "credit-records").write_bytes(b"damaged")
    assert "cannot be read" in call(restored, "credit").err
    for computer in (new, shy, restored):
        computer.start()
        await asyncio.sleep(5)
        await computer.stop()
    await first.stop()
    first.start()
    second.start()
    await asyncio.sleep(25)

    after = rows(second)
    assert after == rows(first)
    assert set(before) - set(after) == {peer_text(new.peer), peer_text(shy.peer)}
    assert after[peer_text(old.peer)]["name"] == new.name
    assert all(row["total"]["training_s"] >= before[key]["total"]["training_s"] for key, row in after.items())
    assert "), you" in call(new, "credit", "--week", "--card", "none").out
    assert call(new, "credit", "badge").out.startswith("<svg")
    assert "credit is off" in call(shy, "credit", "badge").err
    for computer in world.up:
        await computer.stop()


def test_bootstraps_agree_after_members_leave_move_restore_and_opt_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(computers, "Daemon", daemon)
    with simulated(World(1, 7, tmp_path)) as world:
        world.loop.run_until_complete(life(world))
    assert world.loop.failures == []


@pytest.mark.parametrize(
    ("place", "mib", "card"),
    [
        ("cpu", 0, "cpu"),
        ("mps", 0, "apple"),
        ("cuda:0", 0, "gpu"),
        ("cuda:0", 8188, "gpu-small"),
        ("cuda:1", 24_564, "gpu-large"),
    ],
)
def test_card_classes(place: str, mib: int, card: str) -> None:
    assert card_class([DeviceView("", place, memory_total=mib << 20)]) == card
