"""Compares every screen with its golden file.

`python -m tests.tui.golden` regenerates the files, and `git diff` shows what changed.
"""

import pytest

from tests.tui.golden import TOURS, run_tour
from tests.tui.pictures import RECORDING, draw, recorded
from tests.tui.showing import SIZES, opened, press

# The usual tour covers the layouts, so the other tours need only one size by default.
CASES = [
    pytest.param(
        tour,
        size,
        id=f"{tour}-{size[0]}x{size[1]}",
        marks=() if tour == "usual" or size == (80, 24) else pytest.mark.thorough,
    )
    for tour in TOURS
    for size in SIZES
]


@pytest.mark.parametrize(("tour", "size"), CASES)
async def test_screens_match_the_golden_files(tour: str, size: tuple[int, int]) -> None:
    for path, shown in (await run_tour(tour, size)).items():
        assert shown == path.read_text(), f"{path.name}: regenerate with `python -m tests.tui.golden`"


async def test_the_readme_screenshots_are_current() -> None:
    for path, picture in (await draw()).items():
        assert picture == path.read_text(), f"{path.name}: regenerate with `python -m tests.tui.pictures`"


async def test_a_recording_of_an_earlier_version_opens() -> None:
    async with opened(recorded(RECORDING.with_name("fashion.jsonl.gz"))) as pilot:
        assert "─ loss " in await press(pilot)
        assert "4 of 4" in await press(pilot, "2")
