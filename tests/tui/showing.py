"""Runs the terminal UI headless, and reads its screen as text."""

import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any

from textual.pilot import Pilot

from lab.daemon.helpers import PATIENCE_S
from p2ptrain.control.api import Frame
from p2ptrain.tui.app import Top

SIZES = ((120, 36), (80, 24), (60, 20))


@asynccontextmanager
async def opened(
    frames: Iterable[Frame], size: tuple[int, int] = (80, 24), **settings: Any
) -> AsyncIterator[Pilot[None]]:
    """Start the UI with all frames. They arrive at once, so that only the last is drawn."""

    async def at_once() -> AsyncIterator[Frame]:
        for frame in frames:
            yield frame

    app = Top(at_once(), **settings)
    async with app.run_test(size=size, notifications=True) as pilot:
        await app.workers.wait_for_complete()
        await pilot.pause()
        yield pilot


async def press(pilot: Pilot[None], *keys: str) -> str:
    """Press keys in order, and return the resulting screen."""
    for key in keys:
        await pilot.press(key)
        if pilot.app.workers:
            await pilot.app.workers.wait_for_complete()
            await pilot.pause()
    await pilot.app.workers.wait_for_complete()
    await pilot.pause()
    return seen(pilot)


async def shows(pilot: Pilot[None], words: str) -> str:
    """Wait until words are on the screen."""
    ends = time.monotonic() + PATIENCE_S
    while words not in (shown := seen(pilot)):
        assert time.monotonic() < ends, f"waited for `{words}`:\n{shown}"
        await pilot.pause(0.1)
    return shown


def seen(pilot: Pilot[None]) -> str:
    """Return the screen's text. Textual has no public API for this."""
    strips = pilot.app.screen._compositor.render_strips()
    return "".join(f"{strip.text.rstrip()}\n" for strip in strips)
