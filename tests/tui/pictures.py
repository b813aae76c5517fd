"""Renders the README's screenshots from a recording of a real swarm: `python -m tests.tui.pictures`.

The recording shows two members and a server, on one computer, training `140k` on Shakespeare by `diloco`.
It was made with `p2ptrain status --watch --json text.jsonl`, and gzip. Its home folder was renamed.
"""

import asyncio
import gzip
import os
import time
from pathlib import Path

from p2ptrain.control.api import Frame
from p2ptrain.control.recording import frames_of
from tests.tui.showing import opened, press

HERE = Path(__file__).parent
RECORDING = HERE / "recordings" / "text.jsonl.gz"
PICTURES = HERE.parents[1] / "docs" / "pictures"

SIZE = (110, 32)
SHOWN = {"overview": "1", "peers": "2"}


def recorded(file: Path = RECORDING) -> list[Frame]:
    with gzip.open(file) as lines:
        return list(frames_of(lines))


async def draw() -> dict[Path, str]:
    """Return an SVG for each screen, by its file."""
    pictures = {}
    async with opened(recorded(), SIZE) as pilot:
        for name, key in SHOWN.items():
            await press(pilot, key)
            picture = pilot.app.export_screenshot(title="p2ptrain top", simplify=True)
            pictures[PICTURES / f"{name}.svg"] = picture
    return pictures


if __name__ == "__main__":
    os.environ["TZ"] = "UTC"
    time.tzset()
    for path, picture in asyncio.run(draw()).items():
        path.write_text(picture)
