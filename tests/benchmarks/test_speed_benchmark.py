"""`benchmarks.speed` runs, and names the limits that a row misses."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.speed.figures import Cost, Measured, Pair


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_row_is_measured_beside_its_alternative_on_a_tiny_input():
    words = [sys.executable, "-m", "benchmarks.speed", "top", "--scale=0.05"]
    said = subprocess.check_output(words, cwd=Path(__file__).parents[2], text=True)
    assert said.startswith("top: ")
    figures = [float(one) for pair in re.findall(r"([\d.]+) / ([\d.]+)", said) for one in pair]
    assert len(figures) == 2 * 2 * 3
    assert min(figures) > 0


@pytest.mark.parametrize(
    ("small", "large", "missed"),
    [
        (Cost(1.5, 9, 900), Cost(13, 90, 200), []),
        (Cost(1.6, 1, 100), Cost(10, 1, 100), ["small time"]),
        (Cost(1.5, 1, 100), Cost(13.1, 1, 201), ["large time", "large memory"]),
        (Cost(0.5, 1, 100), Cost(6.1, 1, 100), ["growth"]),
    ],
)
def test_each_limit_is_judged_by_itself(small, large, missed):
    row = Measured("a", 1, "rows", "a script", Pair(small, Cost(1, 1, 100)), Pair(large, Cost(10, 1, 100)))
    assert [one.rsplit(maxsplit=3)[0] for one in row.misses()] == missed


def test_a_row_without_an_alternative_is_judged_by_its_growth():
    assert Measured("a", 1, "rows", "", Pair(Cost(1, 1, 1)), Pair(Cost(13, 1, 1))).misses() == [
        "growth 13.00 > 12"
    ]
