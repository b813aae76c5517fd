"""The terminal UI with a real daemon: it watches, pauses, survives a kill and restarts the daemon."""

import os
import signal
import time
from pathlib import Path

import pytest
from p2ptrain_tui.app import Top
from p2ptrain_tui.connection import Node, live
from textual.pilot import Pilot

from tests.daemon.conftest import forked_trainers, homes_in, own_tasks  # noqa: F401
from tests.daemon.helpers import MARK, PATIENCE_S
from tests.tui.showing import seen


async def shows(pilot: Pilot[None], words: str) -> str:
    """Wait until words are on the screen."""
    ends = time.monotonic() + PATIENCE_S
    while words not in (shown := seen(pilot)):
        assert time.monotonic() < ends, f"waited for `{words}`:\n{shown}"
        await pilot.pause(0.25)
    return shown


@pytest.mark.usefixtures("forked_trainers")
async def test_a_daemon_is_watched_paused_killed_and_started_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with homes_in(tmp_path) as make:
        home = make()
        monkeypatch.setenv(MARK, str(home.home))
        home.found()
        node = Node(home.home, home.control)
        app = Top(live(node, 0.2), node)
        async with app.run_test(size=(120, 36), notifications=True) as pilot:
            await shows(pilot, "p2ptrain is not running")
            await pilot.press("enter")
            await shows(pilot, "● TRAINING")
            await pilot.press("p", "5")
            await shows(pilot, "‖ PAUSED")
            await pilot.press("p")
            await shows(pilot, "● TRAINING")
            await pilot.press("plus")
            await shows(pilot, "every 0.5 s")
            await shows(pilot, "● TRAINING")
            await pilot.press("i")
            assert "p2pt1" in await shows(pilot, "copy")
            await pilot.press("escape")
            os.kill(home.now().pid, signal.SIGKILL)
            await shows(pilot, "end of the log")
            await pilot.press("enter")
            await shows(pilot, "● TRAINING")
            await pilot.press("S", "y")
            await shows(pilot, "p2ptrain is not running")
