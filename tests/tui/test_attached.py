"""The terminal UI with a real daemon: it watches, pauses, survives a kill and restarts the daemon."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from textual.events import Paste

from lab.daemon.helpers import MARK, PATIENCE_S
from p2ptrain.control.api import InviteCommand
from p2ptrain.tui.app import Top
from p2ptrain.tui.connection import Node, live
from tests.daemon.conftest import forked_trainers, homes_in, own_tasks  # noqa: F401
from tests.tui.showing import shows

TERMINAL = {"TERM": "xterm-256color"}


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
            await pilot.press("escape", "i")
            await shows(pilot, "p2pt1")
            assert len(home.call("invite", "list", "--json").json["invites"]) == 1
            await pilot.press("escape")
            os.kill(home.now().pid, signal.SIGKILL)
            await shows(pilot, "end of the log")
            await pilot.press("enter")
            await shows(pilot, "● TRAINING")
            await pilot.press("S", "y")
            await shows(pilot, "p2ptrain is not running")


@pytest.mark.usefixtures("forked_trainers")
async def test_a_real_join_happens_only_after_a_yes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with homes_in(tmp_path) as make:
        founder, guest = make("founder"), make("guest")
        monkeypatch.setenv(MARK, str(guest.home))
        founder.found()
        founder.start("start", "--paused")
        invite = Node(founder.home, founder.control).client.invite(InviteCommand()).invite
        node = Node(guest.home, guest.control)
        app = Top(live(node, 0.2), node)
        async with app.run_test(size=(80, 24)) as pilot:
            for answer in "ny":
                await shows(pilot, "join with an invite")
                await pilot.press("j")
                app.post_message(Paste(invite))
                await pilot.press("enter")
                assert "you give" in await shows(pilot, "Join?   y yes   n no")
                assert not list(guest.home.glob("swarms/*"))
                await pilot.press(answer)
            await shows(pilot, "Do you know this module")
            await pilot.press("y")
            await shows(pilot, "● TRAINING")
            assert guest.processes, "the clean-up would miss the daemon that `top` started"


@pytest.mark.skipif(sys.platform != "linux", reason="it needs a pseudo-terminal")
def test_top_ends_when_its_terminal_goes_without_a_hangup(tmp_path: Path) -> None:
    ours, theirs = os.openpty()
    command = [sys.executable, "-m", "p2ptrain", "--home", str(tmp_path), "top"]
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    with subprocess.Popen(command, start_new_session=True, env=os.environ | TERMINAL, **streams) as top:
        os.close(theirs)
        try:
            seen = b""
            while b"not running" not in seen:
                seen += os.read(ours, 65536)
            os.close(ours)
            assert top.wait(PATIENCE_S) == 0
        finally:
            top.kill()
